//! Finds out which outbox rows have an event in `pgoutbox.parked`, and in which state, so that a
//! resend and its plan leave out the skipped and dead events. Backfills and polls recognize the
//! rows of erased events in the same way, because those lack the values for a digest.
//!
//! An ID alone does not identify a row. It may be unique only within its aggregate, and a truncated
//! table can use it again. The aggregate ID and the creation time must therefore agree too, unless
//! the row or the stored event lacks them. For an erased event, a missing time does not count as
//! agreement, because that would silently lose a new row. [`Erasure`] then decides.

use std::collections::HashMap;

use pgoutbox_outbox::{
    INCOMPLETE_ROW_CODE, MISSING_COLUMN_CODE, OutboxEvent, Place, Role, RoleSource, Transaction,
    time_micros, types,
};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{literal, text_array};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::parked::ParkedState;
use tokio_postgres::SimpleQueryRow;

use super::erasure::{ROW_DELETED, may_have_aggregate};
use super::outbox_row::{escaped_forms_sql, stored_ids_sql};
use super::stored::IS_ERASED;
use super::text::{TextEncoding, unescape};

const IS_SET_ASIDE: &str = "fate IN ('skipped', 'dead')";

/// Some of the events that one relay has stored for one table, by their IDs.
#[derive(Clone, Debug, Default)]
pub struct RowStates(HashMap<Vec<u8>, Vec<StoredRow>>);

#[derive(Clone, Debug)]
struct StoredRow {
    aggregate: StoredAggregate,
    created: Option<Timestamp>,
    state: ParkedState,
    /// This is `None` unless the event is erased.
    erasure: Option<Erasure>,
}

/// What identifies the row of an erased event if their creation times cannot be compared.
#[derive(Clone, Debug)]
struct Erasure {
    place: Place,
    erased_at: Timestamp,
    /// The ID of the transaction that wrote the row. An update, a rewrite or a restore can give
    /// the row another, so a difference proves nothing.
    xid: u32,
    /// The creation time, under whatever column name it is stored. The table's present time column
    /// may be another one, so a difference proves nothing here either.
    former_time: Option<Timestamp>,
    /// Whether the row is known to have left its table.
    is_row_deleted: bool,
}

/// Where a row comes from.
#[derive(Clone, Copy)]
enum RowOrigin {
    /// A read of its table, with the ID of the transaction that wrote it, if that was read.
    Table { xid: Option<u32> },
    /// The slot, with the time at which its insert was committed.
    Stream { committed_at: Timestamp },
}

/// Whether a row is that of a stored event.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RowMatch {
    Same,
    Different,
    Ambiguous,
}

impl StoredRow {
    /// Compares this event with a row that has its ID.
    fn compare(&self, row: &OutboxEvent, origin: RowOrigin) -> RowMatch {
        if !self.aggregate.may_be(row.text(Role::AggregateId)) {
            return RowMatch::Different;
        }
        match (self.created.zip(row.receipt_time()), &self.erasure) {
            (Some((old, new)), _) if may_round_to(old, new) => RowMatch::Same,
            (Some(_), _) => RowMatch::Different,
            (None, Some(erasure)) => erasure.compare(row, origin),
            (None, None) => RowMatch::Same,
        }
    }
}

impl Erasure {
    /// Parses the columns of [`erasure_columns_sql`], which start at the index `first`.
    fn parse(row: &SimpleQueryRow, first: usize) -> Option<Self> {
        let former_time = row.get(first + 3).and_then(|text| time_micros(text.as_bytes()));
        Some(Self {
            place: row.get(first)?.parse().ok()?,
            erased_at: Timestamp::from_micros(row.get(first + 1)?.parse().ok()?),
            xid: row.get(first + 2)?.parse().ok()?,
            former_time: former_time.map(Timestamp::from_micros),
            is_row_deleted: row.get(first + 4) == Some(ROW_DELETED),
        })
    }

    fn compare(&self, row: &OutboxEvent, origin: RowOrigin) -> RowMatch {
        let times = self.former_time.zip(row.receipt_time());
        if times.is_some_and(|(old, new)| may_round_to(old, new)) {
            return RowMatch::Same;
        }
        match origin {
            // The slot has the insert even of a deleted row.
            RowOrigin::Stream { committed_at } if committed_at <= self.erased_at => RowMatch::Same,
            RowOrigin::Stream { .. } => RowMatch::Different,
            RowOrigin::Table { xid } if xid == Some(self.xid) => RowMatch::Same,
            RowOrigin::Table { .. } if self.is_row_deleted => RowMatch::Different,
            RowOrigin::Table { .. } => RowMatch::Ambiguous,
        }
    }
}

