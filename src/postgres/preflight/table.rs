//! The outbox tables: which columns they must have, and what the publication gives of them.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tracing::warn;

use super::{Context, Preflight};
use crate::config::{Config, PostgresConfig, TableConfig};
use crate::outbox::{Column, Shape, fixed_shape};
use crate::postgres::client::{HasSqlState as _, Limits, SqlSession, SqlState};
use crate::postgres::replication::publication::{self, Coverage};
use crate::postgres::replication::quote::{TableName, qualified};
use crate::postgres::store::relays;
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;
use crate::report::finding::{Finding, Level};
use crate::routing::Router;

/// Which rows are to be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// Those that are written from now on.
    New,
    /// Older ones from the WAL too: that today's table lacks a column is a warning, and the first row
    /// without it cannot be delivered.
    Old,
}

/// Looks at every table, then at the publication. The coverage is not asked where a table's columns
/// do not fit the configuration, so that it is not known what must be covered.
pub async fn ask(
    context: &Context<'_>,
    router: &Router,
    reading: Reading,
    preflight: &mut Preflight,
) -> Result<(), Failure> {
    let Context { config, session, .. } = context;
    let source = &config.source;
    let findings = &mut preflight.findings;
    let tables = publication::tables(session, source).await?;
    let catalog = Catalog::read(session, source, Vec::new()).await?;
    let mut columns_needed = Vec::new();
    for (index, table) in tables.iter().enumerate() {
        match needed(router, table, catalog.declared_columns(table), reading) {
            Ok(columns) => columns_needed.push(columns),
            Err(failure) => findings.push(Finding::from_failure(subject(table), &failure)),
        }
        let denied = select_denied(context, table).await?;
        // One tenant's missing grant keeps no relay from starting.
        let severity = if index < source.tables.len() { Level::Error } else { Level::Warning };
        findings.extend(denied.map(|denied| Finding { severity, ..denied }));
    }
    for shape in source.messages.iter().filter_map(fixed_shape) {
        if let Err(error) = router.check_columns(&shape) {
            let subject = format!("logical message `{}`", shape.table);
            findings.push(Finding::from_failure(subject, &error.into()));
        }
    }
    if columns_needed.len() == tables.len() {
        let filters = catalog.shard_predicates();
        let mut coverage =
            publication::coverage(session, source, &tables, &columns_needed, &filters).await?;
        relays::explain_missing(session, &mut coverage).await?;
        findings.extend(lines(source, &tables, &coverage));
        preflight.restricted = coverage.restricted.iter().map(restricted).collect();
        findings.extend(preflight.restricted.iter().cloned());
        preflight.coverage = Some(coverage);
    }
    preflight.needed = tables.iter().map(TableName::from).zip(columns_needed).collect();
    Ok(())
}

/// What the configured publication gives of what the configured tables need. Fails where a table lacks
/// columns that the configuration refers to.
pub async fn coverage(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
) -> Result<Coverage, Failure> {
    let router = Router::new(config);
    let mut published = Vec::new();
    let tables = publication::tables(session, &config.source).await?;
    let catalog = Catalog::read(session, &config.source, Vec::new()).await?;
    for table in &tables {
        let columns = catalog.declared_columns(table);
        published.push(needed(&router, table, columns, Reading::New)?);
    }
    let filters = catalog.shard_predicates();
    publication::coverage(session, &config.source, &tables, &published, &filters).await
}

/// The `existing` columns that events are made from, and so must be published. None of a table that
/// does not exist: the coverage reports that.
fn needed(
    router: &Router,
    table: &TableConfig,
    existing: Vec<Column>,
    reading: Reading,
) -> Result<Vec<String>, Failure> {
    if existing.is_empty() {
        return Ok(Vec::new());
    }
    let shape = match Shape::resolve(table, existing) {
        Ok(shape) => shape,
        Err(failure) if reading == Reading::Old => {
            warn!(%failure, "new rows cannot be read");
            return Ok(Vec::new());
        }
        Err(failure) => return Err(failure),
    };
    router.check_columns(&shape)?;
    Ok(router.columns_needed(&shape))
}

