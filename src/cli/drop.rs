//! Implements `pgoutbox drop`, which removes what `init` or a trial has created for a relay.
//!
//! The outbox table belongs to the application, and is kept. `admin::drop` plans and applies the
//! steps that are printed here.

mod idle;
mod member;
mod retire;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use pgoutbox_admin::drop::{self, DropOptions, DropPlan};
use pgoutbox_config::{Config, Secret, SourceConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::terminal::escape_lines;
use pgoutbox_report::teardown::DropStep;

use self::member::RunningMember;
use super::admin_url::warn_of_other_server;
use super::prompt::print_warning;
use super::screen::print;
use super::{ConfigArgs, duration, output_failure, runtime};

const EXAMPLES: &str = "\
Removes the replication slot, the relay state and the parked events. The publication is removed if `init` created
it and no other slot may use it; the `pgoutbox` schema is removed with the last relay. The outbox table is kept.
Its indexes and the privileges of the relay's role are kept too; the command prints the statements that remove them.

With Cassandra, removes the group's state and parked events, and keeps its offsets in the lock table.

In a directory of relays, stops the relay first, and keeps it stopped. Remove its file afterwards.

Without --force, fails if the slot or group is in use or events are undelivered. Safe to run more than once.
With --idle, a running relay is accepted, but new or undelivered events are not, even with --force. It needs PostgreSQL.
With --retire, the application may continue to write: the running relay delivers what is committed by now, and is then
dropped. Another running relay must read the same tables, and only that one delivers the later events. It needs PostgreSQL.

Examples:
  pgoutbox drop -c orders.yaml --url postgres://postgres@db/shop --dry-run
  pgoutbox drop -c orders.yaml --url postgres://postgres@db/shop
  pgoutbox drop -c orders.yaml --url postgres://postgres@db/shop --retire    # remove one of two relays
  pgoutbox drop -c orders.yaml --slot old_orders    # remove another relay from the same database
  pgoutbox drop --trial --url postgres://me@db/shop --slot pgoutbox    # remove the relay of `run --url --poll`";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct DropArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Connect with this administrator URL; the relay's role may lack the required privileges
    #[arg(long, value_name = "ADMIN", value_parser = |url: &str| Ok::<_, String>(Secret::new(url)))]
    url: Option<Secret>,
    /// Remove the relay with this slot from the configured database, instead of the configured
    /// relay
    #[arg(long, value_name = "NAME")]
    slot: Option<String>,
    /// Remove only what `run --url` created in the database at `--url`, and ignore any
    /// configuration file
    #[arg(long, requires = "url")]
    trial: bool,
    /// Disconnect a running relay and discard undelivered events
    #[arg(long)]
    force: bool,
    /// Wait for the events committed so far, and leave later ones to another relay of the same
    /// tables
    #[arg(long, conflicts_with_all = ["slot", "trial", "force", "idle"])]
    retire: bool,
    /// With `--retire`: fail if those events are not delivered within this time
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1m",
        value_parser = duration,
        requires = "retire"
    )]
    timeout: Duration,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// With `--dry-run`: check that the relay can be stopped and then dropped, watching this long
    /// for new events
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration,
        requires = "dry_run",
        conflicts_with_all = ["slot", "trial"]
    )]
    idle: Option<Duration>,
    /// Do not wait 10 s after a warning at a terminal
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(mut arguments: DropArgs) -> Result<ExitCode, Failure> {
    if arguments.retire {
        let config = arguments.config.load_postgres("drop --retire")?;
        arguments.config.reject_shard_option("drop")?;
        arguments.force = retire::hand_over(&config, arguments.url.clone(), arguments.timeout)?;
    }

    if let Some(period) = arguments.idle {
        let config = arguments.config.load_postgres("drop --idle")?;
        arguments.config.reject_shard_option("drop")?;
        let steps = idle::plan_if_idle(&config, arguments.url, period)?;
        print_steps(&steps, arguments.dry_run)?;
        return Ok(ExitCode::SUCCESS);
    }

    // If there is no configuration file, `--url` with `--slot` implies `--trial`. If there is one,
    // `--slot` instead names a relay in the configured database, and `--url` is the
    // administrator's login.
    let is_trial =
        arguments.trial || (arguments.slot.is_some() && arguments.config.is_default_file_missing());
    if is_trial && let Some(url) = &arguments.url {
        runtime()?.block_on(async {
            let plan = drop::plan_trial(url, arguments.slot.clone(), arguments.force).await?;
            apply_and_print(&plan, arguments.dry_run).await
        })?;
        return Ok(ExitCode::SUCCESS);
    }

    let config = arguments.config.load()?;
    let done = runtime()?.block_on(Box::pin(arguments.drop_relay(&config)));
    done.map(|()| ExitCode::SUCCESS)
}

