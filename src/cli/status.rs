//! Implements `pgoutbox status`, which prints what a running relay reports at its `/status`
//! endpoint.
//!
//! If the relay does not answer, the command reads the state of its slot from the database. The
//! module `set` handles a configuration with several shards, and `fleet` a directory of relays.

mod fleet;
pub(super) mod set;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use pgoutbox_admin::shards::slot_statistics;
use pgoutbox_config::{Config, FleetConfig, Secret, SourceMode};
use pgoutbox_net::http_client::RelayPeer;
use pgoutbox_primitives::advice;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_service::status::{StatusSnapshot, short_status_lines, slot_summary, status_lines};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::endpoint::{
    configured_relay, fetch_status, fetch_status_document, member_path, parse_fleet_status,
    relay_at_url, with_member_path,
};
use super::fleet_endpoint::supervisor_peer;
use super::identity::ExpectedRelay;
use super::screen::{Screen, StatusLine, print, print_note};
use super::token::{TokenSource, web_ui_link, with_token};
use super::{ConfigArgs, output_failure, print_failure, runtime};

/// The address of a relay that does not set `http.listen`.
const DEFAULT_RELAY_URL: &str = "http://127.0.0.1:7432";

/// The time between two status requests. Rates are calculated from the difference between their
/// answers.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
On a terminal, shows the state, each problem with its fix, and the main figures. A pipe gets every line.
Queries the relay's /status endpoint twice, 1 s apart, to calculate rates (once with --json).
If the relay is down, reads the lag of its slot from the database, and --json prints the state `unreachable`.
Without the relay's token, which it reads through the configuration file, it shows no text from rows.

For several shards, shows one line per shard, from the database and from the relays that answer on this host.
For a directory, shows one line per relay, the worst first, and exits with 1 if any has a critical problem.
With Cassandra, shows the configured shard, its lag without the delay, and any buckets that it does not read.

Exit codes: 0 if the relay is ready (streaming, or on standby for a relay with the same name), 1 if it is
not ready or not running, 2 if the configuration is invalid. With --watch, Ctrl-C exits with 0.

Examples:
  pgoutbox status -c orders.yaml
  pgoutbox status -c orders.yaml --watch
  pgoutbox status -c orders.yaml --link
  pgoutbox status -c /etc/pgoutbox/relays
  pgoutbox status --relay http://relay-1:7432 --json | jq .blocked_by
  pgoutbox status --relay http://relay-1:7432 >/dev/null || echo 'not ready'";

/// Arguments of `status`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// URL of the relay's HTTP endpoint; overrides `http.listen` [default without a configuration file: http://127.0.0.1:7432]
    #[arg(long = "relay", alias = "url", value_name = "URL")]
    url: Option<String>,
    /// Refresh every second until Ctrl-C.
    #[arg(long)]
    watch: bool,
    /// Print the /status response as JSON; with --watch, one line per refresh.
    #[arg(long)]
    json: bool,
    /// Show every line, including the slot, the WAL and the last error.
    #[arg(short, long)]
    verbose: bool,
    /// Print only the web UI's link, which has the relay's token.
    #[arg(long, conflicts_with_all = ["watch", "json", "verbose"])]
    link: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Json,
    /// What a person at a terminal needs first.
    Short,
    /// The output for a pipe. A single relay gets every line, because scripts search for the lines'
    /// labels. A set of shards gets one line per shard.
    Piped,
    /// Every line, for a single relay and for each shard of a set.
    Verbose,
}

impl Format {
    fn of(arguments: &StatusArgs) -> Self {
        if arguments.json {
            Self::Json
        } else if arguments.verbose {
            Self::Verbose
        } else if io::stdout().is_terminal() {
            Self::Short
        } else {
            Self::Piped
        }
    }
}

