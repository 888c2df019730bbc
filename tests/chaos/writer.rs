//! Plays the application in a chaos test: writes events to PostgreSQL, and records them in the
//! ledger.
//!
//! An event's [`Kind`] says what is special about it, such as a NULL key, or a row that is deleted
//! in the transaction that inserts it.

use std::collections::BTreeMap;

use rand::RngExt;
use serde_json::json;

use crate::Result;
use crate::actions::scheduling::SCHEDULE_TABLE;
use crate::brokers::Broker;
use crate::ledger::{Event, Kind, Obligation, Outcome, Source};
use crate::postgres::LOCK_TIMEOUT;
use crate::table::{EventColumn, IdKind, Layout, PADDING_COLUMNS};
use crate::walk::Walk;

/// How many ordering keys of a source receive new events at any time.
pub const KEYS_PER_SOURCE: usize = 4;
/// Events alternate between old and recent Kafka timestamps, in runs of this length.
/// [`record_time_sql`] explains why.
const EVENTS_PER_TIMESTAMP_PHASE: usize = 20;
/// The size of each unused value in a row of the kind [`Kind::Padded`]. A relay would reject the
/// event as too large if one of them exceeded 8 KiB.
const PADDING_BYTES: usize = 8000;

/// Statements that have yet to commit, and the events that they write.
#[derive(Default)]
pub struct Batch {
    pub sql: String,
    /// The indexes of the events in the ledger.
    pub events: Vec<usize>,
}

