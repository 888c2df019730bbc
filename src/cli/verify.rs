//! `pgoutbox verify`: Kafka topics are read back and compared with the outbox tables.

mod lines;

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use tokio::time::Instant;

use super::screen::{Screen, print};
use super::{ConfigArgs, runtime, unwritable, with_file};
use crate::admin::verify::{self, VerifyReport, verify};
use crate::config::Config;
use crate::primitives::failure::Failure;
use crate::primitives::terminal::escape;

const EXAMPLES: &str = "\
Kafka only. The command is read-only and safe to use while the relay runs. Tables are scanned in short queries,
without payloads. Each topic is read from the start of the time range to its latest offset.

Exit code: 0 if every compared event is present and in order, 1 otherwise.

Examples:
  pgoutbox verify -c orders.yaml --since 2h
  pgoutbox verify -c orders.yaml --since '2026-01-02 03:00' --until '2026-01-02 04:00' --topic outbox.event.order
  pgoutbox verify -c orders.yaml --json | jq .missing";

/// Between two signs of life, on a terminal and elsewhere.
const SOON: Duration = Duration::from_millis(200);
const LATER: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Select events written at or after this time: `2026-01-02 03:04` (UTC by default), or an age such as `2h`
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Select events written before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Verify only this topic
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: VerifyArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load_postgres("verify")?;
    let runtime = runtime()?;
    let report = runtime.block_on(arguments.verify(&config));
    // A topic may still be waited for, whose answer nobody needs.
    runtime.shutdown_background();
    let report = report.map_err(|failure| with_file(failure, &config))?;
    if arguments.json {
        let json = serde_json::to_string_pretty(&report);
        let json = json.map_err(|error| Failure::definite("writing JSON").cause(error))?;
        print(&format!("{json}\n")).map_err(unwritable)?;
    } else {
        let lines = lines::of(&report).into_iter();
        let lines: Vec<_> = lines.map(|line| line.with_file(config.file.as_deref())).collect();
        Screen::new(false).show(&lines).map_err(unwritable)?;
    }
    Ok(if report.is_good() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl VerifyArgs {
    async fn verify(&self, config: &Config) -> Result<VerifyReport, Failure> {
        let Self { since, until, topic, .. } = self;
        let plan = verify::plan(config, since.as_deref(), until.as_deref(), topic.clone()).await?;
        let mut signs = SignsOfLife::new();
        let report = verify(config, &plan, &mut |what, done| signs.give(what, done)).await;
        signs.clear();
        report
    }
}

/// On standard error: one line in place on a terminal, and elsewhere one now and then.
struct SignsOfLife {
    is_terminal: bool,
    last: Instant,
}

impl SignsOfLife {
    fn new() -> Self {
        Self { is_terminal: io::stderr().is_terminal(), last: Instant::now() }
    }

    fn give(&mut self, what: &str, done: f64) {
        if self.last.elapsed() < if self.is_terminal { SOON } else { LATER } {
            return;
        }
        self.last = Instant::now();
        let (start, end) = if self.is_terminal { ("\r\x1b[K", "") } else { ("", "\n") };
        // Where this is not read, nothing is lost.
        write!(io::stderr(), "{start}{}: {:.0} %{end}", escape(what), done * 100.0).ok();
    }

    fn clear(&self) {
        if self.is_terminal {
            write!(io::stderr(), "\r\x1b[K").ok();
        }
    }
}
