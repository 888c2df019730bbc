//! Checks the outbox tables of a relay in WAL mode: that they have the configured columns, that the
//! role may read them, and that the publication covers them. The preflight and `init` use this
//! module.

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig, TableConfig};
use pgoutbox_outbox::fixed_shape;
use pgoutbox_postgres_client::{HasSqlState as _, Limits, SqlSession, SqlState};
use pgoutbox_postgres_replication::publication::{self, Coverage};
use pgoutbox_postgres_replication::quote::{TableName, qualified};
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_report::finding::{Finding, Level};
use pgoutbox_routing::Router;
use postgres_protocol::escape::escape_identifier;

use super::{Context, Preflight, isolation};

/// Why the preflight runs, which decides how strictly it treats a table's current columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreflightPurpose {
    /// The setup is validated for future rows, as by `pgoutbox check`. A missing column is an
    /// error.
    Validate,
    /// A relay is starting. A missing column is only a warning, because older rows in the WAL may
    /// still have it. The first row without it cannot be delivered. A fault that a running relay
    /// survives, such as an unpublished table, is a warning too.
    Start,
}

/// Checks every table and then the publication, and records the results in `preflight`. The
/// publication is skipped if a table's columns do not match the configuration, because the columns
/// that it must include are then unknown.
#[boxed]
pub async fn check(
    context: &Context<'_>,
    router: &Router,
    purpose: PreflightPurpose,
    preflight: &mut Preflight,
) -> Result<(), Failure> {
    let Context { config, session, .. } = context;
    let source = &config.source;
    let findings = &mut preflight.findings;
    let tables = publication::configured_tables(session, source).await?;
    let catalog = context.catalog().await?;

    let mut columns_needed = Vec::new();
    for (index, table) in tables.iter().enumerate() {
        match required_columns(router, &catalog, table, purpose) {
            Ok((columns, warning)) => {
                columns_needed.push(columns);
                findings.extend(warning);
            }
            Err(failure) => findings.push(Finding::from_failure(subject(table), &failure)),
        }
        let denied = check_select_privilege(context, table).await?;
        // `tables` starts with the tables that are configured by name. The rest were found by a
        // pattern, such as one that matches each tenant's outbox. An error in such a table must not
        // keep the relay from serving the others.
        let is_named = index < source.tables.len();
        let severity = if is_named { Level::Error } else { Level::Warning };
        findings.extend(denied.map(|denied| Finding { severity, ..denied }));
    }

    // Logical messages can be checked in advance only if their shape does not depend on their
    // content.
    for shape in source.messages.iter().filter_map(fixed_shape) {
        if let Err(error) = router.check_columns(&shape) {
            let subject = format!("logical message `{}`", shape.table);
            findings.push(Finding::from_failure(subject, &error.into()));
        }
    }

    let all_tables_match_config = columns_needed.len() == tables.len();
    if all_tables_match_config {
        // If the relay is a shard, its publication must have these row filters, which select the
        // shard's rows.
        let filters = catalog.shard_predicates();
        let mut coverage =
            publication::coverage(session, source, &tables, &columns_needed, &filters).await?;
        // If a missing table was renamed, its failure should give the new name.
        relays::explain_missing_tables(session, &mut coverage).await?;
        findings.extend(coverage_findings(source, &tables, &coverage));
        // A table is *restricted* if it is published with a row filter or a column list.
        preflight.restrictions = coverage.restricted.iter().map(restriction_finding).collect();
        findings.extend(preflight.restrictions.iter().cloned());
        preflight.coverage = Some(coverage);
        preflight.required_columns =
            tables.iter().map(TableName::from).zip(columns_needed).collect();
    }
    Ok(())
}

/// Determines how well the publication covers the configured tables. Fails if a table lacks a
/// column that the configuration refers to, unless that fault is isolated. `catalog` gives only the
/// tables' columns, so it may predate a change to the publication.
#[boxed]
pub async fn coverage(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    catalog: &Catalog,
) -> Result<Coverage, Failure> {
    let router = Router::new(config);
    let mut columns_needed = Vec::new();
    let tables = publication::configured_tables(session, &config.source).await?;
    for table in &tables {
        let (columns, _warning) =
            required_columns(&router, catalog, table, PreflightPurpose::Validate)?;
        columns_needed.push(columns);
    }
    let filters = catalog.shard_predicates();
    publication::coverage(session, &config.source, &tables, &columns_needed, &filters).await
}

