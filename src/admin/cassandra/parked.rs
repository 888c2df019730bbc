//! `pgoutbox parked`: reads one shard's parked events.

use crate::cassandra::preflight::Connected;
use crate::cassandra::store::parked::{ParkedIndex, Record};
use crate::cassandra::store::table::StatePartition;
use crate::config::CassandraConfig;
use crate::outbox::{OutboxEvent, Place, Value, pairs, types};
use crate::primitives::failure::{Class, Failure};
use crate::relay::parked::{Fate, ParkedFilter};
use crate::report::parked::{ParkedColumn, ParkedLine, ParkedRow};

pub struct ParkedEvents(ParkedIndex);

impl ParkedEvents {
    pub async fn read(cassandra: &CassandraConfig) -> Result<Self, Failure> {
        let connected = Connected::open(cassandra).await?;
        Self::of(&connected.relay(), cassandra).await
    }

    pub(super) async fn of(
        relay: &StatePartition,
        cassandra: &CassandraConfig,
    ) -> Result<Self, Failure> {
        ParkedIndex::read(relay, &cassandra.events).await.map(Self)
    }

    pub fn find(
        &self,
        filter: &ParkedFilter,
        fates: &[Fate],
        after: Option<Place>,
        limit: usize,
    ) -> Vec<ParkedLine> {
        let found = self
            .0
            .selected(filter)
            .filter(|(place, it)| Some(*place) > after && fates.contains(&it.fate));
        found.take(limit).map(|found| self.line(found)).collect()
    }

    pub async fn show(&self, filter: &ParkedFilter) -> Result<Vec<ParkedRow>, Failure> {
        let lines: Vec<_> = self.0.selected(filter).map(|found| self.line(found)).collect();
        let events = self.0.load(&lines.iter().map(ParkedLine::place).collect::<Vec<_>>()).await?;
        Ok(lines
            .into_iter()
            .zip(events)
            .map(|(line, it)| ParkedRow { line, columns: columns(&it.event) })
            .collect())
    }

    fn line(&self, (place, record): (Place, &Record)) -> ParkedLine {
        let (schema, table) = self.0.table();
        let refusal = record.refusal();
        let skip = record.skip.as_ref();
        let refusal = refusal.as_ref();
        ParkedLine {
            id: record.id.clone(),
            fate: record.fate,
            sink: record.sink.clone(),
            destination: record.destination.clone(),
            key: record.key_text(),
            event_type: None,
            schema,
            table,
            commit_lsn: place.commit_lsn,
            ordinal: place.ordinal,
            committed_at: record.written_at,
            code: refusal.and_then(|it| it.failure.peer_code()).map(str::to_owned),
            reason: record.reason().map(str::to_owned),
            fix: refusal.and_then(|it| it.failure.known_fix()).map(str::to_owned),
            attempts: refusal.map_or(0, |it| it.attempts),
            first_tried_at: refusal.map(|it| it.first_at),
            last_tried_at: refusal.map(|it| it.last_at),
            parked_at: record.parked_at,
            skipped_at: skip.map(|it| it.at),
            skipped_by: skip.map(|it| it.by.clone()),
            skip_reason: skip.map(|it| it.reason.clone()),
            bytes: record.bytes,
            is_poison: refusal.is_some_and(|it| it.failure.class() == Class::Poison),
        }
    }
}

/// Values that are not UTF-8 are shown as CQL blob literals.
fn columns(event: &OutboxEvent) -> Vec<ParkedColumn> {
    let hex = |bytes: &[u8]| {
        bytes.iter().fold("0x".to_owned(), |text, byte| text + &format!("{byte:02x}"))
    };
    let own = event
        .shape
        .columns
        .iter()
        .zip(event.tuple.values())
        .filter(|(it, _)| !it.name.starts_with('@'));
    own.map(|(column, value)| {
        let value = match value {
            Value::Text(bytes) if column.type_oid == types::PAIRS => Some(pairs::to_json(bytes)),
            Value::Text(bytes) => {
                Some(std::str::from_utf8(bytes).map_or_else(|_| hex(bytes), str::to_owned))
            }
            _ => None,
        };
        ParkedColumn { name: column.name.clone(), value, omitted_bytes: None }
    })
    .collect()
}
