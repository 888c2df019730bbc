//! Checks, for `pgoutbox check`, that retention can delete each table's old rows, and that a table
//! with daily partitions has one for tomorrow.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgoutbox_config::{OnOperation, Operation, RetentionConfig};
use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres::setup::live;
use pgoutbox_postgres_jobs::retention::{
    CleanedTable, CleaningMethod, MissingPartitions, PARTITION_DAYS_AHEAD,
};
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::{counted, show_duration};
use pgoutbox_report::finding::{Finding, Level};

use super::default_partition::blocked_by_default_partition;
use crate::upkeep::{OtherRelays, Upkeep, UpkeepByOthers, any_relay};

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let mut findings = Vec::new();
    // A relay without a configured slot stores no state, so it runs no retention.
    if context.config.source.slot.is_none() {
        return Ok(findings);
    }
    let tables = publication::configured_tables(context.session, &context.config.source).await?;
    let catalog = context.catalog().await?;
    let existing_tables: Vec<&Table> =
        tables.iter().filter_map(|it| catalog.find(it)).map(Arc::as_ref).collect();
    findings.extend(missing_retention(context, &existing_tables).await?);
    for table in &tables {
        // The check of the publication reports a table that does not exist.
        if let Some(retention) = &table.retention
            && let Some(found) = catalog.find(table)
        {
            findings.extend(check_retention(context, found, retention).await?);
        }
        findings.extend(check_future_partitions(context, &TableName::from(table)).await?);
    }
    Ok(findings)
}

/// Returns one note for each group of tables that have no `retention` and share the reason why they
/// may grow. It is not a warning, because the application may delete the rows itself.
async fn missing_retention(
    context: &Context<'_>,
    tables: &[&Table],
) -> Result<Vec<Finding>, Failure> {
    // Any `on_delete` setting but `ignore` declares that rows must never be deleted. Such a table
    // grows on purpose and cannot have `retention`, so it gets no note.
    let lacks_retention = |table: &&Table| {
        let config = &table.config;
        config.retention.is_none() && config.policy_for(Operation::Delete) == OnOperation::Ignore
    };
    // The state may be missing or unreadable, which is reported elsewhere.
    let relays = StoredState::all(context.session).await.unwrap_or_default();
    let others = OtherRelays::of(context.config, &relays)?;

    let mut groups: BTreeMap<(String, Option<String>), Vec<&Table>> = BTreeMap::new();
    for table in tables.iter().copied().filter(lacks_retention) {
        let note = describe_growth(&others.find(&Upkeep::Retention, table));
        groups.entry(note).or_default().push(table);
    }

    let mut findings = Vec::new();
    for ((mut message, fix), tables) in groups {
        let [first, rest @ ..] = tables.as_slice() else { continue };
        if !rest.is_empty() {
            let more = counted(rest.len() as u64, "more table");
            message = format!("{message}; the same holds for {more}");
        }
        let finding = Finding::ok(format!("table `{}`", first.name), message);
        findings.push(match fix {
            Some(fix) => finding.fix(fix),
            None => finding,
        });
    }
    Ok(findings)
}

/// Returns the message and the fix for a table for which this relay has no `retention`.
fn describe_growth(others: &UpkeepByOthers) -> (String, Option<String>) {
    let message = match others {
        UpkeepByOthers::DoneBy(slot) => {
            return (format!("is cleaned by the `retention` of relay `{slot}`"), None);
        }
        UpkeepByOthers::Unknown(slots) => {
            let relays = any_relay(slots);
            return (format!("needs no `retention` here if {relays} has it"), None);
        }
        UpkeepByOthers::NotDone(_) => {
            "has no `retention`, so it grows forever unless something else deletes its rows"
        }
    };
    let fix = format!(
        "add `retention: {{keep: 7d}}` to its entry in `source.postgres.tables` (see \
         docs/cleaning.md), and run `{INIT} --url ADMIN`"
    );
    (message.to_owned(), Some(fix))
}

/// Reports how retention removes the table's old rows, or why it cannot. Returns `None` if the
/// table does not exist.
async fn check_retention(
    context: &Context<'_>,
    table: &Arc<Table>,
    retention: &RetentionConfig,
) -> Result<Option<Finding>, Failure> {
    let Context { settings, session, .. } = context;
    let subject = format!("table `{}`", table.name);
    // Look up the table as the cleaner would.
    let described = CleanedTable::of(session, Arc::clone(table), retention).await;
    let table_to_clean = match described {
        Ok(Some(table_to_clean)) => table_to_clean,
        // The table was dropped a moment ago.
        Ok(None) => return Ok(None),
        Err(failure) => return Ok(Some(Finding::from_failure(subject, &failure))),
    };
    if let Err(failure) = table_to_clean.require_privileges(settings) {
        return Ok(Some(Finding::from_failure(subject, &failure)));
    }

    if let Some(warning) = &table_to_clean.warning {
        let finding = Finding::from_failure_with_leading_subject(warning);
        return Ok(Some(Finding { severity: Level::Warning, ..finding }));
    }

    let keep = show_duration(table_to_clean.keep);
    let margin = if table_to_clean.local_time_margin.is_zero() {
        String::new()
    } else {
        let margin = show_duration(table_to_clean.local_time_margin);
        format!(", plus {margin} because the time column has no time zone")
    };
    Ok(Some(match table_to_clean.method {
        CleaningMethod::Delete => Finding::ok(
            subject,
            format!("processed rows are deleted once they are {keep} old{margin}"),
        ),
        CleaningMethod::DropDailyPartitions => Finding::ok(
            subject,
            format!(
                "daily partitions are dropped once they are {keep} old and fully processed{margin}"
            ),
        ),
        CleaningMethod::Partman => {
            let message = "is managed by pg_partman, which applies its own `retention` even to \
                           unprocessed rows";
            Finding::warning(subject, message)
                .fix("remove this table's `retention` from the pgoutbox configuration")
        }
    }))
}

/// Checks that the partitions for the coming days exist. Without them, inserts go to the default
/// partition, whose rows have to be deleted one by one.
async fn check_future_partitions(
    context: &Context<'_>,
    table: &TableName,
) -> Result<Option<Finding>, Failure> {
    let Some(missing) = MissingPartitions::find(context.session, table).await? else {
        // `init` has not partitioned this table by day, so the relay creates no partitions for it.
        // Warn if the table has only a default partition.
        let partitioning = live::partitioning(context.session, table).await?;
        return Ok(partitioning.warning(table));
    };
    let subject = format!("partitions of `{table}`");
    let is_tomorrow_missing = missing.tomorrow;
    if !is_tomorrow_missing {
        // Partitions should exist for today and the days ahead. `missing.days` counts the days that
        // lack one.
        let expected_days = i64::from(PARTITION_DAYS_AHEAD) + 1;
        let existing_days = expected_days - missing.days;
        let message = format!("exist for {}", counted(existing_days.unsigned_abs(), "day"));
        return Ok(Some(Finding::ok(subject, message)));
    }

    // PostgreSQL cannot create tomorrow's partition while the default partition has rows of that
    // day.
    if let Some(blocked) = blocked_by_default_partition(context, table, &subject).await? {
        return Ok(Some(blocked));
    }
    let fix = format!("`{INIT}`");
    let message =
        "tomorrow's partition is missing; a running relay creates partitions automatically";
    Ok(Some(Finding::warning(subject, message).fix(fix)))
}