fn lines(source: &PostgresConfig, tables: &[TableConfig], coverage: &Coverage) -> Vec<Finding> {
    let publication = &source.publication;
    let mut lines: Vec<_> = coverage.gaps.iter().map(Finding::of).collect();
    if lines.is_empty() {
        let mut named: Vec<_> = source.tables.iter().map(subject).collect();
        // There may be thousands of them.
        named.extend(source.patterns.iter().map(|pattern| {
            let fits = |it: &&TableConfig| pattern.fits(&it.schema, &it.table);
            format!(
                "every table matching `{}` (currently {})",
                pattern.name(),
                tables.iter().filter(fits).count()
            )
        }));
        let message = match named.as_slice() {
            [] => "exists; no tables are configured".to_owned(),
            named => {
                let which = if coverage.restricted.is_empty() { "every insert" } else { "inserts" };
                format!("publishes {which} into {}", named.join(", "))
            }
        };
        lines.push(Finding::ok(format!("publication `{publication}`"), message));
    }
    lines.extend(coverage.endangered.iter().map(|table| endangered(source, table)));
    lines
}

/// Somebody wants it so.
fn restricted((table, what): &(TableName, String)) -> Finding {
    Finding::ok(format!("table `{table}`"), format!("is published {what}"))
}

/// A table whose application fails, not the relay, since the publication publishes more than inserts; with what
/// of it lacks an identity.
pub fn endangered(
    source: &PostgresConfig,
    (table, keyless): &(TableName, Vec<TableName>),
) -> Finding {
    let publication = &source.publication;
    let message = format!(
        "has no primary key or replica identity, but publication `{publication}` publishes \
         updates or deletes: the application's UPDATE or DELETE statements will fail"
    );
    let needed = publication::operations(source);
    let fix = if needed.iter().any(|operation| ["update", "delete"].contains(operation)) {
        let alter =
            |table: &TableName| format!("`ALTER TABLE {} REPLICA IDENTITY FULL`", table.sql());
        keyless.iter().map(alter).collect::<Vec<_>>().join(", ")
    } else {
        format!(
            "`ALTER PUBLICATION {} SET (publish = '{}')`, if the publication has no other \
             subscribers",
            escape_identifier(publication),
            needed.join(", ")
        )
    };
    Finding::warning(format!("table `{table}`"), message).fix(fix)
}

/// Found by trying: roles are granted things in more ways than a catalogue query knows.
pub async fn select_denied(
    context: &Context<'_>,
    table: &TableConfig,
) -> Result<Option<Finding>, Failure> {
    let name = qualified(table);
    let sql = format!("SELECT FROM {name} LIMIT 0");
    let limits = Limits::INHERITED.with_lock(Duration::from_millis(100));
    let Err(failure) = context.session.execute("reading the table", limits, &sql).await else {
        return Ok(None);
    };
    // A migration of one table must not keep the relay from starting.
    if failure.is(SqlState::LOCK_NOT_AVAILABLE) {
        return Ok(None);
    }
    // The coverage reports a missing table.
    if failure.is_any(&[SqlState::UNDEFINED_TABLE, SqlState::INVALID_SCHEMA_NAME]) {
        return Ok(None);
    }
    if !failure.is(SqlState::INSUFFICIENT_PRIVILEGE) {
        return Err(failure);
    }

    let role = escape_identifier(&context.settings.user);
    let schema = escape_identifier(&table.schema);
    Ok(Some(Finding::from_failure(subject(table), &failure).fix(format!(
        "`GRANT USAGE ON SCHEMA {schema} TO {role}`, `GRANT SELECT ON {name} TO {role}`"
    ))))
}

pub fn subject(table: &TableConfig) -> String {
    format!("table `{}`", TableName::from(table))
}
