//! What a relay needs that polls the outbox tables.

use std::sync::Arc;

use postgres_protocol::escape::escape_identifier;

use super::{Context, Finding, Level, Preflight, slot, table};
use crate::config::{SourceMode, TableConfig};
use crate::postgres::client::{SqlSession, listen};
use crate::postgres::poll::{
    PolledTable, PollingWay, WakeupTrigger, create_index_sql, marked_tables,
};
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::{TableName, literal};
use crate::postgres::store::marker::{self, Marker, StateFormat};
use crate::primitives::failure::{Failure, with_file};
use crate::routing::Router;

const IS_INDEXED: &str = "\
SELECT EXISTS (
           SELECT FROM pg_index
           LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
           WHERE indrelid = class.oid AND indisvalid
             AND (attname = $2 AND indpred IS NULL
                  OR strpos(pg_get_expr(indpred, indrelid), $2) > 0)),
       class.relkind = 'p'
FROM pg_class AS class
WHERE class.oid = $1::text::regclass";

// The server knows owners, superusers and those who bypass it.
const HIDES_ROWS: &str = "SELECT row_security_active($1::text::regclass)";

const MAY_MARK: &str = "SELECT has_column_privilege($1::text::regclass, $2, 'UPDATE')";

pub async fn ask(
    context: &Context<'_>,
    router: &Router,
    preflight: &mut Preflight,
) -> Result<(), Failure> {
    let Context { config, session, .. } = context;
    let (source, findings) = (&config.source, &mut preflight.findings);
    let tables = publication::tables(session, source).await?;
    for (index, table) in tables.iter().enumerate() {
        let found = of_table(context, router, table, &mut preflight.restricted).await?;
        // One tenant's missing grant keeps no relay from starting.
        let is_named = index < source.tables.len();
        let mild = |it: Finding| match it.severity {
            Level::Error if !is_named => Finding { severity: Level::Warning, ..it },
            _ => it,
        };
        findings.extend(found.into_iter().map(mild));
    }
    let name = source.slot.as_deref().unwrap_or_default();
    StateFormat::require_current(session, name).await?;
    if let Some(unusable) = slot::own_tables(context).await? {
        findings.push(unusable);
        return Ok(());
    }
    let marker = marker::read(session, name).await?;
    let refused = refusal(session, name, marker.as_ref()).await?;
    findings.extend(refused.as_ref().map(Finding::of));
    preflight.marker = marker;
    Ok(())
}

async fn of_table(
    context: &Context<'_>,
    router: &Router,
    table: &TableConfig,
    restricted: &mut Vec<Finding>,
) -> Result<Vec<Finding>, Failure> {
    let (session, subject) = (context.session, table::subject(table));
    let source = &context.config.source;
    let polled = match PolledTable::describe(session, source, table, SourceMode::Table, None).await
    {
        Ok(polled) => polled,
        Err(failure) => return Ok(vec![Finding::from_failure(subject, &failure)]),
    };
    if let Err(error) = router.check_columns(&polled.shape) {
        return Ok(vec![Finding::from_failure(subject, &error.into())]);
    }
    let denied = table::select_denied(context, table).await?;
    let mut findings: Vec<_> = denied.into_iter().collect();
    if findings.is_empty() {
        findings.extend(hidden_rows(context, &polled, &subject).await?);
        findings.extend(may_mark(context, &polled, &subject).await?);
        findings.extend(without_index(session, &polled, &subject).await?);
    }
    if findings.is_empty() {
        let way = match &polled.way {
            PollingWay::Transaction { xid, order } => {
                format!("by `{xid}`, ordered by `{order}`")
            }
            PollingWay::RowVersion { .. } => "once".to_owned(),
            PollingWay::Mark(mark) => {
                format!("by status column `{}`, which the relay updates", mark.column)
            }
        };
        findings.push(Finding::ok(subject.clone(), format!("is polled {way}")));
        if polled.are_events != "true" {
            let (publication, filter) = (&source.publication, &polled.are_events);
            let message = format!(
                "is read only where {filter} (the row filter of publication `{publication}`)"
            );
            findings.push(Finding::ok(subject, message));
            restricted.extend(findings.last().cloned());
        }
    }
    Ok(findings)
}

/// Rows that a policy hides would never be sent, so the relay does not read such a table.
async fn hidden_rows(
    context: &Context<'_>,
    polled: &PolledTable,
    subject: &str,
) -> Result<Option<Finding>, Failure> {
    let doing = "checking row-level security";
    let row = context.session.query_one(doing, HIDES_ROWS, &[&polled.name.sql()]).await?;
    let role = &context.settings.user;
    let hides = || {
        let message = format!("has row-level security that role `{role}` does not bypass");
        Finding::error(subject, message)
            .fix(format!("`ALTER ROLE {} BYPASSRLS`", escape_identifier(role)))
    };
    Ok(row.get::<_, bool>(0).then(hides))
}