/// What a stored event has of its aggregate ID.
#[derive(Clone, Debug)]
enum StoredAggregate {
    /// The aggregate ID, or `None` if the event has none.
    Id(Option<Vec<u8>>),
    /// The event is [erased](super::erasure), and its mark has a hash of both IDs.
    Erased { mark: String, event_id: Vec<u8> },
}

impl StoredAggregate {
    fn may_be(&self, aggregate_id: Option<&[u8]>) -> bool {
        match self {
            Self::Id(stored) => may_be_equal(stored.as_deref(), aggregate_id),
            Self::Erased { mark, event_id } => may_have_aggregate(mark, event_id, aggregate_id),
        }
    }
}

impl RowStates {
    /// Reads the stored events, in any state, that have the ID of one of `events`.
    #[boxed]
    pub async fn of_events(
        session: &SqlSession,
        slot: &str,
        table: &Table,
        events: &[&OutboxEvent],
    ) -> Result<Self, Failure> {
        // Non-ASCII characters are escaped in some database encodings but not in others. The
        // encoding is not known here, so the query looks for both forms of each ID.
        let mut ids = Vec::new();
        for id in events.iter().filter_map(|event| event.text(Role::Id)) {
            ids.push(TextEncoding::Unicode.escape(id));
            ids.push(TextEncoding::Ascii.escape(id));
        }
        ids.dedup();
        let has_id = format!("id = ANY ({})", text_array(ids));
        Self::read(session, slot, table, &has_id).await
    }

    /// Reads all skipped and dead events of the table.
    #[boxed]
    pub async fn of_set_aside_events(
        session: &SqlSession,
        slot: &str,
        table: &Table,
    ) -> Result<Self, Failure> {
        Self::read(session, slot, table, IS_SET_ASIDE).await
    }

    /// Reads all erased events of the table.
    pub async fn of_erased_events(
        session: &SqlSession,
        slot: &str,
        table: &Table,
    ) -> Result<Self, Failure> {
        Self::read(session, slot, table, IS_ERASED).await
    }

    async fn read(
        session: &SqlSession,
        slot: &str,
        table: &Table,
        condition: &str,
    ) -> Result<Self, Failure> {
        let time_column = table.shape.receipt_time.and_then(|index| table.shape.columns.get(index));
        let created = time_column.map_or("NULL".to_owned(), |it| stored_value_sql(&it.name));
        let id_value = stored_value_sql(&table.id_column);
        let sql = format!(
            "SELECT id, aggregate_id, {created}, fate, CASE WHEN {IS_ERASED} THEN class END, {id_value}, is_escaped, {}
             FROM pgoutbox.parked WHERE {} AND {condition} AND NOT {}",
            erasure_columns_sql(),
            belongs_to_table_sql(slot, table),
            is_superseded_sql(table)
        );

        let mut states = Self::default();
        let add = |row: &SimpleQueryRow| {
            let created = row.get(2).and_then(|text| time_micros(text.as_bytes()));
            let state = match row.get(3) {
                Some("skipped") => ParkedState::Skipped,
                Some("dead") => ParkedState::Dead,
                Some("halted") => ParkedState::Halted,
                _ => ParkedState::Parked,
            };
            let event_id = unescape(row.get(0).unwrap_or_default());
            // The relay formats IDs of some types differently than the outbox row has them, so the
            // stored value of the ID column is preferred.
            let row_id = match (row.get(5), row.get(6)) {
                (Some(value), Some("t")) => unescape(value),
                (Some(value), _) => value.as_bytes().to_vec(),
                (None, _) => event_id.clone(),
            };
            let aggregate = match row.get(4) {
                Some(mark) => StoredAggregate::Erased { mark: mark.to_owned(), event_id },
                None => StoredAggregate::Id(row.get(1).map(unescape)),
            };
            let created = created.map(Timestamp::from_micros);
            let erasure = row.get(4).and_then(|_mark| Erasure::parse(row, /* first */ 7));
            let stored = StoredRow { aggregate, created, state, erasure };
            states.0.entry(row_id).or_default().push(stored);
            Ok(())
        };
        session
            .for_each_text_row("reading `pgoutbox.parked`", Limits::INHERITED, &sql, add)
            .await?;
        Ok(states)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the state in which a row from the table is or may be stored, or `None` if it is not
    /// stored. If it is stored several times, a skipped or dead event prevails. `xid` is the
    /// transaction that wrote the row, if that was read.
    pub fn state_of(&self, row: &OutboxEvent, xid: Option<u32>) -> Option<ParkedState> {
        let may_be_same = |stored: &&StoredRow| {
            stored.compare(row, RowOrigin::Table { xid }) != RowMatch::Different
        };
        let states = self.with_id_of(row).iter().filter(may_be_same).map(|stored| stored.state);
        states.max_by_key(|state| state.is_set_aside())
    }

    /// Whether a row that the slot streams in `transaction` is stored.
    pub fn has_streamed(&self, row: &OutboxEvent, transaction: &Transaction) -> bool {
        let committed_at = Timestamp::from_micros(transaction.commit_time_micros);
        let origin = RowOrigin::Stream { committed_at };
        self.with_id_of(row).iter().any(|stored| stored.compare(row, origin) == RowMatch::Same)
    }

    /// Returns the place of an erased event, if nothing shows whether a row from the table is that
    /// event's or a new one. `xid` is the transaction that wrote the row.
    pub(super) fn ambiguous_erasure(&self, row: &OutboxEvent, xid: u32) -> Option<Place> {
        let mut ambiguous = None;
        for stored in self.with_id_of(row) {
            match stored.compare(row, RowOrigin::Table { xid: Some(xid) }) {
                RowMatch::Same => return None,
                RowMatch::Different => {}
                RowMatch::Ambiguous => ambiguous = stored.erasure.as_ref().map(|it| it.place),
            }
        }
        ambiguous
    }

    fn with_id_of(&self, row: &OutboxEvent) -> &[StoredRow] {
        let stored = row.text(Role::Id).and_then(|id| self.0.get(id));
        stored.map_or(&[], Vec::as_slice)
    }
}

/// Returns an SQL condition for the skipped events that were parked before `table` had a payload.
/// It is never NULL.
///
/// An operator skips such an event to make way for its completed row, which a backfill sends. The
/// skip therefore does not apply to that row.
fn is_superseded_sql(table: &Table) -> String {
    let payload = match table.shape.role(Role::Payload) {
        RoleSource::Column(index) => table.shape.columns.get(*index),
        _ => None,
    };
    let Some(payload) = payload else { return "false".to_owned() };

    // An event that has the payload under a former name is complete.
    let mut names = vec![escaped_forms_sql(&payload.name)];
    let before_renames = table.resolver.history().former_names(&payload.name);
    names.extend(before_renames.into_iter().map(escaped_forms_sql));
    names.extend(table.resolver.payload_names().map(escaped_forms_sql));
    format!(
        "((fate = 'skipped' AND NOT {IS_ERASED} AND code IN ('{INCOMPLETE_ROW_CODE}', '{MISSING_COLUMN_CODE}')
           AND NOT (column_names && ARRAY[{}]::text[])) IS TRUE)",
        names.join(", ")
    )
}

