//! Decides in which order polling, backfills and resends read a table's rows.
//!
//! The *sort column* is the order column if that follows the inserts. Otherwise it is the
//! [`OrderTime`], which is exact only for transactions that did not overlap. A table without a
//! creation time keeps its order column, whatever its sequence does.
//!
//! A row's *sort key* is its value in the sort column, as an integer. Cursors and the ranges of
//! backfills hold nothing else, because an update, even one that is rolled back, changes the system
//! columns that break ties.

use pgoutbox_outbox::{OutboxEvent, Role, RoleSource, Value, time_micros};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use postgres_protocol::escape::escape_identifier;

use super::column::NUMERIC_CATEGORY;
use super::{OrderTime, Table, TimeType};

/// The longest table name that goes into the name of its new sequence. PostgreSQL cuts a name after
/// 63 bytes, so the sequence of any other table is named after its OID.
const MAX_SEQUENCE_PREFIX_BYTES: usize = 48;

impl Table {
    /// Whether the table has an order column whose sequence follows the inserts.
    pub fn has_exact_order(&self) -> bool {
        self.order_column.is_some() && self.unordered_sequence.is_none()
    }

    pub fn has_sort_column(&self) -> bool {
        self.order_column.is_some() || self.order_time().is_some()
    }

    /// Returns the sort column if that is a creation time.
    pub fn sorting_time(&self) -> Option<OrderTime<'_>> {
        if self.has_exact_order() { None } else { self.order_time() }
    }

    /// Returns the name of the sort column.
    pub fn sort_column(&self) -> Option<String> {
        match self.sorting_time() {
            Some(time) => Some(time.name().to_owned()),
            None => self.order_column.clone(),
        }
    }

    /// Returns the `attnum` of the sort column.
    pub fn sort_attnum(&self) -> Option<i16> {
        self.sorting_time().map(|time| time.attnum()).or_else(|| self.order_attnum())
    }

    /// Returns the type of the sort column if that is a creation time.
    pub fn sorting_time_type(&self) -> Option<TimeType> {
        self.sorting_time().map(|time| time.time_type())
    }

    /// Returns an SQL expression for a row's sort key. It is NULL only where an order column is.
    pub fn sort_key_sql(&self) -> Option<String> {
        self.sorting_time().map(|time| time.key_sql()).or_else(|| self.order_sql())
    }

    /// Returns the sort key of the row from which `event` was built, or `None` if it is unknown.
    pub fn sort_key_of(&self, event: &OutboxEvent) -> Option<i64> {
        let column = event.shape.column_index(&self.sort_column()?)?;
        match event.tuple.value(column)? {
            Value::Text(text) => {
                time_micros(text).or_else(|| str::from_utf8(text).ok()?.parse().ok())
            }
            Value::Null if self.sorting_time().is_some() => Some(OrderTime::NULL_KEY),
            Value::Null | Value::Unchanged | Value::Omitted(_) => None,
        }
    }

    /// Returns the `ORDER BY` list for rows with the same creation time. It sorts them by their
    /// transaction, and then by a numeric ID, or else by the number of the inserting statement
    /// (`cmin`) and the physical location (`ctid`).
    pub fn tiebreaker_sql(&self) -> String {
        let within_transaction = match self.has_numeric_id() {
            true => escape_identifier(&self.id_column),
            false => "cmin::text::bigint, ctid".to_owned(),
        };
        match self.order_time() {
            Some(time) => format!("{}, {within_transaction}", self.transaction_order_sql(time)),
            None => within_transaction,
        }
    }

    /// Returns the `ORDER BY` list that puts the rows of an older transaction first.
    ///
    /// A row that is inserted under a savepoint has the subtransaction's ID as its `xmin`, which
    /// exceeds that of the transaction's later rows. So `xmin` is used only if the table has no
    /// `xid` for the row, and the time does not already identify the transaction.
    fn transaction_order_sql(&self, time: OrderTime<'_>) -> String {
        let by_xmin = |condition: String| {
            format!("CASE WHEN {condition} THEN -(age(xmin)::bigint) ELSE 0 END")
        };
        let may_span = time.may_span_transactions_sql();
        match self.xid_column.as_deref().map(escape_identifier) {
            Some(xid) => {
                let without_xid = by_xmin(format!("{xid} IS NULL AND {may_span}"));
                format!("coalesce({xid}, '0'), {without_xid}")
            }
            None => by_xmin(may_span),
        }
    }

    /// Returns the fix that adds an order column.
    ///
    /// A `bigserial` or an identity column would rewrite the table under an exclusive lock, and
    /// number the existing rows in their physical order. This column gets its default in a second
    /// step instead, so those rows keep NULL, and are still sorted by their creation time. Every
    /// role may use the sequence, because the inserts of a writer without that privilege would
    /// fail.
    pub fn add_order_column_fix(&self) -> String {
        let column = if self.has_column("seq") { "outbox_seq" } else { "seq" };
        let prefix = match self.name.table.len() {
            ..=MAX_SEQUENCE_PREFIX_BYTES => self.name.table.clone(),
            _ => format!("outbox_{}", self.oid),
        };
        let sequence =
            TableName { schema: self.name.schema.clone(), table: format!("{prefix}_{column}_seq") };

        let sequence = sequence.sql();
        let name = self.name.sql();
        let column = escape_identifier(column);
        let statements = [
            "BEGIN".to_owned(),
            "SET LOCAL lock_timeout = '500ms'".to_owned(),
            format!("CREATE SEQUENCE {sequence}"),
            format!("GRANT USAGE ON SEQUENCE {sequence} TO PUBLIC"),
            format!("ALTER SEQUENCE {sequence} OWNER TO {}", self.owner),
            format!(
                "ALTER TABLE {name} ADD COLUMN {column} bigint, ALTER COLUMN {column} SET DEFAULT nextval({})",
                literal(&sequence)
            ),
            format!("ALTER SEQUENCE {sequence} OWNED BY {name}.{column}"),
            "COMMIT".to_owned(),
        ];
        format!(
            "add a serial column, which does not rewrite the table: `{}`",
            statements.join("; ")
        )
    }

    fn has_numeric_id(&self) -> bool {
        let RoleSource::Column(index) = self.shape.role(Role::Id) else { return false };
        self.columns.get(*index).is_some_and(|column| column.category == NUMERIC_CATEGORY)
    }
}
