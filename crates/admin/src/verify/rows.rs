//! Reads the outbox rows for `pgoutbox verify`, each with its status according to the relay's
//! stored state.
//!
//! It selects only the columns that give an event's time, or determine its topic, key, partition
//! and ID. The server computes the other values, such as the status.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_outbox::{OutboxEvent, Role, RoleSource, Tuple, Value, types};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_store::receipts::schema::ReceiptAccess;
use pgoutbox_postgres_store::receipts::{KnownTables, ReceiptSource, SourceIndex};
use pgoutbox_postgres_store::{RelayView, parked};
use pgoutbox_postgres_table::scan::{BlockScan, ScanLimits, TableFile};
use pgoutbox_postgres_table::sql::{Condition, Expression};
use pgoutbox_postgres_table::{Progress, Table};
use pgoutbox_primitives::advice::RUN;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::Router;
use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::compared::{Evidence, RowStatus};
use super::selection::tables_for_topic;
use super::setup;

const SCAN_LIMITS: ScanLimits = ScanLimits {
    lock_timeout: Duration::from_secs(10),
    statement_timeout: Duration::from_secs(30),
    max_blocks: 1 << 16,
};

// These are the positions of the computed expressions in a query's result.
const STATUS_INDEX: usize = 0;
const INSERT_ORDER_INDEX: usize = 1;
const NULL_PAYLOAD_INDEX: usize = 2;
const BEFORE_SETUP_INDEX: usize = 3;

/// How many expressions a query selects before the table's own columns.
const COMPUTED_VALUES: usize = 4;

/// The contents of `pgoutbox.relay` and `pgoutbox.parked` at the start of the comparison.
#[derive(Debug)]
pub(super) struct RelayStateSnapshot {
    /// The stored state and the table descriptions of each selected shard.
    views: Vec<RelayView>,
    /// The status of each event in `pgoutbox.parked`, by schema, table and event ID.
    parked_statuses: HashMap<(String, String, String), RowStatus>,
}

/// An outbox table, and the query that reads its rows.
#[derive(Debug)]
pub(super) struct ComparedTable {
    table: Arc<Table>,
    /// Whether a column shows the order in which the rows were inserted.
    pub(super) has_insert_order: bool,
    /// Whether a column holds each row's creation time.
    pub(super) has_creation_time: bool,
    /// How far a creation time can be ahead of its record's timestamp, because the column may hold
    /// local time.
    pub(super) max_lead_micros: i64,
    /// The indexes, in the table's shape, of the columns that are read.
    columns: Vec<usize>,
    /// The computed expressions, followed by `columns`.
    select_list: Vec<Expression>,
    /// Selects the rows that are events of this relay and were created in the compared period.
    condition: Condition,
    /// Whether the ID column has an index, so that a lookup by ID needs no table scan.
    has_id_index: bool,
    /// The names and OIDs under which the table's receipts are stored. Empty if the database role
    /// cannot read them.
    pub(super) receipt_sources: Vec<ReceiptSource>,
}

#[derive(Debug)]
pub(super) struct ComparedRow {
    /// The row as an event. The columns that were not read are NULL.
    pub(super) event: OutboxEvent,
    pub(super) status: RowStatus,
    /// The value of the column that records the insert order, or else the creation time, or
    /// else 0.
    pub(super) insert_order: i64,
    /// The row's creation time since the Unix epoch, if it has one.
    pub(super) created_micros: Option<i64>,
    pub(super) has_null_payload: bool,
    /// Whether weaker signs than the snapshot behind `status`, such as the creation time, suggest
    /// that the row predates the relay's setup. This can explain why an event has neither a Kafka
    /// record nor a receipt. The module `setup` explains those signs.
    pub(super) evidence: Evidence,
}

impl RelayStateSnapshot {
    pub(super) async fn read(
        session: &SqlSession,
        config: &Config<PostgresConfig>,
    ) -> Result<Self, Failure> {
        let mut relay_state = Self { views: Vec::new(), parked_statuses: HashMap::new() };
        for shard in config.selected_shards() {
            let slot = shard.source.slot.as_deref().unwrap_or_default();
            relay_state
                .views
                .push(RelayView::read(session, &shard.source).await?.ok_or_else(|| {
                let message = format!(
                    "`pgoutbox.relay` has no processed position for the relay with slot `{slot}`"
                );
                Failure::fixable(message).fix(format!(
                    "start the relay with `{RUN}`; it records the position as it delivers \
                     events"
                ))
            })?);

            // These are all events in `pgoutbox.parked`, except for the halted ones.
            for event in parked::settled_events(session, slot).await? {
                let status =
                    if event.is_given_up { RowStatus::SkippedOrDead } else { RowStatus::Parked };
                relay_state
                    .parked_statuses
                    .insert((event.table_schema, event.table_name, event.id), status);
            }
        }
        Ok(relay_state)
    }

