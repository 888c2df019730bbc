//! Checks the requirements of a relay that polls its outbox tables: privileges, indexes, ordering
//! and stored state.
//!
//! A table is polled either by its status column or by its transaction ID column. Its *order
//! column* is the identity or serial column that orders the events. The preflight calls [`check`].
//! The commands `check` and `init` also use the checks of status columns and of the *wakeup
//! trigger*, which notifies the relay of new rows.
//!
//! A polling relay streams from no slot or publication. Its `slot` setting only names its stored
//! state. If the configured publication has a row filter for a table, however, the relay polls only
//! the rows that match that filter.

use std::sync::Arc;

use pgoutbox_postgres_client::{SqlSession, listen};
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_source::poll::WakeupTrigger;
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_store::{StoredState, format};
use pgoutbox_postgres_table::{Index, StatusColumn, Table, mark_grant_sql};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::{Finding, Level};
use pgoutbox_routing::Router;

use super::decision::{self, Decision};
use super::{Context, Preflight, row_order, slot, table};

const MAY_UPDATE_COLUMN_SQL: &str = "SELECT has_column_privilege($1, $2, 'UPDATE') IS NOT FALSE";

/// Checks the outbox tables and the stored state, and records in `preflight` whether the relay can
/// start.
#[boxed]
pub async fn check(
    context: &Context<'_>,
    router: &Router,
    preflight: &mut Preflight,
) -> Result<(), Failure> {
    let Context { config, session, .. } = context;
    let source = &config.source;
    let name = config.source.slot.as_deref().unwrap_or_default();
    format::refuse_newer(session, name).await?;
    let state_table_error = slot::check_state_tables(context).await?;
    let mut relays = Vec::new();
    if state_table_error.is_none() {
        preflight.view = context.view().await?;
        // Another relay's state may have a newer, unreadable format, which must not keep this relay
        // from starting.
        relays = StoredState::all(session).await.unwrap_or_default();
    }
    let catalog = match &preflight.view {
        Some(view) => view.catalog.clone(),
        None => context.catalog().await?,
    };

    for configured in source.tables.iter().map(TableName::from) {
        let exists = catalog.tables.values().any(|table| table.name == configured);
        if !exists {
            preflight.findings.push(Finding::from_failure_with_leading_subject(
                &relays::missing_table_failure(session, &configured).await?,
            ));
        }
    }

    for table in catalog.tables.values() {
        // `table.filter` is the publication's current row filter. The filter in the table's stored
        // `entry` takes precedence, so that dropping the publication does not silently
        // change which rows are sent.
        let entry = preflight.view.as_ref().and_then(|view| view.state.entry(table.oid));
        let filter = entry.map_or(&table.filter, |entry| &entry.filter).as_ref();
        for mut finding in check_table(context, router, table, filter, &relays).await? {
            // A table that is not configured by name was found by a pattern, such as one that
            // matches each tenant's outbox. An error in one such table must not keep
            // the relay from serving the others.
            if finding.severity == Level::Error && !table.is_named {
                finding.severity = Level::Warning;
            }
            preflight.findings.push(finding);
        }

        // Only a row filter that the user wrote is reported. A shard's table has a filter that
        // pgoutbox generated from `shard_key`.
        if table.shard_key.is_none()
            && let Some(filter) = filter
        {
            let finding = row_filter_finding(table, filter, &source.publication);
            preflight.findings.push(finding.clone());
            // `restrictions` lists the deliberate row filters, which excludes one that the
            // publication has lost.
            if finding.severity == Level::Ok {
                preflight.restrictions.push(finding);
            }
        }
    }

    if let Some(state_table_error) = state_table_error {
        preflight.findings.push(state_table_error);
        return Ok(());
    }
    // A slot may still exist if the relay has switched from WAL mode.
    preflight.slot = preflight.view.as_ref().and_then(|view| view.slot.clone());
    let decision =
        decision::decide_start(session, source, preflight.view.as_ref(), preflight.slot.is_some())
            .await?;
    if let Decision::NotInitialized(failure) | Decision::Stop(failure) = &decision {
        preflight.findings.push(Finding::from_failure_with_leading_subject(failure));
    }
    preflight.decision = Some(decision);
    Ok(())
}