/// Returns the names of the columns that events are built from, which the publication must include,
/// and the warning about an isolated fault of those columns.
fn required_columns(
    router: &Router,
    catalog: &Catalog,
    config: &TableConfig,
    purpose: PreflightPurpose,
) -> Result<(Vec<String>, Option<Finding>), Failure> {
    // The publication check reports a missing table, so that is not an error here.
    let Some(table) = catalog.find(config) else { return Ok((Vec::new(), None)) };
    let shape = catalog.declared_shape(config);
    // A column hold is not an error here, so that the relay can start and deliver the older rows.
    // `Preflight::check_columns` reports it.
    if shape.bindings.hold.is_none()
        && let Err(failure) = shape.check_required_roles(config)
    {
        if purpose == PreflightPurpose::Validate {
            return Err(failure);
        }
        warn!(%failure, "new rows cannot be read");
        return Ok((Vec::new(), None));
    }
    let warning = isolation::check_configured_columns(router, catalog, table, &shape)?;
    Ok((router.columns_needed(&shape), warning))
}

/// Reports what the publication omits, or that it covers every table. Also warns about missing
/// replica identities.
fn coverage_findings(
    source: &PostgresConfig,
    tables: &[TableConfig],
    coverage: &Coverage,
) -> Vec<Finding> {
    let publication = &source.publication;
    // Missing tables come first, because no fix of the publication works without them.
    let is_missing_table = |index: usize| coverage.missing.iter().any(|(it, _)| *it == index);
    let mut omissions: Vec<_> = coverage.omissions.iter().enumerate().collect();
    omissions.sort_by_key(|(index, _)| !is_missing_table(*index));

    // Each omission is a failure whose message begins with the object concerned, which becomes the
    // subject of its finding.
    let mut findings: Vec<_> = omissions
        .into_iter()
        .map(|(_, omission)| Finding::from_failure_with_leading_subject(omission))
        .collect();
    if findings.is_empty() {
        let mut named: Vec<_> = source.tables.iter().map(subject).collect();
        // The tables of a pattern are only counted, because there may be thousands.
        named.extend(source.patterns.iter().map(|pattern| {
            let matches_pattern = |it: &&TableConfig| pattern.matches(&it.schema, &it.table);
            format!(
                "every table matching `{}` (currently {})",
                pattern.name(),
                tables.iter().filter(matches_pattern).count()
            )
        }));
        let message = match named.as_slice() {
            [] => "exists; no tables are configured".to_owned(),
            named => {
                let which = if coverage.restricted.is_empty() { "every insert" } else { "inserts" };
                format!("publishes {which} into {}", named.join(", "))
            }
        };
        findings.push(Finding::ok(format!("publication `{publication}`"), message));
    }

    findings.extend(
        coverage
            .without_replica_identity
            .iter()
            .map(|table| replica_identity_warning(source, table)),
    );
    findings
}

/// Reports a row filter or column list. It is assumed to be deliberate, so it is not a warning.
fn restriction_finding((table, restriction): &(TableName, String)) -> Finding {
    Finding::ok(format!("table `{table}`"), format!("is published {restriction}"))
}

/// Warns that the application's updates or deletes on `table` will fail, because the publication
/// publishes them. `without_identity` lists what lacks a replica identity: the table itself, or
/// some of its partitions.
pub fn replica_identity_warning(
    source: &PostgresConfig,
    (table, without_identity): &(TableName, Vec<TableName>),
) -> Finding {
    let publication = &source.publication;
    let message = format!(
        "has no primary key or replica identity, but publication `{publication}` publishes \
         updates or deletes: the application's UPDATE or DELETE statements will fail"
    );
    // If the relay itself needs updates or deletes, the table must get a replica identity.
    // Otherwise the publication can omit them.
    let required_operations = publication::required_operations(source);
    let fix =
        if required_operations.iter().any(|operation| ["update", "delete"].contains(operation)) {
            let alter =
                |table: &TableName| format!("`ALTER TABLE {} REPLICA IDENTITY FULL`", table.sql());
            without_identity.iter().map(alter).collect::<Vec<_>>().join(", ")
        } else {
            format!(
                "`ALTER PUBLICATION {} SET (publish = '{}')`, if the publication has no other \
             subscribers",
                escape_identifier(publication),
                required_operations.join(", ")
            )
        };
    Finding::warning(format!("table `{table}`"), message).fix(fix)
}

/// Returns an error finding if the role may not read the table. It tries a `SELECT`, because a
/// catalog query would miss some ways of granting privileges.
pub async fn check_select_privilege(
    context: &Context<'_>,
    table: &TableConfig,
) -> Result<Option<Finding>, Failure> {
    let name = qualified(table);
    let sql = format!("SELECT FROM {name} LIMIT 0");
    let limits = Limits::INHERITED.with_lock(Duration::from_millis(100));
    let Err(failure) = context.session.execute("reading the table", limits, &sql).await else {
        return Ok(None);
    };
    // A schema migration may have locked the table. The check is then skipped, so that the lock
    // does not keep the relay from starting.
    if failure.is(SqlState::LOCK_NOT_AVAILABLE) {
        return Ok(None);
    }
    // A missing table is reported by the check of the publication.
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

/// Returns the subject of a finding about `table`.
pub fn subject(table: &TableConfig) -> String {
    format!("table `{}`", TableName::from(table))
}