    /// Returns two SQL expressions for a row of `table`: whether it is an event of a selected
    /// shard, and its status. The status is `'w'` (waiting) if the row is unprocessed, `'e'`
    /// (earlier) if it predates the relay, and NULL if it is processed.
    fn event_and_status_sql(&self, table: &Table) -> (String, String) {
        // This gives the condition for one shard's rows, and the `WHEN` clause that yields their
        // status.
        let sql_for_shard = |RelayView { stored, state, .. }: &RelayView| {
            // `published_from` is the snapshot that was taken at the relay's setup, so the rows
            // that are visible in it predate the relay. The snapshot means nothing if the state is
            // untrusted.
            let predates_relay = match &stored.row.published_from {
                Some(snapshot) if stored.is_trusted => {
                    // Express the setup as a `Progress`, to reuse its SQL. That covers a row if the
                    // row's `xmin` precedes `horizon`, or if the value of its
                    // transaction ID column is visible in the snapshot.
                    //
                    // - With such a column, `horizon` need only cover the transactions before the
                    //   oldest one that was running at the setup.
                    // - Without one, only `horizon` applies, so it is set to cover every
                    //   transaction that had begun by the setup.
                    let progress_at_setup = Progress {
                        horizon: if table.xid_column.is_some() {
                            snapshot.xmin()
                        } else {
                            snapshot.xmax
                        },
                        ..Progress::polled(snapshot.clone())
                    };
                    format!("NOT {}", progress_at_setup.unprocessed_sql(table))
                }
                _ => "false".to_owned(),
            };
            let is_unprocessed = state.unprocessed_sql(table);
            let is_event = state.row_filter_sql(table);
            // With a status column, an unmarked row is still to be sent even if it predates the
            // relay.
            let status_sql = match state.polled_status_column(table) {
                Some(_) => format!(
                    "CASE WHEN {is_unprocessed} THEN 'w' WHEN {predates_relay} THEN 'e' END"
                ),
                None => format!(
                    "CASE WHEN {predates_relay} THEN 'e' WHEN {is_unprocessed} THEN 'w' END"
                ),
            };
            let case = format!("WHEN {is_event} THEN {status_sql}");
            (is_event, case)
        };
        let (events, cases): (Vec<_>, Vec<_>) = self.views.iter().map(sql_for_shard).unzip();
        (Condition::any(events).to_string(), format!("CASE {} END", cases.join(" ")))
    }

    /// Returns the names of the tables that are under a column hold.
    pub(super) fn held_table_names(&self) -> Vec<String> {
        let Some(view) = self.views.first() else { return Vec::new() };
        let held = view.catalog.tables.values().filter(|table| table.shape.bindings.hold.is_some());
        held.map(|table| table.name.to_string()).collect()
    }
}

impl ComparedTable {
    /// Prepares the query of every outbox table, for the rows that were created from `since` and
    /// before `until`.
    pub(super) async fn all(
        session: &SqlSession,
        config: &Config<PostgresConfig>,
        router: &Router,
        relay_state: &RelayStateSnapshot,
        (since, until): (Option<Timestamp>, Option<Timestamp>),
        topic: Option<&str>,
    ) -> Result<Vec<Self>, Failure> {
        let mut tables = Vec::new();
        // All shards read the same tables, so the first shard's descriptions serve for all of them.
        let Some(view) = relay_state.views.first() else { return Ok(tables) };
        let receipts = receipt_sources(session, config).await?;
        let known = KnownTables::new(&view.state);
        let source_index = receipts.as_deref().map(|sources| SourceIndex::new(sources, &known));
        for table in tables_for_topic(&view.catalog, config, topic)? {
            let (is_event_sql, status_sql) = relay_state.event_and_status_sql(&table);
            let has_id_index = match id_column(&table) {
                Some((id, _)) => table.has_index(session, &id).await?,
                None => false,
            };
            let sources = source_index.as_ref().map(|index| index.of_table(&table));
            let before_setup_sql =
                setup::before_setup_sql(session, view, &table, sources.as_deref()).await?;
            let receipt_sources = sources.unwrap_or_default();
            let compared = Self::new(
                table,
                &is_event_sql,
                router,
                &status_sql,
                &before_setup_sql,
                has_id_index,
                [since, until],
            );
            tables.push(Self { receipt_sources, ..compared });
        }
        Ok(tables)
    }

