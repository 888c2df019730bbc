//! Implements `pgoutbox recover`, which requests a backfill of unprocessed rows, usually after the
//! slot was lost.
//!
//! For each selected shard, the command plans the recovery, warns if it skips or repeats events,
//! and stores the request. The relay then carries it out.

use std::process::ExitCode;

use clap::Args;
use pgoutbox_admin::recover::{self, RecoverOptions, RecoverPlan, RecoveryStart, SlotOutcome};
use pgoutbox_config::{Config, PostgresConfig, Secret, SinkConfig};
use pgoutbox_primitives::advice::{INIT, RESEND, RUN};
use pgoutbox_primitives::failure::Failure;

use super::admin_url::warn_of_other_server;
use super::screen::print_line;
use super::{ConfigArgs, output_failure, prompt, runtime};

const EXAMPLES: &str = "\
Use this when the slot was invalidated, dropped or lost in a failover, after restoring a dump, or when `status` reports
a gap. The command keeps a usable slot, and otherwise creates a new one. The relay then backfills the rows that are
not known to be processed, in insertion order. Some events may be delivered twice.
Deleted rows and logical messages within a gap cannot be recovered.

Recovery starts only after this command: immediately on a running relay, within a minute on a halted relay,
and otherwise at the next `pgoutbox run`.

Examples:
  pgoutbox recover -c orders.yaml --dry-run    # count the rows to backfill
  pgoutbox recover -c orders.yaml
  pgoutbox recover -c orders.yaml --all        # send every row, such as those that `init` skipped
  pgoutbox recover -c orders.yaml --skip       # skip unprocessed rows and send only new events";

#[derive(Clone, Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct RecoverArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Connect with this administrator URL instead of the relay's role
    #[arg(long, value_name = "ADMIN", value_parser = |url: &str| Ok::<_, String>(Secret::new(url)))]
    url: Option<Secret>,
    /// Backfill all rows not visible in this `pg_snapshot`, instead of those not known to be
    /// processed
    #[arg(long, value_name = "SNAPSHOT", group = "start", conflicts_with = "skip")]
    from: Option<String>,
    /// Backfill all rows, including those that were delivered or skipped
    #[arg(long, group = "start", conflicts_with = "skip")]
    all: bool,
    /// With `--all`, backfill a processed row only if it meets this SQL condition
    #[arg(long = "where", value_name = "CONDITION", requires = "all", conflicts_with_all = ["from", "skip"])]
    condition: Option<String>,
    /// Apply `--all` or `--from` only to this table, as `schema.table`; can be repeated
    #[arg(long = "table", value_name = "TABLE", requires = "start", conflicts_with = "skip")]
    #[arg(value_parser = super::table_name())]
    tables: Vec<String>,
    /// Treat all existing rows as sent, and discard the slot's backlog
    #[arg(long)]
    skip: bool,
    /// With `--skip`, also skip parked events, delete scheduled ones and end a resend, as for a
    /// staging copy
    // clap waives `requires` if another option conflicts with `--skip`, so those conflicts are
    // repeated here.
    #[arg(long, requires = "skip", conflicts_with_all = ["from", "all", "condition", "tables"])]
    discard_pending: bool,
    /// Keep the stored progress after a manual edit of `pgoutbox.relay`; never use it on a
    /// restored dump
    #[arg(long)]
    accept: bool,
    /// Exclude the event with this ID from the backfill; can be repeated
    #[arg(long, value_name = "ID")]
    without: Vec<String>,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not wait 10 s after a warning at a terminal
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(arguments: RecoverArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load_postgres("recover")?;
    let shards = config.selected_shards();
    if shards.len() > 1
        && (arguments.skip || arguments.from.is_some() || !arguments.without.is_empty())
    {
        let message = "`--skip`, `--from` and `--without` apply to one shard at a time";
        return Err(Failure::configuration(message)
            .fix("add `--shard` with the index of the affected shard"));
    }

    let runtime = runtime()?;
    let mut skips_countdown = arguments.yes || arguments.dry_run;
    runtime.block_on(warn_of_other_server(&config, arguments.url.as_ref(), skips_countdown));
    for shard in &shards {
        let plan = runtime.block_on(recover::plan(shard, arguments.options()))?;
        if let Some(warning) = arguments.warning(&plan) {
            prompt::warn_and_count_down(&warning, skips_countdown);
            // The user has now had time to cancel, so the warnings for the remaining shards need no
            // countdown.
            skips_countdown = true;
        }
        runtime.block_on(arguments.apply_and_print(shard, plan))?;
    }
    Ok(ExitCode::SUCCESS)
}

impl RecoverArgs {
    fn options(&self) -> RecoverOptions {
        let Self {
            url, from, all, condition, tables, skip, discard_pending, accept, without, ..
        } = self.clone();
        RecoverOptions {
            url,
            from,
            all,
            condition,
            tables,
            skip,
            discard_pending,
            accept,
            excluded_ids: without,
        }
    }