impl Walk<'_> {
    /// Returns every outbox table, and then `None` if the scenario also uses logical messages.
    pub fn sources(&self) -> Vec<Source> {
        let mut sources: Vec<Source> = (0..self.tables.len()).map(Some).collect();
        if self.scenario.messages {
            sources.push(None);
        }
        sources
    }

    /// Adds an event to the batch and the ledger, unless its table is unavailable or an open
    /// transaction holds its key.
    pub fn append(&mut self, batch: &mut Batch, source: Source, kind: Kind) {
        // The key `t0k3` is key 3 of table 0, and `mk3` is key 3 of the logical messages.
        let prefix = source.map_or("m".to_owned(), |table| format!("t{table}"));
        // The walk moves on to new keys over time, so the first `retired_keys` numbers get no more
        // events. A scheduled event has a key of its own.
        let key_number = self.retired_keys + self.rng.random_range(0..KEYS_PER_SOURCE);
        let key = format!("{prefix}k{key_number}");
        let key =
            if kind == Kind::Scheduled { format!("{prefix}s{}", self.events.len()) } else { key };
        if self.is_key_in_open_transaction(&key)
            || source.is_some_and(|table| self.is_table_unavailable(table))
        {
            return;
        }

        let table = source.map(|table| &self.tables[table]);
        let has_composite_ids = table.is_some_and(|table| table.shape.ids == IdKind::Composite);
        let id = if has_composite_ids {
            // The primary key is `(aggregate_id, id)`, so each aggregate counts its IDs from 0.
            self.events.iter().filter(|event| event.key == key).count().to_string()
        } else if let Some(table) = table.filter(|table| table.shape.ids == IdKind::Serial) {
            // Serial IDs start at 1 when the table is created or truncated.
            let earlier = self.events[table.events_before_creation_or_truncation..]
                .iter()
                .filter(|it| it.source == source);
            (earlier.count() + 1).to_string()
        } else {
            uuid::Uuid::from_u128(self.rng.random()).to_string()
        };
        let kind = match kind {
            _ if table.is_none() => Kind::Message,
            // A column of the primary key cannot be NULL.
            Kind::NullKey if has_composite_ids => Kind::Plain,
            kind => kind,
        };

        let event = Event {
            number: self.events.len(),
            id,
            source,
            key,
            kind,
            // The checks of order need to know whether the table has the serial column `seq`, and
            // whether its sequence has a `CACHE`.
            has_sequence: table.is_some_and(|table| table.shape.seq),
            has_cached_sequence: table.is_some_and(|table| table.has_cached_sequence),
            is_row_deleted: kind == Kind::Deleted,
            is_ordered_by_time: self.options.has_uuid_tables,
            has_omitted_member: self.scenario.omits_member,
            outcome: Outcome::Uncommitted,
            // `due` is set once an action gives a scheduled event its delivery time, and
            // `obligations` is filled by `record_commit`.
            due: None,
            history: vec![format!("written {}", self.step_and_time())],
            obligations: BTreeMap::new(),
        };
        batch.sql += &self.insert_sql(&event);
        batch.events.push(event.number);
        self.events.push(event);
    }

    /// Returns the statements that write the event.
    fn insert_sql(&mut self, event: &Event) -> String {
        let id = &event.id;
        let event_type = event.event_type();
        let payload = event.payload();
        let key = event.aggregate_id();
        let Some(table) = event.source.map(|table| &self.tables[table]) else {
            let content = json!({"id": id, "aggregate_type": "order", "aggregate_id": key,
                "event_type": event_type, "payload": payload});
            return format!("SELECT pg_logical_emit_message(true, 'outbox', '{content}');");
        };
        let [key_column, payload_column, trace_column] =
            EventColumn::ALL.map(|column| table.column_name(column));
        let columns =
            format!("id, {key_column}, event_type, {payload_column}, {trace_column}, part");
        let trace = event.traceparent();

        // The event is scheduled for after the end of the walk, until an action gives it an earlier
        // time.
        if event.kind == Kind::Scheduled {
            return format!(
                "INSERT INTO {SCHEDULE_TABLE} ({columns}, deliver_at) VALUES ('{id}', '{key}', '{event_type}', '{payload}', '{trace}', 0, now() + '1 day');"
            );
        }

        // The column `part` selects a partition. With inheritance, the insert must name the child,
        // and 0 is the parent.
        let part = self.rng.random_range(0..=table.children);
        let is_child = part > 0 && table.shape.layout == Layout::Inherited;
        let name = if is_child { table.child_name(part) } else { table.name.clone() };
        let record_time = record_time_sql(event);
        let padded_columns = if event.kind == Kind::Padded { PADDING_COLUMNS } else { 0 };
        let padding_columns: String =
            (0..padded_columns).map(|n| format!(", padding_{n}")).collect();
        let padding = format!(", repeat('x', {PADDING_BYTES})").repeat(padded_columns);
        // An empty key or payload stands for NULL.
        let mut sql = format!(
            "INSERT INTO {name} ({columns}, record_time{padding_columns}) \
             VALUES ('{id}', nullif('{key}', ''), '{event_type}', nullif('{payload}', ''), '{trace}', {part}, \
             {record_time}{padding});"
        );
        if event.kind == Kind::Deleted {
            // The event type includes the event's number, so it selects only this row.
            sql += &format!("DELETE FROM {name} WHERE event_type = '{event_type}';");
        }
        sql
    }

    /// Builds a batch of up to four events from random sources.
    pub fn random_batch(&mut self) -> Batch {
        let mut batch = Batch::default();
        let sources = self.sources();
        for _ in 0..self.rng.random_range(1..=4) {
            let source = self.pick(&sources).flatten();
            let unusual = [Kind::NullPayload, Kind::NullKey, Kind::Deleted];
            // Each unusual kind has a chance of 1 in 16.
            let mut kind =
                unusual.get(self.rng.random_range(0..16)).copied().unwrap_or(Kind::Plain);
            // SQS accepts no empty message, so such an event would stay parked under every
            // configuration.
            if kind == Kind::NullPayload && self.scenario.sinks.contains(&Broker::Sqs) {
                kind = Kind::Plain;
            }
            self.append(&mut batch, source, kind);
        }
        batch
    }

    /// Runs `sql` on the application's connection, and returns whether it succeeded. The only
    /// tolerated failure is a lock timeout while a relay is frozen or cut off from PostgreSQL.
    /// Any other is returned as an error.
    ///
    /// Such an error blames the relay, because the test's other SQL sessions cannot make `sql`
    /// fail. They hold no lock that it needs. They also cause no serialization failure, because
    /// they always use READ COMMITTED.
    pub fn run_as_application(&mut self, sql: &str) -> Result<bool> {
        let Err(error) = self.application.execute(sql) else { return Ok(true) };
        self.application.execute("ROLLBACK")?;
        if self.is_relay_frozen_for_postgres() && error.to_string().contains(LOCK_TIMEOUT) {
            return Ok(false);
        }
        Err(format!("disturbed: a writer failed: {error}").into())
    }

    /// Runs a batch as one transaction, and returns whether it committed.
    pub fn commit(&mut self, batch: &Batch) -> Result<bool> {
        let committed = !batch.events.is_empty() && self.run_as_application(&batch.sql)?;
        if committed {
            self.record_commit(&batch.events);
        }
        Ok(committed)
    }

    /// Commits a random batch.
    pub fn write(&mut self) -> Result {
        let batch = self.random_batch();
        self.commit(&batch).map(drop)
    }

    /// Writes up to `count` events in one transaction, and returns whether it committed.
    pub fn write_to(&mut self, source: Source, kind: Kind, count: usize) -> Result<bool> {
        let mut batch = Batch::default();
        for _ in 0..count {
            self.append(&mut batch, source, kind);
        }
        self.commit(&batch)
    }

    /// Records that the events with these ledger indexes are committed, so every live relay has the
    /// duty to deliver them.
    pub fn record_commit(&mut self, events: &[usize]) {
        let now = self.step_and_time();
        let relays = self.live_relays();
        for &number in events {
            let event = &mut self.events[number];
            event.outcome = Outcome::Committed;
            event.history.push(format!("committed {now}"));
            for &relay in &relays {
                event.obligations.insert(relay, Obligation::default());
                // A relay with an exposure guarantees less: a row that is deleted at once can be
                // lost, for example. Exempt the event from the affected checks.
                if let Some(exposure) = self.relays[relay].exposure(event.source) {
                    event.grant_exemptions(relay, exposure);
                }
            }
        }
    }
}

/// Returns the SQL for `record_time`, which some routes use as the timestamp of a Kafka record.
/// NULL stands for the commit time.
///
/// The test's broker forgets an idempotent producer whose last record has a timestamp more than two
/// hours ago. The old timestamps provoke that, to test that the relay loses no records when it
/// happens.
fn record_time_sql(event: &Event) -> &'static str {
    let phase = event.number / EVENTS_PER_TIMESTAMP_PHASE;
    if phase.is_multiple_of(2) { "now() - interval '3 hours'" } else { "NULL" }
}