    /// Builds the table's query. `status_sql` yields a row's `status`, and `before_setup_sql` its
    /// `evidence`. The caller fills in `receipt_sources`.
    fn new(
        table: Arc<Table>,
        is_event_sql: &str,
        router: &Router,
        status_sql: &str,
        before_setup_sql: &str,
        has_id_index: bool,
        [since, until]: [Option<Timestamp>; 2],
    ) -> Self {
        let shape = &table.shape;
        let order = &table.order_column;
        let quoted_column = |index: usize| {
            escape_identifier(shape.columns.get(index).map_or("", |column| &column.name))
        };

        // Read the columns that determine an event's topic, key, partition and ID, and the column
        // with its creation time. Also read the `receipt_time` column, whose value tells
        // apart the receipts of rows that have the same ID.
        let routing_columns = router.location_columns(shape);
        let is_needed = |index: &usize| {
            let column = shape.columns.get(*index);
            shape.created_at == Some(*index)
                || shape.receipt_time == Some(*index)
                || column.is_some_and(|column| routing_columns.contains(&column.name))
        };
        let columns: Vec<usize> = (0..shape.columns.len()).filter(is_needed).collect();

        let order_sql =
            order.as_deref().map(|order| format!("{}::bigint", escape_identifier(order)));
        let null_payload_sql = match shape.role(Role::Payload) {
            RoleSource::Column(payload) => format!("{} IS NULL", quoted_column(*payload)),
            _ => "false".to_owned(),
        };
        let computed: [String; COMPUTED_VALUES] = [
            status_sql.to_owned(),
            order_sql.unwrap_or("NULL".to_owned()),
            null_payload_sql,
            before_setup_sql.to_owned(),
        ];
        let values = computed.into_iter().chain(columns.iter().map(|it| quoted_column(*it)));
        let values = values.map(Expression::from_sql).collect();

        let time_column = shape.created_at.map(quoted_column);
        let bound = |moment: Option<Timestamp>, comparison: &str| {
            let time_column = time_column.as_ref()?;
            let moment = moment?;
            Some(Condition::from_sql(format!(
                "{time_column} {comparison} {}",
                literal(&moment.to_string())
            )))
        };
        let bounds = [bound(since, ">="), bound(until, "<")];

        Self {
            has_insert_order: order.is_some() || time_column.is_some(),
            has_creation_time: time_column.is_some(),
            max_lead_micros: table.creation_time().map_or(0, |column| column.max_lead_micros),
            columns,
            select_list: values,
            condition: Condition::from_sql(is_event_sql)
                .and(&Condition::all(bounds.into_iter().flatten())),
            has_id_index,
            receipt_sources: Vec::new(),
            table,
        }
    }

    pub(super) fn name(&self) -> String {
        self.table.name.to_string()
    }

    /// Passes the rows that existed when the scan began to `on_row`, in any order, until that
    /// returns `false`. `on_progress` receives the fraction of the table that has been read.
    pub(super) async fn scan_rows(
        &self,
        session: &SqlSession,
        relay_state: &RelayStateSnapshot,
        on_progress: &mut dyn FnMut(f64),
        mut on_row: impl FnMut(ComparedRow) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let files = TableFile::all(session, &self.table, self.table.oid).await?;
        let mut scan = BlockScan::new(&self.table, files, self.condition.clone(), SCAN_LIMITS);
        let mut wants_more = true;
        while wants_more && !scan.is_done() {
            let on_result_row = |row: &SimpleQueryRow| {
                if wants_more {
                    wants_more = on_row(self.decode_row(row, relay_state))?;
                }
                Ok(())
            };
            scan.read(session, &self.select_list, on_result_row).await?;
            scan.advance(session).await?;
            on_progress(scan.fraction_done());
        }
        Ok(())
    }

