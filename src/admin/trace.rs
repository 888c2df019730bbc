//! `pgoutbox trace`: what happened to an event, according to its row, the relay's memory, `pgoutbox.parked` and the receipts.
//!
//! An event moves through these in that order, so reading them in that order cannot miss it.

mod answer;
mod rows;
mod record;

use std::collections::BTreeMap;

pub use self::answer::{EventState, TracedEvent};
pub use self::record::{StoredRecord, read_record};
use self::rows::OutboxRow;
use super::connection;
use crate::config::{Config, PostgresConfig};
use crate::postgres::audit::CLOCK_SKEW;
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::store::receipts::schema::ReceiptAccess;
use crate::postgres::store::receipts::{Findings, ReceiptFilter, ReceiptSource, UnaccountedRow};
use crate::postgres::store::{View, parked};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::control::ParkedAnswer;
use crate::relay::parked::{Fate, ParkedFilter, qualified_name};
use crate::relay::receipt::{Receipt, ReceiptKey};

/// The most stored copies of one ID.
const MAX_PARKED: usize = 100;

pub enum TraceTarget {
    Id(String),
    /// The latest rows with this aggregate ID or ordering key.
    Key(String),
}

struct Tracer<'a, L> {
    session: SqlSession,
    relay: &'a str,
    /// One per shard.
    views: Vec<View>,
    /// Limits the search to one table.
    table: Option<String>,
    locate: L,
    /// `None` if the receipts cannot be read.
    audit: Option<AuditResults>,
}

struct AuditResults {
    unaccounted: Vec<UnaccountedRow>,
    expired_before: Option<Timestamp>,
}

/// One answer per table that has the event, or a single unknown one. `locate` asks the running relay, if there is one.
pub async fn trace<F>(
    config: &Config<PostgresConfig>,
    target: &TraceTarget,
    table: Option<String>,
    locate: impl Fn(ParkedFilter) -> F,
) -> Result<Vec<TracedEvent>, Failure>
where
    F: Future<Output = Option<ParkedAnswer>>,
{
    let Some(relay) = &config.source.sharding.set else {
        return Err(Failure::configuration("`trace` requires `source.postgres.slot`"));
    };
    let session = connection::to_state(config, &Settings::of(config)?, "pgoutbox trace").await?;
    let (shards, mut views) = (config.all_shards(), Vec::new());
    for shard in &shards {
        views.push(View::require(&session, &shard.source).await?);
    }
    let mut audit = None;
    if ReceiptAccess::read(&session, None).await?.may_read() {
        let findings = Findings { session: &session, relay };
        audit = Some(AuditResults {
            unaccounted: findings.list().await?,
            expired_before: findings.progress().await?.expired_before,
        });
    }
    let selected = ParkedFilter { table: table.clone(), ..ParkedFilter::default() };
    let rows = rows::find(&session, &shards, &views, target, &selected).await?;
    let tracer = Tracer { session, relay, views, table, locate, audit };
    let mut events = Vec::new();
    for row in &rows {
        events.push(tracer.of_row(row).await?);
    }
    if let TraceTarget::Id(id) = target {
        events.extend(tracer.without_row(id, &rows).await?);
    }
    Ok(events)
}