/// Checks that one table can be polled. `filter` is its row filter, and `relays` are all relays of
/// the database.
async fn check_table(
    context: &Context<'_>,
    router: &Router,
    table: &Table,
    filter: Option<&String>,
    relays: &[StoredState],
) -> Result<Vec<Finding>, Failure> {
    let subject = table::subject(&table.config);
    let role = &context.settings.user;
    // `Preflight::check_columns` reports a column hold. The hold suspends only this table, so it
    // must not prevent a start.
    if table.shape.bindings.hold.is_some() {
        return Ok(Vec::new());
    }
    // The table needs the columns for polling, and those that the routes use. The status column is
    // `None` for polling by transaction ID.
    let checked_columns = table.polling_status_column().and_then(|status_column| {
        router.check_columns(&table.shape)?;
        Ok(status_column)
    });
    let status_column = match checked_columns {
        Ok(status_column) => status_column,
        Err(failure) => return Ok(vec![Finding::from_failure(subject, &failure)]),
    };
    // `may_select` says that the role can read every row: it has the SELECT privilege, and no
    // row-level security applies to it.
    if !table.may_select() {
        if let Some(denied) = table::check_select_privilege(context, &table.config).await? {
            return Ok(vec![denied.fix(table.polling_fix(role))]);
        }
        if table.has_row_security {
            let message = format!("has row-level security that role `{role}` does not bypass");
            return Ok(vec![Finding::error(subject, message).fix(table.select_fix(role))]);
        }
    }

    let mut findings =
        Vec::from_iter(check_polling_index(context.session, table, status_column.as_ref()).await?);
    let polling_method = match &status_column {
        Some(status_column) => {
            if findings.is_empty() {
                findings.extend(check_time_index(context.session, table, status_column).await?);
            }
            findings
                .extend(check_status_column(context, table, filter, status_column, relays).await?);
            format!("by status column `{}`, which the relay updates", status_column.column)
        }
        None => format!(
            "by `{}`, ordered by `{}`",
            table.xid_column.as_deref().unwrap_or_default(),
            table.sort_column().unwrap_or_default()
        ),
    };

    if findings.is_empty() {
        findings.push(Finding::ok(subject, format!("is polled {polling_method}")));
    }
    findings.extend(row_order::check(table));
    Ok(findings)
}

/// Reports that only the rows matching `filter` are read. That is a warning if the publication has
/// lost the filter.
fn row_filter_finding(table: &Table, filter: &str, publication: &str) -> Finding {
    let subject = table::subject(&table.config);
    // `filter` is the filter that the relay applies, whereas `table.filter` is the one that the
    // publication has now.
    if table.filter.is_some() {
        return Finding::ok(
            subject,
            format!("is read only where {filter} (the row filter of publication `{publication}`)"),
        );
    }
    Finding::warning(subject, format!("is read only where {filter}, although publication `{publication}` no longer has this row filter"))
        .fix(format!("to send all new rows: `{INIT} --prune`, then restart the relay"))
}

/// Returns an error finding if another relay depends on the status column, or the role may not
/// update it.
async fn check_status_column(
    context: &Context<'_>,
    table: &Table,
    filter: Option<&String>,
    status_column: &StatusColumn,
    relays: &[StoredState],
) -> Result<Option<Finding>, Failure> {
    let subject = table::subject(&table.config);
    let role = &context.settings.user;
    let slot = context.config.source.slot.as_deref().unwrap_or_default();
    if let Some(conflict) =
        relays::status_column_conflict(relays, slot, table, filter, status_column)
    {
        return Ok(Some(Finding::from_failure(subject, &conflict)));
    }
    let row = context
        .session
        .query_one(
            "checking privileges",
            MAY_UPDATE_COLUMN_SQL,
            &[&table.oid, &status_column.column],
        )
        .await?;
    let may_update: bool = row.get(0);
    if may_update {
        return Ok(None);
    }

    let denied = Finding::error(
        subject,
        format!("role `{role}` lacks the UPDATE privilege on column `{}`", status_column.column),
    );
    Ok(Some(denied.fix(format!("`{}`", mark_grant_sql(&table.name, &status_column.column, role)))))
}

/// Checks that a relay in WAL mode can set its status columns. All findings are warnings, because
/// the events are delivered even if their rows cannot be marked.
#[boxed]
pub async fn check_status_columns(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let session = context.session;
    let source = &context.config.source;
    let mut findings = Vec::new();
    let relays = StoredState::all(session).await.unwrap_or_default();
    let catalog = context.catalog().await?;
    for table in catalog.tables.values().filter(|table| table.config.mark.is_some()) {
        let subject = table::subject(&table.config);
        match StatusColumn::of(table) {
            _ if source.slot.is_none() => {
                let message =
                    "has a status column (`mark`), but the relay updates it only if `slot` is set";
                findings.push(
                    Finding::warning(subject, message)
                        .fix("set a slot name, for example `slot: orders`"),
                );
            }
            Ok(Some(status_column)) => {
                findings.extend(
                    check_status_column(
                        context,
                        table,
                        table.filter.as_ref(),
                        &status_column,
                        &relays,
                    )
                    .await?,
                );
                findings.extend(check_polling_index(session, table, Some(&status_column)).await?);
            }
            Ok(None) => {}
            Err(failure) => findings.push(Finding::from_failure(subject, &failure)),
        }
    }
    Ok(findings.into_iter().map(|it| Finding { severity: Level::Warning, ..it }).collect())
}

/// Warns if the table lacks the index for polling by `status_column`, or by transaction ID if that
/// is `None`.
async fn check_polling_index(
    session: &SqlSession,
    table: &Table,
    status_column: Option<&StatusColumn>,
) -> Result<Option<Finding>, Failure> {
    let Some(index) = table.polling_index(status_column) else { return Ok(None) };
    if table.has_index(session, &index.column).await? {
        return Ok(None);
    }
    let message = format!("has no index on `{}`: every poll scans the whole table", index.column);
    Ok(Some(missing_index_warning(session, table, &index, message).await?))
}