    /// Returns a warning if the recovery skips undelivered events, or repeats delivered ones. A dry
    /// run needs none, because it only prints the plan.
    fn warning(&self, plan: &RecoverPlan<'_>) -> Option<String> {
        if self.dry_run {
            return None;
        }
        // A relay's state is stored under the name of its slot.
        let relay = plan.slot;
        let pending_clause = match &plan.pending {
            Some(pending) if self.discard_pending => format!("; it will also discard {pending}"),
            Some(pending) => {
                format!("; however, it will send {pending} unless you add `--discard-pending`")
            }
            None => String::new(),
        };
        // `skipped` describes the rows that the recovery records as processed without sending them.
        if let Some(notice) = &plan.skipped {
            return Some(format!(
                "relay `{relay}` will not send {}{pending_clause}",
                notice.message
            ));
        }
        if self.skip {
            // The plan has found no rows to skip, but it sees only the tables. `--skip` also
            // discards the slot's backlog, which may have logical messages and the
            // events of deleted rows.
            return Some(format!(
                "relay `{relay}` will discard every event that it has not delivered yet{pending_clause}"
            ));
        }
        let has_rows_to_send = !plan.unprocessed.is_empty();
        let may_repeat_delivered_rows = plan.may_redeliver;
        if may_repeat_delivered_rows && has_rows_to_send {
            let rows = plan.unprocessed.describe_count();
            return Some(format!(
                "relay `{relay}` will send {rows}, including any that it has already delivered"
            ));
        }
        None
    }

    /// Stores the request for one shard unless this is a dry run, and prints its plan.
    async fn apply_and_print(
        &self,
        config: &Config<PostgresConfig>,
        plan: RecoverPlan<'_>,
    ) -> Result<(), Failure> {
        let name = plan.slot;
        let unprocessed = &plan.unprocessed;
        let mut lines = Vec::new();
        if let Some(index) = config.source.sharding.own_shard.label() {
            lines.push(("shard", index));
        }
        lines.push(("send", unprocessed.to_string()));
        lines.extend(plan.skipped.as_ref().map(|notice| ("skip", notice.to_string())));
        if let Some(pending) = &plan.pending {
            if self.discard_pending {
                lines.push(("discard", pending.to_string()));
            } else {
                let advice = "on a staging copy, repeat this command with `--discard-pending`";
                lines.push(("keep", format!("{pending}, which the relay will send; {advice}")));
            }
        }

        let has_rows_to_send = !unprocessed.is_empty();
        if has_rows_to_send {
            for table in &plan.unordered {
                lines.push((
                "warning",
                format!(
                    "table {table} has neither a serial column nor a creation time, so its order is not guaranteed"
                ),
            ));
            }
        }
        let has_webhook = config.sinks.iter().any(|(_, sink)| matches!(sink, SinkConfig::Http(_)));
        if plan.may_redeliver && has_webhook {
            // A recovery repeats events with their original `webhook-id` header. A receiver that
            // remembers only recent IDs accepts a key's old events again, but discards
            // the recent ones as duplicates. The last event that it applies is then an old one.
            let text = "a webhook that remembers only recent `webhook-id` values ends each key on an old event";
            lines.push((
                "warning",
                format!("{text}; `{RESEND} --all` repeats delivered events with new IDs"),
            ));
        }

        for loss in &plan.losses {
            if let Some(table) = &loss.table {
                lines.push(("lost", format!("possibly events of table {table}: {}", loss.reason)));
            }
        }
        match plan.slot_outcome {
            // A polling relay has no slot.
            SlotOutcome::None => {}
            SlotOutcome::Kept => lines.push(("keep", format!("slot {name} with its backlog; it is replaced only if the server cannot decode it"))),
            SlotOutcome::Created => {
                // A backfill cannot restore what only the old slot had, such as deleted rows and logical messages.
                lines.extend(unprocessed.describe_unrecoverable().map(|lost| ("lost", lost)));
                lines.push(("create", format!("slot {name}")));
            }
        }

        let lacks_publication = plan.lacks_publication;
        if lacks_publication {
            let publication = &config.source.publication;
            lines.push((
                "warning",
                format!(
                    "the recovery cannot start, because publication {publication} does not exist"
                ),
            ));
        }

        // The plan is printed first, because it names the losses that the recovery acknowledges,
        // even if a later step fails.
        print_steps(&lines)?;
        if self.dry_run {
            return Ok(());
        }
        let next_step = match Box::pin(recover::apply(plan)).await? {
            // The command must be repeated, because this request misses the rows that are written
            // from now until the publication exists.
            _ if lacks_publication => {
                ("next", format!("run `{INIT} --url ADMIN`, and then repeat this command"))
            }
            RecoveryStart::Now => ("next", "the running relay starts the recovery now".to_owned()),
            RecoveryStart::NextConnection => {
                let run = format!("`{RUN}`");
                (
                    "next",
                    format!(
                        "a halted relay starts the recovery within a minute; if the relay is \
                     stopped, start it: {run}"
                    ),
                )
            }
        };
        print_steps(&[next_step])
    }
}

/// Prints each step as a verb and its details, in two columns.
fn print_steps(lines: &[(&str, String)]) -> Result<(), Failure> {
    for (verb, details) in lines {
        print_line(&format!("{verb:8} {details}")).map_err(output_failure)?;
    }
    Ok(())
}