impl<L: Fn(ParkedFilter) -> F, F: Future<Output = Option<ParkedAnswer>>> Tracer<'_, L> {
    async fn of_row(&self, row: &OutboxRow) -> Result<TracedEvent, Failure> {
        let name = row.table.name.to_string();
        let event = TracedEvent {
            created_at: row.created_at,
            has_row: true,
            ..TracedEvent::new(&row.id, Some(&name))
        };
        let filter = ParkedFilter {
            ids: vec![row.id.trim_end_matches(' ').to_owned(), row.id.clone()],
            table: Some(name),
            ..ParkedFilter::default()
        };
        let in_memory = if row.is_published { None } else { (self.locate)(filter.clone()).await };
        if let Some(parked) = self.parked(&filter).await?.into_values().next() {
            return Ok(TracedEvent { created_at: row.created_at, has_row: true, ..parked });
        }
        if let Some(receipt) = self.receipt_of(row).await? {
            return Ok(event.with_receipt(receipt));
        }
        let listed = self.audit.iter().flat_map(|it| &it.unaccounted);
        let listed = listed
            .into_iter()
            .find(|it| it.key == row.key() && it.may_be_in(&row.table, &row.state));
        let expired_before = self.audit.as_ref().and_then(|it| it.expired_before);
        let needs_receipt =
            self.audit.is_some() && row.needs_receipt && row.created_at >= expired_before;
        Ok(match listed {
            Some(listed) => event.unaccounted(Some(listed.found_at)),
            None if !row.is_event => event.excluded(),
            None if !row.is_published => {
                event.unsettled(in_memory, row.state.pin_of(row.table.oid).map(|pin| &*pin.reason))
            }
            None if needs_receipt => event.unaccounted(None),
            None => event.unknown(
                self.receipts_since(row.state.horizon(row.table.oid, &row.table).map(|it| it.time)),
            ),
        })
    }

    /// The events with this ID in the tables that have none of the `rows`.
    async fn without_row(&self, id: &str, rows: &[OutboxRow]) -> Result<Vec<TracedEvent>, Failure> {
        let filter = ParkedFilter {
            ids: vec![id.to_owned()],
            table: self.table.clone(),
            ..ParkedFilter::default()
        };
        let in_memory = if rows.is_empty() { (self.locate)(filter.clone()).await } else { None };
        let mut events = self.parked(&filter).await?;
        events.retain(|table, _| rows.iter().all(|row| row.table.name.to_string() != *table));
        let mut sources = self.sources().await?;
        for row in rows {
            let searched = ReceiptSource::of_table(&sources, &row.table, &row.state);
            sources.retain(|it| !searched.contains(it));
        }
        let mut receipts: BTreeMap<String, Vec<Receipt>> = BTreeMap::new();
        for source in sources {
            let current = self.views.iter().find_map(|view| view.catalog.get(source.oid));
            let name = current.map_or(source.name.clone(), |table| table.name.to_string());
            let (schema, table) = name.split_once('.').unwrap_or(("", &name));
            if filter.includes_table(schema, table) {
                let found = source
                    .find(
                        &self.session,
                        ReceiptFilter::default(),
                        ReceiptKey::new(id.as_bytes(), None),
                    )
                    .await?;
                receipts.entry(name).or_default().extend(found);
            }
        }
        for (table, found) in receipts {
            if let Some(latest) = found.into_iter().max_by_key(|it| it.at) {
                let event = TracedEvent::new(id, Some(&table)).with_receipt(latest);
                events.entry(table).or_insert(event);
            }
        }
        let listed = self
            .audit
            .iter()
            .flat_map(|it| &it.unaccounted)
            .filter(|it| it.id == id && rows.is_empty());
        for row in listed {
            events
                .entry(row.table.clone())
                .or_insert(TracedEvent::new(id, Some(&row.table)).unaccounted(Some(row.found_at)));
        }
        if !events.is_empty() || !rows.is_empty() {
            return Ok(events.into_values().collect());
        }
        let (event, horizon) = (
            TracedEvent::new(id, None),
            self.views
                .iter()
                .filter_map(|it| it.state.registry.receipts)
                .map(|it| it.horizon.time)
                .max(),
        );
        Ok(vec![match in_memory.filter(|it| it.events + it.waiting > 0) {
            Some(found) => event.unsettled(Some(found), None),
            None => event.unknown(self.receipts_since(horizon)),
        }])
    }

    /// The selected events in `pgoutbox.parked`, by table.
    async fn parked(
        &self,
        filter: &ParkedFilter,
    ) -> Result<BTreeMap<String, TracedEvent>, Failure> {
        let mut events = BTreeMap::new();
        for slot in self.views.iter().map(|view| &view.stored.row.slot) {
            let fates = [Fate::Parked, Fate::Halted, Fate::Dead, Fate::Skipped];
            for line in parked::find(&self.session, slot, filter, &fates, None, MAX_PARKED).await? {
                let ahead = parked::ahead_of(&self.session, slot, line.place()).await?;
                events.insert(
                    qualified_name(&line.schema, &line.table),
                    TracedEvent::stored(line, ahead),
                );
            }
        }
        Ok(events)
    }

    /// The row's latest receipt.
    async fn receipt_of(&self, row: &OutboxRow) -> Result<Option<Receipt>, Failure> {
        let column = row.table.creation_time();
        let created =
            row.created_at.filter(|_| column.as_ref().is_some_and(|it| it.is_in_receipts));
        let earliest = row.created_at.zip(column).map(|(at, column)| {
            Timestamp::from_micros(at.as_micros().saturating_sub(CLOCK_SKEW + column.lead))
        });
        let sources = ReceiptSource::of_table(&self.sources().await?, &row.table, &row.state);
        for written in [(earliest, None), (None, earliest)]
            .into_iter()
            .take(1 + usize::from(earliest.is_some()))
        {
            let mut found = Vec::new();
            for source in &sources {
                found.extend(
                    source
                        .find(
                            &self.session,
                            ReceiptFilter { written, created: created.zip(created) },
                            row.key(),
                        )
                        .await?,
                );
            }
            if !found.is_empty() {
                return Ok(found.into_iter().max_by_key(|it| it.at));
            }
        }
        Ok(None)
    }

    async fn sources(&self) -> Result<Vec<ReceiptSource>, Failure> {
        match self.audit {
            Some(_) => ReceiptSource::all(&self.session, self.relay).await,
            None => Ok(Vec::new()),
        }
    }

    /// The time from which every event has a receipt.
    fn receipts_since(&self, horizon: Option<Timestamp>) -> Option<Timestamp> {
        horizon.max(self.audit.as_ref()?.expired_before)
    }
}
