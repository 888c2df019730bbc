//! Implements `pgoutbox reshard`, which changes the number of shards while the application keeps
//! writing.
//!
//! This module parses the options and prints the steps, which `admin::reshard` plans and applies.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use clap::builder::BoolishValueParser;
use pgoutbox_admin::init::InitObserver;
use pgoutbox_admin::reshard::{self, ReshardOptions};
use pgoutbox_config::{Config, MAX_SHARDS, PostgresConfig, Secret};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;

use super::admin_url::warn_of_other_server;
use super::init::ConsoleObserver;
use super::{ConfigArgs, duration, runtime};

const EXAMPLES: &str = "\
Creates the new shards, waits until the current ones have no parked events and have caught up, hands the outbox over in
one transaction, and drops the old slots. Keep the current relays running until then. Afterwards, run the relays with the
new count; if they were started earlier, they leave standby by themselves. Some events may be delivered twice.

After an interruption, run the command again. To cancel an unfinished reshard, run it with the current count.

Examples:
  pgoutbox reshard -c orders.yaml --url postgres://postgres@db/shop --to 4 --dry-run
  pgoutbox reshard -c orders.yaml --url postgres://postgres@db/shop --to 4
  pgoutbox reshard -c orders.yaml --url postgres://postgres@db/shop --to 1    # return to one relay";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ReshardArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// The new number of shards
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_SHARDS)))]
    to: u32,
    /// Connect with this administrator URL; the relay's role may lack the required privileges
    #[arg(long, value_name = "ADMIN", value_parser = |url: &str| Ok::<_, String>(Secret::new(url)))]
    url: Option<Secret>,
    /// Maximum time that slot creation waits for open transactions
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    timeout: Duration,
    /// With `--to 1`, allow using a publication that another relay also reads
    #[arg(long)]
    share_publication: bool,
    /// Do nothing, instead of failing, if `init` has not created the relay yet
    // The Helm chart's hook sets the variable.
    #[arg(long, env = "PGOUTBOX_RESHARD_IF_EXISTS", value_parser = BoolishValueParser::new())]
    if_exists: bool,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not wait 10 s after a warning at a terminal
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(arguments: ReshardArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load_postgres("reshard")?;
    arguments.config.reject_shard_option("reshard")?;
    let done = runtime()?.block_on(Box::pin(arguments.reshard(&config)));
    done.map(|()| ExitCode::SUCCESS)
}

impl ReshardArgs {
    async fn reshard(self, config: &Config<PostgresConfig>) -> Result<(), Failure> {
        let Self { to, url, timeout, share_publication, if_exists, dry_run, yes, .. } = self;
        let skips_countdown = yes || dry_run;
        warn_of_other_server(config, url.as_ref(), skips_countdown).await;
        let options = ReshardOptions {
            url,
            target_count: to,
            share_publication,
            allows_missing_relay: if_exists,
            timeout,
        };
        let mut out = io::stdout();
        let mut console = ReshardObserver { console: ConsoleObserver(&mut out) };

        let Some(plan) = reshard::plan(config, &options).await? else {
            let slot = config.source.sharding.set_name.as_deref().unwrap_or_default();
            let details = format!("no relay with slot `{slot}` exists yet; nothing to do");
            return console.report("skipped", &details);
        };
        let steps = plan.steps();
        if steps.is_empty() {
            let shards = counted(to.into(), "shard");
            // Each line of the output has a one-word label, followed by its details.
            return console.report("exists", &format!("{shards}; nothing to do"));
        }
        if dry_run {
            return steps.iter().try_for_each(|(verb, details)| console.report(verb, details));
        }

        reshard::apply(plan, &mut console).await?;
        let next_step = match to {
            1 => "run one relay without `shard`, and stop the others".to_owned(),
            _ => format!(
                "run the relays with `shard: {{of: {to}}}` and `--shard 0` to `--shard {}`, and stop any others",
                to - 1
            ),
        };
        console.report("next", &next_step)
    }
}

/// Prints the steps of a reshard. It is an [`InitObserver`] because the new shards are set up by
/// the code of `init`.
struct ReshardObserver<'a> {
    console: ConsoleObserver<'a>,
}

impl InitObserver for ReshardObserver<'_> {
    fn report(&mut self, verb: &str, what: &str) -> Result<(), Failure> {
        self.console.report(verb, what)
    }
}