    fn decode_row(&self, row: &SimpleQueryRow, relay_state: &RelayStateSnapshot) -> ComparedRow {
        let shape = &self.table.shape;
        let mut values = vec![Value::Null; shape.columns.len()];
        for (position, column) in self.columns.iter().enumerate() {
            if let (Some(text), Some(value)) =
                (row.get(position + COMPUTED_VALUES), values.get_mut(*column))
            {
                *value = Value::Text(text.as_bytes());
            }
        }
        let event = OutboxEvent { shape: Arc::clone(shape), tuple: Tuple::from_values(values) };
        let created_micros = event.created_at_micros();

        // An entry in `pgoutbox.parked` overrides the status from `event_and_status_sql`.
        let parked_status = if relay_state.parked_statuses.is_empty() {
            None
        } else {
            let id = String::from_utf8_lossy(event.text(Role::Id).unwrap_or_default()).into_owned();
            relay_state
                .parked_statuses
                .get(&(shape.schema.clone(), shape.table.clone(), id))
                .copied()
        };
        let status = match (parked_status, row.get(STATUS_INDEX)) {
            (Some(status), _) => status,
            (_, Some("w")) => RowStatus::Unprocessed,
            (_, Some(_)) => RowStatus::Preexisting,
            (_, None) => RowStatus::Processed,
        };

        let insert_order =
            row.get(INSERT_ORDER_INDEX).and_then(|text| text.parse().ok()).or(created_micros);
        ComparedRow {
            status,
            insert_order: insert_order.unwrap_or_default(),
            created_micros,
            has_null_payload: row.get(NULL_PAYLOAD_INDEX) == Some("t"),
            evidence: setup::parse_evidence(row.get(BEFORE_SETUP_INDEX)),
            event,
        }
    }

    /// Returns the rows with these IDs, whenever they were created. Returns none if the ID column
    /// has no index, because that would take a scan of the whole table.
    pub(super) async fn rows_with_ids(
        &self,
        session: &SqlSession,
        relay_state: &RelayStateSnapshot,
        ids: &HashSet<String>,
    ) -> Result<Vec<ComparedRow>, Failure> {
        if !self.has_id_index {
            return Ok(Vec::new());
        }
        let Some((id, type_oid)) = id_column(&self.table) else {
            return Ok(Vec::new());
        };
        let ids: Vec<_> =
            ids.iter().filter(|id| is_valid_for_type(type_oid, id)).map(|id| literal(id)).collect();
        if ids.is_empty() {
            return Ok(Vec::new());
        }

        let name = &self.table.name;
        let values = Expression::list(&self.select_list);
        let ids = ids.join(", ");
        let id = escape_identifier(&id);
        let sql = format!("SELECT {values} FROM {} WHERE {id} IN ({ids})", name.sql());
        let found = session
            .query_text_rows(&format!("looking up event IDs in `{name}`"), Limits::LOOKUP, &sql)
            .await?;
        Ok(found.iter().map(|row| self.decode_row(row, relay_state)).collect())
    }
}

/// Returns the tables for which the relay has receipts. Returns `None` if the database has no
/// receipts, or the current database role cannot read them.
async fn receipt_sources(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
) -> Result<Option<Vec<ReceiptSource>>, Failure> {
    // Receipts are stored under `set_name`, which is the slot's name without any shard suffix. A
    // configuration without a slot therefore has none.
    let Some(relay_or_set_name) = &config.source.sharding.set_name else { return Ok(None) };
    // `None` checks the privileges of the SQL session's own database role.
    if !ReceiptAccess::read(session, None).await?.may_read() {
        return Ok(None);
    }
    ReceiptSource::all(session, relay_or_set_name).await.map(Some)
}

/// Returns the name and the type OID of the column that holds the event ID, if a column does.
pub(super) fn id_column(table: &Table) -> Option<(String, u32)> {
    match table.shape.role(Role::Id) {
        RoleSource::Column(index) => {
            table.shape.columns.get(*index).map(|column| (column.name.clone(), column.type_oid))
        }
        RoleSource::Literal(_) | RoleSource::Null | RoleSource::Missing => None,
    }
}

/// Returns whether `text`, which comes from a record, is sure to be valid input for this type.
/// Invalid input would make the server reject the whole query.
pub(super) fn is_valid_for_type(type_oid: u32, text: &str) -> bool {
    // A UUID has the form xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx.
    let is_uuid = || {
        let is_valid_byte = |(index, byte): (usize, u8)| match index {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        };
        text.len() == 36 && text.bytes().enumerate().all(is_valid_byte)
    };
    match type_oid {
        types::UUID => is_uuid(),
        types::INT8 => text.parse::<i64>().is_ok(),
        types::INT4 => text.parse::<i32>().is_ok(),
        types::TEXT | types::VARCHAR | types::BPCHAR => !text.contains('\0'),
        _ => false,
    }
}
