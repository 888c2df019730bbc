//! `pgoutbox status`: how a running relay is doing, as it reports itself.

mod set;

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::sleep;

use super::screen::{Screen, StatusLine, print};
use super::{ConfigArgs, reached, report, runtime, unwritable};
use crate::config::Config;
use crate::net::http_client::{HttpError, RelayPeer};
use crate::primitives::advice::RUN;
use crate::primitives::failure::Failure;
use crate::service::status::{StatusAnswer, lines};

/// Where a relay answers whose configuration says nothing else.
const USUAL: &str = "http://127.0.0.1:7432";

/// Between two looks.
const INTERVAL: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Queries the relay's /status endpoint twice, 1 s apart, to calculate rates (once with --json).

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
    let url = match &arguments.url {
        Some(url) => checked(url)?,
        // `run --url` needs none either.
        None if arguments.config.is_absent() => USUAL.to_owned(),
        None => {
            let config = arguments.config.load()?;
            if let Some(config) = config.postgres().filter(|it| it.selected_shards().len() > 1) {
                return runtime()?.block_on(set::run(&config, arguments.watch, arguments.json));
            }
            configured(&config)?
        }
    };
    let asked = AskedRelay { url, json: arguments.json };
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

/// `--url`, if it is one.
pub(super) fn checked(url: &str) -> Result<String, Failure> {
    if ["http://", "https://"].iter().any(|scheme| url.starts_with(scheme)) {
        return Ok(url.trim_end_matches('/').to_owned());
    }
    let message = format!("`--url {url}` does not begin with `http://` or `https://`");
    Err(Failure::configuration(message)
        .fix("use a full URL, such as `--url http://127.0.0.1:7432`"))
}

/// Where the relay of this configuration answers.
pub(super) fn configured(config: &Config) -> Result<String, Failure> {
    match config.http_listen {
        Some(listen) => Ok(format!("http://{}", reached(listen))),
        None => Err(Failure::configuration("cannot query the relay: `http.listen` is `off`")
            .fix("set `http.listen` and restart the relay")),
    }
}

/// Which relay is asked, and how it is shown.
struct AskedRelay {
    url: String,

    json: bool,
}

impl AskedRelay {
    async fn once(&self) -> Result<ExitCode, Failure> {
        let (document, mut status) = ask(&self.url).await?;
        let shown = if self.json {
            print(&format!("{document:#}\n"))
        } else {
            sleep(INTERVAL).await;
            let before = std::mem::replace(&mut status, ask(&self.url).await?.1);
            Screen::new(false).show(&lines(&status, Some(&before)))
        };
        shown.map_err(unwritable)?;
        Ok(if status.relay.state.is_ready() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Looks until its output is closed. A relay that does not answer may come back.
    async fn watch(&self) -> Result<(), Failure> {
        let mut screen = Screen::new(true);
        let mut before = None;
        loop {
            let answer = ask(&self.url).await;
            let shown = match &answer {
                Ok((document, _)) if self.json => print(&format!("{document}\n")),
                Ok((_, status)) => screen.show(&lines(status, before.as_ref())),
                Err(failure) if self.json => {
                    report(failure);
                    Ok(())
                }
                Err(failure) => {
                    let error = StatusLine::whole(format!("error: {failure}"));
                    let fix =
                        failure.known_fix().map(|fix| StatusLine::whole(format!(" fix: {fix}")));
                    screen.show(&[error].into_iter().chain(fix).collect::<Vec<_>>())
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

/// The relay's status as it came, and what of it this version knows.
async fn ask(url: &str) -> Result<(Value, StatusAnswer), Failure> {
    let peer = RelayPeer { url, credentials: None };
    let answer = peer.get("/status").await.map_err(|error| unanswered(url, error))?;
    let is_other = "check that the URL is a relay's `http.listen` address";
    if !answer.status().is_success() {
        let message = format!("`{url}/status` returned {}", answer.status());
        return Err(Failure::definite(message).fix(is_other));
    }
    let read = serde_json::from_slice::<Value>(answer.body())
        .and_then(|document| Ok((StatusAnswer::deserialize(&document)?, document)));
    let (status, document) = read.map_err(|error| {
        Failure::definite(format!(
            "`{url}/status` did not return a relay status that this version can read"
        ))
        .cause(error)
        .fix(is_other)
    })?;
    Ok((document, status))
}

pub(super) fn unanswered(url: &str, error: HttpError) -> Failure {
    let message = match error {
        HttpError::Connect(_) => format!("the relay at `{url}` is not running or is unreachable"),
        _ => format!("the relay at `{url}` is not responding"),
    };
    Failure::transient(message)
        .cause(error)
        .fix(format!("start it (`{RUN}`), or specify its address: `--url http://HOST:PORT`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_needs_its_scheme() {
        assert_eq!(checked("http://one:7432/").unwrap(), "http://one:7432");
        let failure = checked("one:7432").unwrap_err();
        assert!(failure.to_string().contains("`--url one:7432`"), "{failure}");
    }
}
