//! Finds out, for `pgoutbox check` and `pgoutbox init`, whether new tables can stop a logical
//! subscriber, and provides the SQL that prevents it.
//!
//! A publication `FOR ALL TABLES` includes a table as soon as it exists. A subscriber that lacks
//! the table stops at its first row, and then replicates none of the application's tables.

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::{TableName, dollar_quote, literal, text_array};
use pgoutbox_postgres_store::receipts::schema;
use pgoutbox_postgres_store::{self as store, TableState, format};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;

/// Tests whether the current role lacks the privilege to extend the state tables.
const LACKS_OWNERSHIP_SQL: &str = "\
SELECT EXISTS (SELECT FROM pg_class
               WHERE relnamespace = to_regnamespace('pgoutbox') AND relname = 'relay' AND NOT pg_has_role(relowner, 'USAGE'))";

/// A table that `init` has yet to create or extend, and that a publication would include.
pub struct SubscriberRisk {
    /// Its fix says how to prepare a subscriber.
    pub warning: Finding,
    /// Whether `init` may continue only if the operator agrees.
    pub needs_consent: bool,
}

/// Returns the risk of creating or extending the state tables, if that is due.
#[boxed]
pub async fn state_risk(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Option<SubscriberRisk>, Failure> {
    // A relay without `slot` stores no state.
    if source.slot.is_none() {
        return Ok(None);
    }
    let states = store::table_states(session).await?;
    let is_ready = states.iter().all(|(_, state)| *state == TableState::Ready);
    if is_ready && format::has_version_column(session).await? {
        return Ok(None);
    }

    let endangered =
        find_publication(session, &endangered_publication_sql(source, "pgoutbox")).await?;
    // A role that cannot change the tables stops no subscriber, and its relay must still start.
    let lacks_ownership: bool =
        session.query_one("checking privileges", LACKS_OWNERSHIP_SQL, &[]).await?.get(0);
    let needs_consent = endangered.is_some() && !lacks_ownership;
    let including = find_publication(session, &schema::subscribed_publication_sql(source)).await?;
    let Some(publication) = endangered.or(including) else { return Ok(None) };

    let warning = warning(&publication, "pgoutbox.relay", "--print --subscriber");
    Ok(Some(SubscriberRisk { warning, needs_consent }))
}

/// Returns the risk of creating the configured outbox tables that `catalog` lacks.
#[boxed]
pub async fn outbox_risk(
    session: &SqlSession,
    source: &PostgresConfig,
    catalog: &Catalog,
) -> Result<Option<SubscriberRisk>, Failure> {
    for name in source.tables.iter().map(TableName::from) {
        if catalog.tables.values().any(|table| table.name == name) {
            continue;
        }
        let sql = endangered_publication_sql(source, &name.schema);
        if let Some(publication) = find_publication(session, &sql).await? {
            let warning = warning(&publication, &name.to_string(), "--print --migration");
            return Ok(Some(SubscriberRisk { warning, needs_consent: true }));
        }
    }
    Ok(None)
}

/// Returns a block for `init --print` that fails if creating the state tables could stop a
/// subscriber.
pub(super) fn guard_sql(source: &PostgresConfig) -> String {
    let body = format!(
        "DECLARE\n    publication text := ({});\nBEGIN\n    \
         IF publication IS NOT NULL AND to_regclass('pgoutbox.relay') IS NULL THEN\n        \
         RAISE 'publication % would include table pgoutbox.relay, which stops a subscriber that lacks it', publication\n        \
         USING HINT = 'On each subscriber, run the SQL of `pgoutbox init --print --subscriber`. Then print this script again with `--yes`.';\n    \
         END IF;\nEND",
        endangered_publication_sql(source, "pgoutbox")
    );
    let quote = dollar_quote(&body);
    format!("DO {quote}\n{body}\n{quote};\n\n")
}

/// Returns a query for a publication that would include a new table in `schema`, and that may have
/// a PostgreSQL subscriber.
///
/// The server does not record which publication a slot reads, and a subscriber's slot may be on a
/// standby. So a publication is exempt only if it has Debezium's default name, or if Debezium or
/// the relay accounts for it and no slot belongs to an unknown client. Debezium's slots are
/// recognized by their default name, as the `previous_slot`, or by the name under which it
/// connects.
fn endangered_publication_sql(source: &PostgresConfig, schema: &str) -> String {
    let mut debezium_slots = vec!["debezium"];
    debezium_slots.extend(source.previous_slot.as_ref().map(|previous| previous.name.as_str()));
    format!(
        "WITH other_slots AS (
        SELECT slot_name::text = ANY ({debezium_slots}) OR coalesce(application_name = 'Debezium Streaming', false) AS is_debezium
        FROM pg_replication_slots LEFT JOIN pg_stat_replication ON pid = active_pid
        WHERE database = current_database() AND plugin = 'pgoutput' AND NOT temporary AND slot_name::text <> ALL ({own_slots}))
    SELECT pubname::text FROM pg_publication
    WHERE (puballtables OR oid IN (SELECT pnpubid FROM pg_publication_namespace JOIN pg_namespace ON pg_namespace.oid = pnnspid WHERE nspname::text = {schema}))
      AND pubname <> 'dbz_publication'
      AND NOT coalesce((SELECT bool_and(is_debezium) FROM other_slots), pubname::text = {own_publication})
    ORDER BY 1 LIMIT 1",
        debezium_slots = text_array(debezium_slots),
        own_slots = text_array(&source.slot),
        schema = literal(schema),
        own_publication = literal(&source.publication),
    )
}

async fn find_publication(session: &SqlSession, sql: &str) -> Result<Option<String>, Failure> {
    Ok(session.query_opt("listing publications", sql, &[]).await?.map(|row| row.get(0)))
}

/// Builds the warning about `table`. With `print_flags`, `init` prints the SQL that creates it.
fn warning(publication: &str, table: &str, print_flags: &str) -> Finding {
    let message = format!(
        "will include table `{table}`, which `init` sets up: a PostgreSQL subscriber that lacks it \
         stops replicating all tables"
    );
    let fix = format!(
        "on each subscriber, if there is any, run the SQL that `{INIT} {print_flags}` prints"
    );
    Finding::warning(format!("publication `{publication}`"), message).fix(fix)
}

/// Returns the idempotent script that creates the state tables and the receipt tables on a
/// subscriber.
pub fn script() -> String {
    format!(
        "-- Prepares a logical subscriber for the tables of pgoutbox. Run it in the subscriber's database,\n\
         -- as the subscription's owner: psql -v ON_ERROR_STOP=1 -f FILE\n\
         BEGIN;\n\n{}\n{}\nCOMMIT;\n",
        format::CREATE_TABLES_SQL,
        schema::create_sql()
    )
}