/// Returns the select list for [`Erasure::parse`]. An erased event keeps only its ID and its
/// creation time, so the time is found by its type.
fn erasure_columns_sql() -> String {
    let value_of_type =
        |oid: u32| format!("column_values[array_position(column_types, {oid}::bigint)]");
    format!(
        "concat(commit_lsn, ':', ordinal), (extract(epoch FROM skipped_at) * 1000000)::bigint, xid,
         coalesce({}, {}), code",
        value_of_type(types::TIMESTAMPTZ),
        value_of_type(types::TIMESTAMP)
    )
}

/// Returns the SQL condition for the rows of `table` that have the ID of a skipped or dead event.
///
/// The IDs become the keys of one JSON object, which the server searches in logarithmic time. With
/// `IN`, it would compare every row with every ID once they exceed `work_mem`.
pub fn has_set_aside_id_sql(slot: &str, table: &Table) -> String {
    let is_set_aside = format!("{} AND {IS_SET_ASIDE}", belongs_to_table_sql(slot, table));
    format!(
        "(SELECT jsonb_object_agg(set_aside.id, true) FROM ({}) AS set_aside (id)) ? ({})",
        stored_ids_sql(table, &is_set_aside),
        table.id_text_sql()
    )
}

/// Returns the SQL condition for the events that the relay with this `slot` has stored for `table`.
pub(super) fn belongs_to_table_sql(slot: &str, table: &Table) -> String {
    format!(
        "slot = {} AND table_schema IN ({}) AND table_name IN ({})",
        literal(slot),
        escaped_forms_sql(&table.name.schema),
        escaped_forms_sql(&table.name.table)
    )
}

/// Returns an SQL expression for a stored event's value in the column `name`, which may be escaped.
fn stored_value_sql(name: &str) -> String {
    format!(
        "(SELECT column_values[n] FROM unnest(column_names) WITH ORDINALITY AS stored (name, n)
          WHERE name IN ({}) LIMIT 1)",
        escaped_forms_sql(name)
    )
}

/// Whether the values are equal, or one of them is unknown.
fn may_be_equal<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one == other)
}

/// Whether `new` is the same time as `old`, perhaps after a migration has lowered the precision of
/// its column, as to `timestamp(3)`.
fn may_round_to(old: Timestamp, new: Timestamp) -> bool {
    let difference = old.as_micros().abs_diff(new.as_micros());
    let mut steps_in_micros = (0..=6).map(|digits| 10_i64.pow(digits));
    steps_in_micros.any(|step| new.as_micros() % step == 0 && difference <= step.unsigned_abs() / 2)
}
