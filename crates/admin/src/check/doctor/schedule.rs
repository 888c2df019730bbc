//! Checks, for `pgoutbox check`, that scheduled events reach their outbox.

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_jobs::schedule::{ScheduleTable, existing_tables};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::{Finding, Level};

const SUBJECT: &str = "schedule";

/// Checks the configured schedule tables, and looks for overdue events in any others. Problems are
/// only warnings, because the relay still starts and delivers unscheduled events.
pub(super) async fn check(
    Context { config, session, .. }: &Context<'_>,
) -> Result<Vec<Finding>, Failure> {
    let mut configured = ScheduleTable::all(&config.source);
    let mut findings = Vec::new();
    for table in &mut configured {
        let status = table.status(session, &config.source).await?;
        let error = status.error();
        // Even without an error, warn if rows are overdue. Also warn if a logical replication
        // subscription writes the table, because this relay then leaves the rows to the publisher's
        // relay.
        let delay = status.overdue_message().or_else(|| status.subscription_notice());
        findings.push(match (error, delay) {
            (Some((cause, Some(fix))), _) => Finding {
                held_column: status.held_column,
                ..Finding::warning(SUBJECT, cause).fix(fix)
            },
            (Some((cause, None)), _) | (None, Some(cause)) => Finding::warning(SUBJECT, cause),
            (None, None) => {
                Finding::ok(SUBJECT, format!("`{}` has no overdue or failed events", table.name))
            }
        });
        // An obstacle means that the relay cannot use the table at all, which was reported above.
        if status.obstacle.is_none() {
            findings.extend(check_owner_and_sequence(table, session).await?);
            // A migration that replaces a column can destroy values that scheduled rows need. Warn
            // about such rows, because they will stop the schedule once they are due. If the rows
            // cannot be read, as during a migration, warn about that instead.
            let lost_values = table.future_lost_values(session).await.unwrap_or_else(Some);
            findings.extend(lost_values.as_ref().map(warning));
        }
    }

    for name in existing_tables(session).await? {
        if configured.iter().any(|table| table.name == name) {
            continue;
        }

        let sql = format!(
            "SELECT FROM {} WHERE error IS NULL AND deliver_at < now() - interval '1 min' LIMIT 1",
            name.sql()
        );
        // The query inherits the SQL session's timeouts. Its failure is ignored, because another
        // relay's table may be unreadable.
        let has_overdue_events = session
            .has_rows("reading a schedule table", Limits::INHERITED, &sql)
            .await
            .unwrap_or(false);
        if has_overdue_events {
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

/// Warns if the outbox's owner cannot alter the schedule table, or if the table's ID sequence is
/// behind the IDs of its rows.
async fn check_owner_and_sequence(
    table: &ScheduleTable,
    session: &SqlSession,
) -> Result<Vec<Finding>, Failure> {
    let owner = table.wrong_owner(session).await?.as_ref().map(warning);
    // `sequence_repair` changes nothing. If the sequence is behind, it returns the SQL that would
    // advance it.
    let sequence = table.sequence_repair(session).await?.map(|repair| {
        let cause = format!(
            "the sequence of `schedule_id` is behind the rows of `{}`, so scheduling will fail with a duplicate key",
            table.name
        );
        Finding::warning(SUBJECT, cause).fix(format!("`{repair}`"))
    });
    Ok(owner.into_iter().chain(sequence).collect())
}

fn warning(failure: &Failure) -> Finding {
    Finding { severity: Level::Warning, ..Finding::from_failure(SUBJECT, failure) }
}