/// Warns if polling by `status_column` sorts the rows by a creation time that has no index.
async fn check_time_index(
    session: &SqlSession,
    table: &Table,
    status_column: &StatusColumn,
) -> Result<Option<Finding>, Failure> {
    let Some(index) = table.polling_index(Some(status_column)) else { return Ok(None) };
    if !table.lacks_time_index(session).await? {
        return Ok(None);
    }
    let time = table.sort_column().unwrap_or_default();
    let message = format!("has no index on `{time}`: every poll sorts the whole backlog");
    Ok(Some(missing_index_warning(session, table, &index, message).await?))
}

async fn missing_index_warning(
    session: &SqlSession,
    table: &Table,
    index: &Index,
    message: String,
) -> Result<Finding, Failure> {
    // Neither a partitioned table nor a hypertable supports `CREATE INDEX CONCURRENTLY`, and a
    // plain `CREATE INDEX` would block their writers. The fix therefore leaves their index to
    // `init`.
    let fix = if table.is_partitioned || publication::is_hypertable(session, &table.name).await? {
        format!("`{INIT}`")
    } else {
        format!("`CREATE INDEX CONCURRENTLY ON {} {}`", table.name.sql(), index.definition())
    };
    Ok(Finding::warning(table::subject(&table.config), message).fix(fix))
}

/// Checks the wakeup trigger, if it is installed: that it wakes the relay, and does not break
/// two-phase commit.
#[boxed]
pub async fn check_wakeup_trigger(context: &Context<'_>) -> Vec<Finding> {
    // All shards share one trigger, which is named after their set. For a relay without shards,
    // `set_name` is its slot's name.
    let trigger =
        WakeupTrigger::of(context.config.source.sharding.set_name.as_deref().unwrap_or_default());
    let subject = format!("trigger {}", trigger.name());
    let notifications = check_notifications(context, &trigger, &subject).await;
    let two_phase = check_two_phase_commit(context.session, &trigger).await;
    let failure_to_finding = |failure| Some(Finding::from_failure(subject.clone(), &failure));
    [notifications, two_phase]
        .into_iter()
        .filter_map(|it| it.unwrap_or_else(failure_to_finding))
        .collect()
}

/// Checks that every table has the trigger, and that the connection can receive notifications.
/// Returns `None` if no table has the trigger.
async fn check_notifications(
    context: &Context<'_>,
    trigger: &WakeupTrigger,
    subject: &str,
) -> Result<Option<Finding>, Failure> {
    let Context { config, settings, session, .. } = context;
    let tables_with_trigger = trigger.tables(session).await?;
    let Some(first) = tables_with_trigger.first() else { return Ok(None) };
    let tables = publication::configured_tables(session, &config.source).await?;
    if let Some(other) =
        tables.iter().map(TableName::from).find(|it| !tables_with_trigger.contains(it))
    {
        let message = format!(
            "is missing on table `{other}`, so new rows may wait for up to `poll_interval`"
        );
        let fix = format!("`{INIT} --notify`");
        return Ok(Some(Finding::warning(subject, message).fix(fix)));
    }
    // `listen` returns `None` behind a connection pooler. Only that result matters here, so nothing
    // waits for the notifications.
    let unused_wakeup = Arc::default();
    let listener = listen(settings, "pgoutbox check", trigger.name(), unused_wakeup).await?;
    Ok(Some(match listener {
        Some(_) => Finding::ok(subject, "wakes the relay for new rows"),
        None => {
            let message = "has no effect: a connection pooler does not forward NOTIFY, so the \
                           relay polls at least once per second";
            let fix = format!("connect without the pooler, or `{}`", trigger.drop_sql(first));
            Finding::warning(subject, message).fix(fix)
        }
    }))
}

/// Warns if the trigger is installed on a server that allows two-phase commit. PostgreSQL refuses
/// to prepare a transaction that has executed NOTIFY.
#[boxed]
pub async fn check_two_phase_commit(
    session: &SqlSession,
    trigger: &WakeupTrigger,
) -> Result<Option<Finding>, Failure> {
    let tables = trigger.tables(session).await?;
    let sql = "SELECT current_setting('max_prepared_transactions') <> '0'";
    let may_prepare: bool = session.query_one("reading server settings", sql, &[]).await?.get(0);
    if !may_prepare {
        return Ok(None);
    }
    let Some(first) = tables.first() else { return Ok(None) };

    let message = "makes PREPARE TRANSACTION fail for transactions that write an event, and this server \
                   allows two-phase commit (`max_prepared_transactions` is above 0)";
    let others = if tables.len() > 1 { ", and the same for the other tables" } else { "" };
    let fix = format!(
        "if the application uses two-phase commit: `SET lock_timeout = '500ms'; {}`{others}",
        trigger.drop_sql(first)
    );
    Ok(Some(Finding::warning(format!("trigger {}", trigger.name()), message).fix(fix)))
}
