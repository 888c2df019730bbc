//! `pgoutbox status`: how a running relay is doing, as it reports itself.

mod set;

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::Value;
use tokio::time::sleep;

use super::endpoint::{ask, at, configured};
use super::identity::ExpectedRelay;
use super::screen::{Screen, StatusLine, note, print};
use super::{ConfigArgs, report, runtime, unwritable};
use crate::admin::shards::slots;
use crate::config::{Config, PostgresConfig, SourceMode};
use crate::net::http_client::RelayPeer;
use crate::primitives::failure::Failure;
use crate::service::status::{StatusAnswer, lines, slot_summary};

/// Where a relay answers whose configuration says nothing else.
const USUAL: &str = "http://127.0.0.1:7432";

/// Between two looks.
const INTERVAL: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Queries the relay's /status endpoint twice, 1 s apart, to calculate rates (once with --json).
If the relay is down, reads the lag of its slot from the database.

For several shards, shows one line per shard, from the database and from the relays that answer on this host.
With Cassandra, shows the configured shard, its lag without the delay, and any buckets that it does not read.

Exit codes: 0 if the relay is ready (streaming, or on standby for a relay with the same name), 1 if it is
not ready or not running, 2 if the configuration is invalid. With --watch, Ctrl-C exits with 0.

Examples:
  pgoutbox status -c orders.yaml
  pgoutbox status -c orders.yaml --watch
  pgoutbox status --url http://relay-1:7432 --json | jq .blocked_by
  pgoutbox status --url http://relay-1:7432 >/dev/null || echo 'not ready'";

/// Arguments of `status`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// URL of the relay's HTTP endpoint; overrides `http.listen` [default without a configuration file: http://127.0.0.1:7432]
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// Refresh every second until Ctrl-C.
    #[arg(long)]
    watch: bool,
    /// Print the /status response as JSON; with --watch, one line per refresh.
    #[arg(long)]
    json: bool,
}

/// Asks the relay and prints the answer.
pub(super) fn run(arguments: StatusArgs) -> Result<ExitCode, Failure> {
    let mut expected = None;
    let (peer, config) = match &arguments.url {
        Some(url) => {
            // The file only adds trusted certificates here.
            let config =
                url.starts_with("https://").then(|| arguments.config.load().ok()).flatten();
            (at(url, config.as_ref())?, None)
        }
        // `run --url` needs none either.
        None if arguments.config.is_absent() => (at(USUAL, None)?, None),
        None => {
            let config = arguments.config.load()?;
            if let Some(config) = config.postgres().filter(|it| it.selected_shards().len() > 1) {
                return runtime()?.block_on(set::run(&config, arguments.watch, arguments.json));
            }
            expected = Some(ExpectedRelay::of(&config));
            (configured(&config)?, config.postgres())
        }
    };
    let asked = AskedRelay { peer, expected, config, json: arguments.json };
    runtime()?.block_on(async {
        if !arguments.watch {
            return asked.once().await;
        }
        tokio::select! {
            ended = asked.watch() => ended?,
            interrupted = tokio::signal::ctrl_c() => interrupted.map_err(|error| {
                Failure::transient("cannot listen for signals").cause(error)
            })?,
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Which relay is asked, and how it is shown.
struct AskedRelay {
    peer: RelayPeer,
    /// Set if the address comes from the configuration file.
    expected: Option<ExpectedRelay>,
    /// For reading the slot while the relay is down.
    config: Option<Config<PostgresConfig>>,

    json: bool,
}

impl AskedRelay {
    /// Fails if another relay listens on the configured address, because its status says nothing about this one.
    async fn ask(&self) -> Result<(Value, StatusAnswer), Failure> {
        let (document, status) = ask(&self.peer).await?;
        if let Some(expected) = &self.expected {
            expected.refuse_other_relay(&self.peer.url, &document)?;
        }
        Ok((document, status))
    }

    async fn once(&self) -> Result<ExitCode, Failure> {
        let answer = self.ask().await;
        if answer.is_err()
            && let Some(slot) = self.slot().await
        {
            match self.json {
                true => note(&format!("slot {}", slot.text)),
                false => Screen::new(false).show(&[slot]).map_err(unwritable)?,
            }
        }
        let (document, mut status) = answer?;
        let shown = if self.json {
            print(&format!("{document:#}\n"))
        } else {
            sleep(INTERVAL).await;
            let before = std::mem::replace(&mut status, self.ask().await?.1);
            Screen::new(false).show(&lines(&status, Some(&before)))
        };
        shown.map_err(unwritable)?;
        Ok(if status.relay.state.is_ready() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    async fn slot(&self) -> Option<StatusLine> {
        let config = self.config.as_ref()?;
        let name = config.source.slot.as_ref()?;
        let summary = match slots(config).await?.iter().find(|it| it.name == *name) {
            Some(slot) => slot_summary(slot),
            None if config.source.mode == SourceMode::Table => return None,
            None => "does not exist".to_owned(),
        };
        Some(StatusLine::new("slot", format!("{name}: {summary}")))
    }

    /// Looks until its output is closed. A relay that does not answer may come back.
    async fn watch(&self) -> Result<(), Failure> {
        let mut screen = Screen::new(true);
        let mut before = None;
        loop {
            let answer = self.ask().await;
            let shown = match &answer {
                Ok((document, _)) if self.json => print(&format!("{document}\n")),
                Ok((_, status)) => screen.show(&lines(status, before.as_ref())),
                Err(failure) if self.json => {
                    report(failure);
                    Ok(())
                }
                Err(failure) => {
                    let slot = self.slot().await;
                    let error = StatusLine::whole(format!("error: {failure}"));
                    let fix =
                        failure.known_fix().map(|fix| StatusLine::whole(format!(" fix: {fix}")));
                    screen.show(&[error].into_iter().chain(fix).chain(slot).collect::<Vec<_>>())
                }
            };
            match shown {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                shown => shown.map_err(unwritable)?,
            }
            before = answer.ok().map(|(_, status)| status);
            sleep(INTERVAL).await;
        }
    }
}