impl DropArgs {
    /// Removes the configured relay, or the relay that `--slot` names.
    async fn drop_relay(self, config: &Config) -> Result<(), Failure> {
        let Self { url, slot, force, dry_run, yes, config: config_args, .. } = self;
        let options = || DropOptions { url: url.clone(), slot: slot.clone(), force, trial: None };
        let skip_countdown = yes || dry_run;
        match &config.source {
            SourceConfig::Postgres(source) => {
                config_args.reject_shard_option("drop")?;
                let config = config.for_postgres(source);
                warn_of_other_server(&config, url.as_ref(), skip_countdown).await;
            }
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(_) => {
                if config_args.shard.is_some() {
                    let warning = "`--shard` has no effect: `drop` removes all shards of the group";
                    super::prompt::warn_and_count_down(warning, skip_countdown);
                }
            }
        }

        let member = member::to_be_dropped(config, &options()).await;
        let running = match member {
            Some(member) => RunningMember::find(config, member).await,
            None => None,
        };
        if let Some(running) = &running {
            // A wrong login, or a refusal that is already certain, must not stop the relay.
            let (warnings, steps) = Box::pin(preview(config, options())).await?;
            if !force {
                running.require_nothing_parked()?;
            }
            if dry_run {
                print_warnings(&warnings);
                print_steps(&steps, dry_run)?;
                member::announce_stop(force);
                return Ok(());
            }
            running.stop().await?;
        }

        let outcome = Box::pin(plan_and_apply(config, options(), dry_run)).await;
        match (&outcome, member, &running) {
            (Ok(()), Some(member), _) if !dry_run => member::advise_removal(member),
            (Err(_), _, Some(running)) => Box::pin(running.start_again()).await,
            _ => {}
        }
        outcome
    }
}

/// Returns the warnings and the steps of a drop, whether or not it would be refused now.
async fn preview(
    config: &Config,
    options: DropOptions,
) -> Result<(Vec<String>, Vec<DropStep>), Failure> {
    match &config.source {
        SourceConfig::Postgres(source) => {
            let plan = drop::plan(&config.for_postgres(source), options).await?;
            Ok((plan.warnings, plan.steps))
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => {
            let plan = pgoutbox_admin::cassandra::GroupDrop::plan(source, &options).await?;
            Ok((Vec::new(), plan.steps))
        }
    }
}

async fn plan_and_apply(
    config: &Config,
    options: DropOptions,
    dry_run: bool,
) -> Result<(), Failure> {
    match &config.source {
        SourceConfig::Postgres(source) => {
            let plan = drop::plan(&config.for_postgres(source), options).await?;
            apply_and_print(&plan, dry_run).await
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => {
            let plan = pgoutbox_admin::cassandra::GroupDrop::plan(source, &options).await?;
            if !dry_run {
                plan.apply().await?;
            }
            print_steps(&plan.steps, dry_run)?;
            // A dry run fails here if the real drop would be refused.
            plan.check()
        }
    }
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        print_warning(warning);
    }
}

/// Applies a plan for PostgreSQL unless this is a dry run, and prints its warnings and steps. A dry
/// run prints the steps even if the real drop would be refused, and fails afterwards.
async fn apply_and_print(plan: &DropPlan, dry_run: bool) -> Result<(), Failure> {
    print_warnings(&plan.warnings);
    let mut steps = plan.steps.clone();
    if !dry_run {
        steps.extend(drop::apply(plan).await?);
    }
    print_steps(&steps, dry_run)?;
    // A dry run fails here if the real drop would be refused, because the slot is in use or events
    // would be lost.
    plan.check()
}

/// Prints one line per step, in the past tense unless this is a dry run.
fn print_steps(steps: &[DropStep], dry_run: bool) -> Result<(), Failure> {
    let [drop_verb, stop_verb, keep_verb] =
        if dry_run { ["drop", "stop", "keep"] } else { ["dropped", "stopped", "kept"] };
    // `DropLocking` is a drop that locks one of the application's tables. The ignored fields are
    // the SQL statements.
    let line = |step: &DropStep| match step {
        DropStep::Drop(object, _)
        | DropStep::DropSlot(object, _)
        | DropStep::DropLocking(object, _) => {
            format!("{drop_verb:8} {object}\n")
        }
        DropStep::TerminateConnection(object, _) => format!("{stop_verb:8} {object}\n"),
        DropStep::Keep(object, reason) => format!("{keep_verb:8} {object}: {reason}\n"),
    };

    let lines: String = steps.iter().map(line).collect();
    let keeps_everything = steps.iter().all(|step| matches!(step, DropStep::Keep(..)));
    let heading = if keeps_everything { "nothing to drop\n" } else { "" };
    print(&format!("{heading}{}", escape_lines(&lines))).map_err(output_failure)
}
