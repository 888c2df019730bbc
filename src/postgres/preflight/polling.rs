//! What a relay needs that polls the outbox tables.

use std::sync::Arc;

use super::{Context, Preflight, slot, table};
use crate::postgres::client::{SqlSession, listen};
use crate::postgres::replication::publication;
use crate::postgres::replication::quote::TableName;
use crate::postgres::source::poll::WakeupTrigger;
use crate::postgres::store::{self, Decision, StateFormat, Stored, View, relays};
use crate::postgres::table::{Catalog, Mark, Table, mark_grant_sql};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;
use crate::report::finding::{Finding, Level};
use crate::routing::Router;

const MAY_MARK: &str = "SELECT has_column_privilege($1, $2, 'UPDATE') IS NOT FALSE";

pub async fn ask(
    context: &Context<'_>,
    router: &Router,
    preflight: &mut Preflight,
) -> Result<(), Failure> {
    let Context { config, session, .. } = context;
    let source = &config.source;
    let name = config.source.slot.as_deref().unwrap_or_default();
    StateFormat::require_current(session, name).await?;
    let unusable = slot::own_tables(context).await?;
    let mut relays = Vec::new();
    if unusable.is_none() {
        preflight.view = View::read(session, source).await?;
        // A relay of a newer format does not keep this one from starting.
        relays = Stored::all(session).await.unwrap_or_default();
    }
    let catalog = match &preflight.view {
        Some(view) => view.catalog.clone(),
        None => Catalog::read(session, source, Vec::new()).await?,
    };
    for missing in source
        .tables
        .iter()
        .map(TableName::from)
        .filter(|name| catalog.tables.values().all(|it| it.name != *name))
    {
        preflight.findings.push(Finding::of(&relays::missing_table(session, &missing).await?));
    }
    for table in catalog.tables.values() {
        let entry = preflight.view.as_ref().and_then(|view| view.state.entry(table.oid));
        let filter = entry.map_or(&table.filter, |entry| &entry.filter).as_ref();
        // One tenant keeps no relay from starting.
        let mild = |it: Finding| match it.severity {
            Level::Error if !table.is_named => Finding { severity: Level::Warning, ..it },
            _ => it,
        };
        preflight
            .findings
            .extend(of_table(context, router, table, filter, &relays).await?.into_iter().map(mild));
        let restricted = filter
            .filter(|_| table.shard_key.is_none())
            .map(|filter| row_filter(table, filter, &source.publication));
        preflight.findings.extend(restricted.clone());
        preflight.restricted.extend(restricted.filter(|it| it.severity == Level::Ok));
    }
    if let Some(unusable) = unusable {
        preflight.findings.push(unusable);
        return Ok(());
    }
    preflight.slot = preflight.view.as_ref().and_then(|view| view.slot.clone());
    let decision =
        store::judge(session, source, preflight.view.as_ref(), preflight.slot.is_some()).await?;
    if let Decision::NeverMade(failure) | Decision::Stop(failure) = &decision {
        preflight.findings.push(Finding::of(failure));
    }
    preflight.decision = Some(decision);
    Ok(())
}

async fn of_table(
    context: &Context<'_>,
    router: &Router,
    table: &Table,
    filter: Option<&String>,
    relays: &[Stored],
) -> Result<Vec<Finding>, Failure> {
    let subject = table::subject(&table.config);
    let role = &context.settings.user;
    let mark = match table
        .polling_mark()
        .and_then(|mark| Ok(router.check_columns(&table.shape).map(|()| mark)?))
    {
        Ok(mark) => mark,
        Err(failure) => return Ok(vec![Finding::from_failure(subject, &failure)]),
    };
    if !table.may_select() {
        if let Some(denied) = table::select_denied(context, &table.config).await? {
            return Ok(vec![denied]);
        }
        if table.hides_rows {
            let message = format!("has row-level security that role `{role}` does not bypass");
            return Ok(vec![Finding::error(subject, message).fix(table.select_fix(role))]);
        }
    }
    let mut findings = Vec::from_iter(without_index(context.session, table, mark.as_ref()).await?);
    let way = match &mark {
        Some(mark) => {
            findings.extend(may_mark(context, table, filter, mark, relays).await?);
            format!("by status column `{}`, which the relay updates", mark.column)
        }
        None => format!(
            "by `{}`, ordered by `{}`",
            table.xid.as_deref().unwrap_or_default(),
            table.order.as_deref().unwrap_or_default()
        ),
    };
    if findings.is_empty() {
        findings.push(Finding::ok(subject, format!("is polled {way}")));
    }
    findings.extend(table.order.is_none().then(|| unordered(table)));
    findings.extend(unordered_sequence(table, "events"));
    Ok(findings)
}

fn unordered(table: &Table) -> Finding {
    let how = match table.created_at_sql() {
        Some(_) => "by their timestamps, which can differ from the order of their commits",
        None => "by their IDs, and so in random order unless the IDs ascend",
    };
    Finding::warning(table::subject(&table.config), format!("has no identity or serial column: events are sent {how}")).fix(format!(
        "`ALTER TABLE {} ADD COLUMN seq bigint GENERATED BY DEFAULT AS IDENTITY` (this rewrites the table under an exclusive lock)",
        table.name.sql()
    ))
}

