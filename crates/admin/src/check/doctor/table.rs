//! Checks the outbox tables, for `pgoutbox check`. It warns of invalid indexes, which slow down
//! inserts, and of anything that would prevent a complete and ordered backfill after a lost slot.

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres::preflight::table::subject;
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;
use postgres_protocol::escape::escape_identifier;

/// Returns these properties of table `$1.$2`:
///
/// 1. Whether row security applies to the role. `row_security_active` accounts for owners,
///    superusers and `BYPASSRLS`.
/// 2. The invalid indexes. A partitioned index is left out, because it is invalid merely while a
///    partition lacks its own.
const TABLE_PROPERTIES: &str = "\
SELECT row_security_active(class.oid),
       ARRAY(SELECT format('%I.%I', index_schema.nspname, index.relname)
             FROM pg_index AS entry
             JOIN pg_class AS index ON index.oid = entry.indexrelid
             JOIN pg_namespace AS index_schema ON index_schema.oid = index.relnamespace
             WHERE (entry.indrelid = class.oid
                    OR entry.indrelid IN (SELECT relid FROM pg_partition_tree(class.oid)))
               AND index.relkind = 'i'
               AND NOT entry.indisvalid
             ORDER BY 1)
FROM pg_class AS class
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE schema.nspname = $1::text::name
  AND class.relname = $2::text::name";

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let mut findings = Vec::new();
    let role = &context.settings.user;
    findings.extend(check_immediate_deletion(context).await?);
    let catalog = context.catalog().await?;
    for table in catalog.tables.values() {
        let name = &table.name;
        let doing = format!("reading catalog entries for `{name}`");
        let row = context
            .session
            .query_opt(&doing, TABLE_PROPERTIES, &[&name.schema, &name.table])
            .await?;
        // The check of the publication reports a table that does not exist.
        let Some(row) = row else { continue };
        let has_row_security: bool = row.get(0);
        let invalid_indexes: Vec<String> = row.get(1);

        findings.extend(check_sequence_order(table));
        let mut warn = |message: String, fix: String| {
            let subject = format!("table `{}`", table.name);
            findings.push(Finding::warning(subject, message).fix(fix));
        };
        for index in invalid_indexes {
            let message = "is invalid: its build failed, but every insert still updates it";
            let fix = format!("`REINDEX INDEX CONCURRENTLY {index}`");
            warn(format!("index `{index}` {message}"), fix);
        }
        if table.order_column.is_none() {
            let how = match table.order_time() {
                Some(time) => format!("only in the order of `{}`", time.name()),
                None => "not in order".to_owned(),
            };
            let message = format!(
                "has no identity or serial column: if the slot is lost, unprocessed rows can be \
                 backfilled, but {how}"
            );
            warn(message, table.add_order_column_fix());
        }
        if has_row_security {
            let message = format!(
                "has row-level security that role `{role}` does not bypass: if the slot is lost, \
                 the relay cannot count unprocessed rows"
            );
            // A policy that shows the role every row is not enough, because the relay does not
            // evaluate policies.
            warn(message, format!("`ALTER ROLE {} BYPASSRLS`", escape_identifier(role)));
        }
    }
    Ok(findings)
}

/// Warns if the sequence of the order column may hand out values out of insertion order.
fn check_sequence_order(table: &Table) -> Option<Finding> {
    let sequence = table.unordered_sequence.as_ref()?;
    let fix = sequence.cache_fix().unwrap_or_else(|| table.add_order_column_fix());
    let cause = sequence.describe();
    let message = format!("may deliver backfilled events of one aggregate out of order: {cause}");
    Some(Finding::warning(subject(&table.config), message).fix(fix))
}

/// Warns if all outbox tables are empty although the relay processed an event within the last hour.
/// Rows are then deleted too soon for a backfill to send them.
async fn check_immediate_deletion(context: &Context<'_>) -> Result<Option<Finding>, Failure> {
    let Context { config, session, .. } = context;
    let Some(slot) = &config.source.slot else { return Ok(None) };
    // Empty tables prove nothing if the recent events may have been logical messages, which have no
    // row.
    if !config.source.messages.is_empty() {
        return Ok(None);
    }
    let Some(stored) = StoredState::read(session, slot).await? else { return Ok(None) };
    let Some(last_event_at) = relays::recently_processed_at(session, &stored).await? else {
        return Ok(None);
    };
    for table in &publication::configured_tables(session, &config.source).await? {
        let sql = format!("SELECT EXISTS (SELECT FROM {})", TableName::from(table).sql());
        if session.query_one("checking for rows", &sql, &[]).await?.get(0) {
            return Ok(None);
        }
    }

    let message = format!(
        "are empty although rows were processed at {last_event_at}: if the slot is lost, rows that are \
         deleted immediately cannot be backfilled"
    );
    let fix = "keep rows for a few days before deleting them";
    Ok(Some(Finding::warning("outbox tables", message).fix(fix)))
}