/// Whether the relay may set the column by which it knows what is delivered.
async fn may_mark(
    context: &Context<'_>,
    polled: &PolledTable,
    subject: &str,
) -> Result<Option<Finding>, Failure> {
    let PollingWay::Mark(mark) = &polled.way else { return Ok(None) };
    let (doing, name) = ("checking privileges", polled.name.sql());
    let row = context.session.query_one(doing, MAY_MARK, &[&name, &mark.column]).await?;
    let denied = || {
        let message = format!(
            "role `{}` lacks the UPDATE privilege on column `{}`",
            context.settings.user, mark.column
        );
        Finding::error(subject, message)
            .fix(format!("`{}`", mark.grant(&polled.name, context.settings)))
    };
    Ok((!row.get::<_, bool>(0)).then(denied))
}

/// What keeps the relay from marking the rows of tables that it reads from the WAL. Their events are sent all the same.
pub async fn marks(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let (session, mut findings) = (context.session, Vec::new());
    let source = &context.config.source;
    for table in marked_tables(session, source).await? {
        let subject = table::subject(&table);
        if source.slot.is_none() {
            let message =
                "has a status column (`mark`), but the relay updates it only if `slot` is set";
            findings.push(
                Finding::warning(subject, message)
                    .fix("set a slot name, for example `slot: orders`"),
            );
            continue;
        }
        match PolledTable::describe(session, source, &table, SourceMode::Table, None).await {
            Ok(polled) => {
                findings.extend(may_mark(context, &polled, &subject).await?);
                findings.extend(without_index(session, &polled, &subject).await?);
            }
            Err(failure) => findings.push(Finding::from_failure(subject, &failure)),
        }
    }
    Ok(findings.into_iter().map(|it| Finding { severity: Level::Warning, ..it }).collect())
}

async fn without_index(
    session: &SqlSession,
    polled: &PolledTable,
    subject: &str,
) -> Result<Option<Finding>, Failure> {
    let Some((column, create)) = missing_index(session, polled, polled.index()).await? else {
        return Ok(None);
    };
    let message = format!("has no index on `{column}`: every poll scans the whole table");
    Ok(Some(Finding::warning(subject, message).fix(format!("`{create}`"))))
}

/// Whether the relay hears of new rows, if a trigger tells of them.
pub async fn wakeup(context: &Context<'_>) -> Option<Finding> {
    let trigger = WakeupTrigger::of(context.config.source.slot.as_deref().unwrap_or_default());
    let subject = format!("trigger {}", trigger.name());
    let found = hears(context, &trigger, &subject).await;
    found.unwrap_or_else(|failure| Some(Finding::from_failure(subject, &failure)))
}

async fn hears(
    context: &Context<'_>,
    trigger: &WakeupTrigger,
    subject: &str,
) -> Result<Option<Finding>, Failure> {
    let Context { config, settings, session } = context;
    let told = trigger.tables(session).await?;
    let Some(first) = told.first() else { return Ok(None) };
    let tables = publication::tables(session, &config.source).await?;
    if let Some(other) = tables.iter().map(TableName::from).find(|it| !told.contains(it)) {
        let message = format!(
            "is missing on table `{other}`, so new rows may wait for up to `poll_interval`"
        );
        let fix = with_file("`pgoutbox init --notify`", config.file.as_deref());
        return Ok(Some(Finding::warning(subject, message).fix(fix)));
    }
    let session = listen(settings, "pgoutbox check", trigger.name(), Arc::default()).await?;
    Ok(Some(match session {
        Some(_) => Finding::ok(subject, "wakes the relay for new rows"),
        None => {
            let message = "has no effect: a connection pooler does not forward NOTIFY, so the \
                           relay polls at least once per second";
            let fix = format!("connect without the pooler, or `{}`", trigger.drop_sql(first));
            Finding::warning(subject, message).fix(fix)
        }
    }))
}

/// The column without the index that is `wanted`, and the statement that makes it.
pub async fn missing_index(
    session: &SqlSession,
    polled: &PolledTable,
    wanted: Option<(String, String)>,
) -> Result<Option<(String, String)>, Failure> {
    let Some((column, index)) = wanted else { return Ok(None) };
    let (doing, name) = ("checking for an index", polled.name.sql());
    let row = session.query_one(doing, IS_INDEXED, &[&name, &column]).await?;
    Ok((!row.get::<_, bool>(0)).then(|| (column, create_index_sql(None, &index, row.get(1)))))
}

/// Why the relay cannot go on from what `pgoutbox.relay` says.
async fn refusal(
    session: &SqlSession,
    name: &str,
    marker: Option<&Marker>,
) -> Result<Option<Failure>, Failure> {
    let Some(marker) = marker.filter(|marker| marker.published.is_some()) else {
        let message = format!("`pgoutbox.relay` has no stored position for relay `{name}`");
        return Ok(Some(
            Failure::fixable(message)
                .fix("`pgoutbox init` (existing rows are treated as published)"),
        ));
    };
    let server = marker::server(session).await?;
    let is_upgraded = marker.home.is_some() && marker.home == server.home;
    if marker.system_identifier == server.system_identifier || is_upgraded {
        return Ok(None);
    }
    let message = format!(
        "the relay `{name}` last polled system {}, but this is system {}: a copy of the database \
         or a different server",
        marker.system_identifier, server.system_identifier
    );
    let name = literal(name);
    Ok(Some(Failure::definite(message).fix(format!(
        "connect to the original server; to continue on this one: `DELETE FROM pgoutbox.relay \
         WHERE slot = {name}`, then `pgoutbox init` (existing rows are treated as published)"
    ))))
}