/// `events` names those that are sent by the order column.
pub fn unordered_sequence(table: &Table, events: &str) -> Option<Finding> {
    let sequence = table.unordered_sequence.as_ref()?;
    let (cause, fix) = sequence.problem(&table.name, table.has_column("seq"));
    let message = format!("may deliver {events} of one aggregate out of order: {cause}");
    Some(Finding::warning(table::subject(&table.config), message).fix(fix))
}

fn row_filter(table: &Table, filter: &str, publication: &str) -> Finding {
    let subject = table::subject(&table.config);
    if table.filter.is_some() {
        return Finding::ok(
            subject,
            format!("is read only where {filter} (the row filter of publication `{publication}`)"),
        );
    }
    Finding::warning(subject, format!("is read only where {filter}, although publication `{publication}` no longer has this row filter"))
        .fix(format!("to send all new rows: `{INIT} --prune`, then restart the relay"))
}

/// Whether the relay may set the status column, and no other relay depends on it.
async fn may_mark(
    context: &Context<'_>,
    table: &Table,
    filter: Option<&String>,
    mark: &Mark,
    relays: &[Stored],
) -> Result<Option<Finding>, Failure> {
    let subject = table::subject(&table.config);
    let role = &context.settings.user;
    let slot = context.config.source.slot.as_deref().unwrap_or_default();
    if let Some(conflict) = relays::mark_conflict(relays, slot, table, filter, mark) {
        return Ok(Some(Finding::from_failure(subject, &conflict)));
    }
    let row = context
        .session
        .query_one("checking privileges", MAY_MARK, &[&table.oid, &mark.column])
        .await?;
    let denied = Finding::error(
        subject,
        format!("role `{role}` lacks the UPDATE privilege on column `{}`", mark.column),
    );
    Ok((!row.get::<_, bool>(0))
        .then(|| denied.fix(format!("`{}`", mark_grant_sql(&table.name, &mark.column, role)))))
}

/// What keeps the relay from marking the rows of tables that it reads from the WAL. Their events are sent all the same.
pub async fn marks(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let session = context.session;
    let source = &context.config.source;
    let mut findings = Vec::new();
    let relays = Stored::all(session).await.unwrap_or_default();
    for table in Catalog::read(session, source, Vec::new())
        .await?
        .tables
        .values()
        .filter(|it| it.config.mark.is_some())
    {
        let subject = table::subject(&table.config);
        match Mark::of(table) {
            _ if source.slot.is_none() => {
                let message =
                    "has a status column (`mark`), but the relay updates it only if `slot` is set";
                findings.push(
                    Finding::warning(subject, message)
                        .fix("set a slot name, for example `slot: orders`"),
                );
            }
            Ok(Some(mark)) => {
                findings
                    .extend(may_mark(context, table, table.filter.as_ref(), &mark, &relays).await?);
                findings.extend(without_index(session, table, Some(&mark)).await?);
            }
            Ok(None) => {}
            Err(failure) => findings.push(Finding::from_failure(subject, &failure)),
        }
    }
    Ok(findings.into_iter().map(|it| Finding { severity: Level::Warning, ..it }).collect())
}

async fn without_index(
    session: &SqlSession,
    table: &Table,
    mark: Option<&Mark>,
) -> Result<Option<Finding>, Failure> {
    let Some(index) = table.index(mark) else { return Ok(None) };
    if table.has_index(session, &index.column).await? {
        return Ok(None);
    }
    let message = format!("has no index on `{}`: every poll scans the whole table", index.column);
    // A single statement would block the writers of a partitioned table.
    let fix = match table.is_partitioned {
        true => format!("`{INIT}`"),
        false => format!("`CREATE INDEX CONCURRENTLY ON {} {}`", table.name.sql(), index.keys),
    };
    Ok(Some(Finding::warning(table::subject(&table.config), message).fix(fix)))
}

/// Whether the relay hears of new rows, if a trigger tells of them.
pub async fn wakeup(context: &Context<'_>) -> Vec<Finding> {
    let trigger =
        WakeupTrigger::of(context.config.source.sharding.set.as_deref().unwrap_or_default());
    let subject = format!("trigger {}", trigger.name());
    let found = hears(context, &trigger, &subject).await;
    let two_phase = breaks_two_phase_commit(context.session, &trigger).await;
    let failed = |failure| Some(Finding::from_failure(subject.clone(), &failure));
    [found, two_phase].into_iter().filter_map(|it| it.unwrap_or_else(failed)).collect()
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
        let fix = format!("`{INIT} --notify`");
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

/// PostgreSQL refuses to prepare a transaction that has executed NOTIFY.
pub async fn breaks_two_phase_commit(
    session: &SqlSession,
    trigger: &WakeupTrigger,
) -> Result<Option<Finding>, Failure> {
    let tables = trigger.tables(session).await?;
    let sql = "SELECT current_setting('max_prepared_transactions') <> '0'";
    let may_prepare: bool = session.query_one("reading server settings", sql, &[]).await?.get(0);
    let Some(first) = tables.first().filter(|_| may_prepare) else { return Ok(None) };
    let message = "makes PREPARE TRANSACTION fail for transactions that write an event, and this server \
                   allows two-phase commit (`max_prepared_transactions` is above 0)";
    let others = if tables.len() > 1 { ", and the same for the other tables" } else { "" };
    let fix = format!(
        "if the application uses two-phase commit: `SET lock_timeout = '500ms'; {}`{others}",
        trigger.drop_sql(first)
    );
    Ok(Some(Finding::warning(format!("trigger {}", trigger.name()), message).fix(fix)))
}