/// Queries the relay and prints its status, once or until Ctrl-C.
pub(super) fn run(arguments: StatusArgs) -> Result<ExitCode, Failure> {
    if arguments.link {
        runtime()?.block_on(print_links(&arguments))?;
        return Ok(ExitCode::SUCCESS);
    }

    let format = Format::of(&arguments);
    let (peer, config) = match &arguments.url {
        Some(url) => {
            // With `--relay`, the configuration is optional, and only supplies the token and the
            // certificates to trust.
            let config = arguments.config.load().ok();
            (named_peer(url, &arguments.config, config.as_ref())?, config)
        }
        // A relay that `run --url` started has no configuration file, and listens on the default
        // address.
        None if arguments.config.is_default_file_missing() => {
            (relay_at_url(DEFAULT_RELAY_URL, /* config */ None)?, None)
        }
        None => {
            if let Some(directory) = arguments.config.directory() {
                advice::set_config_file(directory);
                let config = FleetConfig::load(directory).map_err(Failure::from);
                let peer = supervisor_peer(&config.map_err(with_relay_fix)?, /* url */ None)?;
                let showing = fleet::run(&peer, Some(directory), arguments.watch, format);
                return runtime()?.block_on(Box::pin(showing));
            }
            let config = arguments.config.load().map_err(with_relay_fix)?;
            if let Some(config) = config.postgres()
                && config.selected_shards().len() > 1
            {
                return runtime()?.block_on(set::run(&config, arguments.watch, format));
            }
            (configured_relay(&config)?, Some(config))
        }
    };

    let has_explicit_url = arguments.url.is_some();
    let mut command = StatusCommand { peer, config, has_explicit_url, token: None, format };
    runtime()?.block_on(async {
        // Without a relay's file, only the answer shows whether the address is a supervisor's.
        if command.config.is_none() {
            match fetch_status_document(&command.peer).await {
                Ok(document) if parse_fleet_status(&document).is_some() => {
                    let directory = None;
                    let showing = fleet::run(&command.peer, directory, arguments.watch, format);
                    return Box::pin(showing).await;
                }
                Err(failure) if !arguments.watch => return Err(report_no_answer(failure, format)),
                _ => {}
            }
        }
        if !arguments.watch {
            return command.show_once().await;
        }
        tokio::select! {
            ended = command.watch() => ended?,
            interrupted = tokio::signal::ctrl_c() => interrupted.map_err(|error| {
                Failure::transient("cannot listen for signals").cause(error)
            })?,
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Returns a client for `url`, the value of `--relay`. `config` is the relay that `selected` names,
/// if that could be loaded.
fn named_peer(
    url: &str,
    selected: &ConfigArgs,
    config: Option<&Config>,
) -> Result<RelayPeer, Failure> {
    if config.is_some() {
        return relay_at_url(url, config);
    }
    let fleet = selected.config.is_dir().then(|| FleetConfig::load(&selected.config));
    let peer = match fleet {
        Some(Ok(fleet)) => supervisor_peer(&fleet, Some(url))?,
        _ => relay_at_url(url, /* config */ None)?,
    };
    let path = selected.name.as_deref().map_or_default(member_path);
    Ok(RelayPeer { url: with_member_path(&peer.url, &path), ..peer })
}

/// Prints the link to the web UI of each selected shard, of the relay that `--relay` names, or to
/// the overview of a directory.
async fn print_links(arguments: &StatusArgs) -> Result<(), Failure> {
    if let Some(directory) = arguments.config.directory() {
        let config = FleetConfig::load(directory)?;
        let url = supervisor_peer(&config, arguments.url.as_deref())?.url;
        // Without `http.token`, each relay has a token of its own, and the overview needs none.
        let link = match &config.http_token {
            Some(token) => web_ui_link(&url, token),
            None => format!("{url}/"),
        };
        return print(&(link + "\n")).map_err(output_failure);
    }

    let config = arguments.config.load()?;
    let peers: Result<Vec<_>, _> = match &arguments.url {
        Some(url) => relay_at_url(url, Some(&config)).map(|peer| vec![peer]),
        None => config.selected_shards().iter().map(configured_relay).collect(),
    };
    let token = TokenSource::of(&config).token().await?;
    for peer in peers? {
        print(&(web_ui_link(&peer.url, &token) + "\n")).map_err(output_failure)?;
    }
    Ok(())
}

/// Suggests `--relay` when the configuration cannot be loaded, unless there is a fix. The relay may
/// still answer, because it keeps running after a failed reload.
fn with_relay_fix(failure: Failure) -> Failure {
    if failure.known_fix().is_some() {
        return failure;
    }
    failure
        .fix("to ask a running relay without the file: `pgoutbox status --relay http://HOST:PORT`")
}

/// Returns the lines with which `--watch` shows a failed request.
fn failure_lines(failure: &Failure) -> Vec<StatusLine> {
    let error = StatusLine::unlabeled(format!("error: {failure}"));
    let fix = failure.known_fix().map(|fix| StatusLine::unlabeled(format!(" fix: {fix}")));
    [error].into_iter().chain(fix).collect()
}

/// Returns what `--json` prints in place of the status after `failure`. It has a problem, so that a
/// script which looks only for those does not take the relay for healthy.
fn unreachable_document(failure: &Failure) -> Value {
    let reason = failure.to_string();
    let fix = failure.known_fix();
    json!({
        "state": "unreachable",
        "reason": reason,
        "fix": fix,
        "problems": [{"kind": "unreachable", "severity": "critical", "cause": reason, "fix": fix}],
    })
}

/// Prints the [`unreachable_document`] if `format` is JSON, and returns `failure` for the command
/// to fail with.
fn report_no_answer(failure: Failure, format: Format) -> Failure {
    if format == Format::Json {
        // `failure` matters more than an error of standard output.
        print(&format!("{:#}\n", unreachable_document(&failure))).ok();
    }
    failure
}

/// Prints the line of `--watch --json` for a request that has failed.
fn print_unreachable_line(failure: &Failure) -> io::Result<()> {
    print_failure(failure);
    print(&format!("{}\n", unreachable_document(failure)))
}

struct StatusCommand {
    /// The relay's address, without the token.
    peer: RelayPeer,
    config: Option<Config>,
    /// Whether the address comes from `--relay`, which may name another relay than `config` does.
    has_explicit_url: bool,
    /// The token, or why it cannot be read. It is `None` until the relay
    /// asks for one.
    token: Option<Result<Secret, Failure>>,
    format: Format,
}

impl StatusCommand {
    /// Requests `/status`, and returns the response both as raw JSON and in parsed form.
    ///
    /// Fails if another relay listens on the configured address, because its status says nothing
    /// about this one.
    async fn fetch_status(&mut self) -> Result<(Value, StatusSnapshot), Failure> {
        let (document, status) = fetch_status(&self.authorized_peer()).await?;
        let Some(config) = &self.config else { return Ok((document, status)) };
        let expected = ExpectedRelay::from_config(config);
        if let Err(other_relay) = expected.refuse_other_relay(&self.peer.url, &document) {
            // Another relay must not get this one's token.
            return if self.has_explicit_url { Ok((document, status)) } else { Err(other_relay) };
        }
        if !status.is_redacted || self.token.is_some() {
            return Ok((document, status));
        }

        self.token = Some(TokenSource::of(config).token_for(&status).await);
        fetch_status(&self.authorized_peer()).await
    }

    fn known_token(&self) -> Option<&Secret> {
        self.token.as_ref()?.as_ref().ok()
    }

    fn authorized_peer(&self) -> RelayPeer {
        with_token(self.peer.clone(), self.known_token().cloned())
    }

    /// Says why a status is redacted.
    fn describe_redaction(&self) -> String {
        let reason = match &self.token {
            None => "that needs the relay's token, and so its configuration file".to_owned(),
            Some(Ok(_)) => "the relay has another `http.token` than this file".to_owned(),
            Some(Err(failure)) => failure.to_string(),
        };
        format!("events and their errors are not shown: {reason}")
    }

    /// Returns the text of `status`. Rates need `previous`, an earlier status.
    fn lines(&self, status: &StatusSnapshot, previous: Option<&StatusSnapshot>) -> Vec<StatusLine> {
        let mut lines = if self.format == Format::Short {
            short_status_lines(status, previous)
        } else {
            status_lines(status, previous)
        };
        if status.is_redacted {
            lines.push(StatusLine::new("token", self.describe_redaction()));
        } else if let Some(token) = self.known_token()
            // A pipe often leads to a log, which must not have the token.
            && io::stdout().is_terminal()
        {
            lines.push(StatusLine::new("web UI", web_ui_link(&self.peer.url, token)));
        }
        lines
    }

    /// Prints the status once. The exit code says whether the relay is ready.
    async fn show_once(&mut self) -> Result<ExitCode, Failure> {
        let answer = self.fetch_status().await;
        if answer.is_err()
            && let Some(slot) = self.slot_line().await
        {
            if self.format == Format::Json {
                // This goes to standard error, so that standard output has only JSON.
                print_note(&format!("slot {}", slot.text));
            } else {
                Screen::scrolling().show(&[slot]).map_err(output_failure)?;
            }
        }

        let (document, mut status) = answer.map_err(|it| report_no_answer(it, self.format))?;
        let write_result = if self.format == Format::Json {
            if status.is_redacted {
                print_note(&self.describe_redaction());
            }
            print(&format!("{document:#}\n"))
        } else {
            // The text shows rates, which need a second sample.
            sleep(SAMPLE_INTERVAL).await;
            let (_document, latest) = self.fetch_status().await?;
            let previous = std::mem::replace(&mut status, latest);
            Screen::scrolling().show(&self.lines(&status, Some(&previous)))
        };
        write_result.map_err(output_failure)?;
        Ok(if status.relay.state.is_ready() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Describes the relay's slot as the database reports it. Returns `None` with `--relay`, or if
    /// there is no configuration, the relay needs no persistent slot, or the database does not
    /// answer.
    async fn slot_line(&self) -> Option<StatusLine> {
        if self.has_explicit_url {
            return None;
        }
        let config = &self.config.as_ref()?.postgres()?;
        let name = config.source.slot.as_ref()?;
        let summary = match slot_statistics(config).await?.iter().find(|it| it.name == *name) {
            Some(slot) => slot_summary(slot),
            // A polling relay uses `slot` only as its name, so no such slot is expected.
            None if config.source.mode == SourceMode::Table => return None,
            None => "does not exist".to_owned(),
        };
        Some(StatusLine::new("slot", format!("{name}: {summary}")))
    }

    /// Prints the status repeatedly until standard output is closed. It continues after a failed
    /// request, because the relay may come back.
    async fn watch(&mut self) -> Result<(), Failure> {
        let mut screen = Screen::redrawing();
        let mut previous_status = None;
        loop {
            let answer = self.fetch_status().await;
            let write_result = match &answer {
                Ok((document, _)) if self.format == Format::Json => print(&format!("{document}\n")),
                Ok((_, status)) => screen.show(&self.lines(status, previous_status.as_ref())),
                Err(failure) if self.format == Format::Json => print_unreachable_line(failure),
                Err(failure) => {
                    let mut lines = failure_lines(failure);
                    lines.extend(self.slot_line().await);
                    screen.show(&lines)
                }
            };
            match write_result {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                write_result => write_result.map_err(output_failure)?,
            }
            previous_status = answer.ok().map(|(_, status)| status);
            // The database may be back, or have another token by now.
            if previous_status.as_ref().is_some_and(|status| status.is_redacted) {
                self.token = None;
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}
