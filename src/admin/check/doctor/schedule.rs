//! Schedule tables whose rows do not reach their outbox.

use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::jobs::schedule::{ScheduleTable, existing_tables};
use crate::postgres::preflight::Context;
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;

const SUBJECT: &str = "schedule";

/// Only warnings, because the relay still starts and delivers live events.
pub(super) async fn ask(
    Context { config, session, .. }: &Context<'_>,
) -> Result<Vec<Finding>, Failure> {
    let configured = ScheduleTable::all(&config.source);
    let mut findings = Vec::new();
    for table in &configured {
        let status = table.status(session).await?;
        let delay = status.delay().or_else(|| status.replication());
        findings.push(match status.error().or_else(|| Some((delay?, None))) {
            Some((cause, fix)) => {
                fix.into_iter().fold(Finding::warning(SUBJECT, cause), Finding::fix)
            }
            None => {
                Finding::ok(SUBJECT, format!("`{}` has no overdue or failed events", table.name))
            }
        });
        if status.obstacle.is_none() {
            findings.extend(repairs(table, session).await?);
        }
    }
    for name in existing_tables(session)
        .await?
        .into_iter()
        .filter(|name| configured.iter().all(|it| it.name != *name))
    {
        let sql = format!(
            "SELECT FROM {} WHERE error IS NULL AND deliver_at < now() - interval '1 min' LIMIT 1",
            name.sql()
        );
        // Another relay's table may be unreadable.
        if session
            .has_rows("reading a schedule table", Limits::INHERITED, &sql)
            .await
            .unwrap_or(false)
        {
            let warning = Finding::warning(
                SUBJECT,
                format!("`{name}` has overdue events, and is not in this configuration"),
            );
            findings.push(warning.fix(format!(
                "start the relay that uses it, or set `schedule: {{table: {:?}}}` on its outbox",
                name.table
            )));
        }
    }
    Ok(findings)
}

async fn repairs(table: &ScheduleTable, session: &SqlSession) -> Result<Vec<Finding>, Failure> {
    let owner = table.wrong_owner(session).await?.map(|it| {
        Finding::warning(SUBJECT, it.to_string()).fix(it.known_fix().unwrap_or_default())
    });
    let sequence = table.sequence_repair(session).await?.map(|repair| {
        let cause = format!(
            "the sequence of `schedule_id` is behind the rows of `{}`, so scheduling will fail with a duplicate key",
            table.name
        );
        Finding::warning(SUBJECT, cause).fix(format!("`{repair}`"))
    });
    Ok(owner.into_iter().chain(sequence).collect())
}
