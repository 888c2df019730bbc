//! Whether old rows will go, and whether tomorrow's will have a partition.

use super::default_partition::blocks_tomorrow;
use crate::config::{OnOperation, Operation, RetentionConfig, TableConfig};
use crate::postgres::jobs::retention::{AHEAD, CleanedTable, CleaningWay, Days};
use crate::postgres::preflight::Context;
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::postgres::setup::live;
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;
use crate::primitives::unit::{counted, show_duration};
use crate::report::finding::Finding;

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let mut findings = Vec::new();
    // Nothing is cleaned without a marker.
    if context.config.source.slot.is_none() {
        return Ok(findings);
    }
    let tables = publication::tables(context.session, &context.config.source).await?;
    findings.extend(unbounded_growth(&tables));
    for table in &tables {
        if let Some(retention) = &table.retention {
            findings.extend(cleaning(context, table, retention).await?);
        }
        findings.extend(next_partitions(context, &TableName::from(table)).await?);
    }
    Ok(findings)
}

/// One note for all tables without `retention`. It is no warning, because the application may delete the rows itself.
fn unbounded_growth(tables: &[TableConfig]) -> Option<Finding> {
    // A table whose deletes are reported is append-only by choice, and cannot have `retention`.
    let mut growing = tables.iter().filter(|table| {
        table.retention.is_none() && table.on(Operation::Delete) == OnOperation::Ignore
    });
    let subject = format!("table `{}`", TableName::from(growing.next()?));
    let mut message =
        "has no `retention`, so it grows forever unless something else deletes its rows".to_owned();
    let others = growing.count();
    if others > 0 {
        message += &format!("; the same holds for {}", counted(others as u64, "more table"));
    }
    let fix = format!(
        "add `retention: {{keep: 7d}}` to its entry in `source.postgres.tables` (see \
         docs/cleaning.md), and run `{INIT} --url ADMIN`"
    );
    Some(Finding::ok(subject, message).fix(fix))
}

async fn cleaning(
    context: &Context<'_>,
    table: &TableConfig,
    retention: &RetentionConfig,
) -> Result<Option<Finding>, Failure> {
    let Context { config, settings, session } = context;
    let subject = format!("table `{}`", TableName::from(table));
    let described = CleanedTable::describe(session, &config.source, table, retention).await;
    let cleaned = match described {
        Ok(Some(cleaned)) => cleaned,
        // The coverage reports that.
        Ok(None) => return Ok(None),
        Err(failure) => return Ok(Some(Finding::from_failure(subject, &failure))),
    };
    if let Err(failure) = cleaned.denied(settings) {
        return Ok(Some(Finding::from_failure(subject, &failure)));
    }
    let keep = show_duration(cleaned.keep);
    Ok(Some(match cleaned.way {
        CleaningWay::Delete => {
            Finding::ok(subject, format!("published rows are deleted once they are {keep} old"))
        }
        CleaningWay::Days => Finding::ok(
            subject,
            format!("daily partitions are dropped once they are {keep} old and fully published"),
        ),
        CleaningWay::Partman => {
            let message = "is managed by pg_partman, which applies its own `retention` even to \
                           unpublished rows";
            Finding::warning(subject, message)
                .fix("remove this table's `retention` from the pgoutbox configuration")
        }
    }))
}

/// Inserts still work without them, since there is a default partition, but its rows have to be deleted one by one.
async fn next_partitions(
    context: &Context<'_>,
    table: &TableName,
) -> Result<Option<Finding>, Failure> {
    let Some(lacking) = Days::lacking(context.session, table).await? else {
        return Ok(live::partitioning(context.session, table).await?.warning(table));
    };
    let subject = format!("partitions of `{table}`");
    if !lacking.tomorrow {
        let ahead = i64::from(AHEAD) + 1 - lacking.days;
        let message = format!("exist for {}", counted(ahead.unsigned_abs(), "day"));
        return Ok(Some(Finding::ok(subject, message)));
    }
    if let Some(blocked) = blocks_tomorrow(context, table, &subject).await? {
        return Ok(Some(blocked));
    }
    let fix = format!("`{INIT}`");
    let message =
        "tomorrow's partition is missing; a running relay creates partitions automatically";
    Ok(Some(Finding::warning(subject, message).fix(fix)))
}
