//! `pgoutbox trace`: what happened to an event, according to its schedule, its row, the relay's memory, `pgoutbox.parked` and the receipts.
//!
//! An event moves through these in that order, so reading them in that order cannot miss it.

mod answer;
mod rows;
mod record;

use std::collections::{BTreeMap, BTreeSet};

use tracing::warn;

pub use self::answer::{EventState, TracedEvent};
pub use self::record::{StoredRecord, read_record};
use self::rows::OutboxRow;
use super::connection;
use crate::config::{Config, PostgresConfig};
use crate::outbox::{Place, Role};
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::jobs::schedule::ScheduleTable;
use crate::postgres::store::receipts::schema::ReceiptAccess;
use crate::postgres::store::receipts::{
    Findings, ReceiptSource, UnaccountedRow, WantedReceipt, latest_receipts,
};
use crate::postgres::store::{View, parked};
use crate::postgres::table::Table;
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
    let shards = config.all_shards();
    let mut views = Vec::new();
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
    let scheduled = scheduled(&session, &config.source, target, &selected).await;
    let rows = rows::find(&session, &shards, &views, target, &selected).await?;
    let tracer = Tracer { session, relay, views, table, locate, audit };
    let mut events = Vec::new();
    for rows in rows.chunk_by(|a, b| a.table.oid == b.table.oid) {
        events.extend(tracer.of_rows(rows).await?);
    }
    if let TraceTarget::Id(id) = target {
        events.extend(tracer.without_row(id, &rows).await?);
    }
    let is_found = |it: &TracedEvent| it.state != EventState::Unknown || it.has_row;
    let scheduled = match scheduled {
        Err(failure) if events.iter().any(is_found) => {
            warn!(%failure, "scheduled events are not listed");
            Vec::new()
        }
        other => other?,
    };
    events.retain(|it| scheduled.is_empty() || is_found(it));
    Ok([events, scheduled].concat())
}

async fn scheduled(
    session: &SqlSession,
    source: &PostgresConfig,
    target: &TraceTarget,
    selected: &ParkedFilter,
) -> Result<Vec<TracedEvent>, Failure> {
    let (role, value) = match target {
        TraceTarget::Id(id) => (Role::Id, id),
        TraceTarget::Key(key) => (Role::AggregateId, key),
    };
    let mut events = Vec::new();
    for table in ScheduleTable::all(source) {
        if selected.includes_table(&table.outbox.schema, &table.outbox.table)
            || selected.includes_table(&table.name.schema, &table.name.table)
        {
            let rows = table.find(session, role, value).await?;
            events.extend(rows.into_iter().map(|row| TracedEvent::scheduled(&table, row)));
        }
    }
    Ok(events)
}

impl<L: Fn(ParkedFilter) -> F, F: Future<Output = Option<ParkedAnswer>>> Tracer<'_, L> {
    /// The answers for rows of one table, from one pass over its receipts.
    async fn of_rows(&self, rows: &[OutboxRow]) -> Result<Vec<TracedEvent>, Failure> {
        let Some(OutboxRow { table, state, .. }) = rows.first() else { return Ok(Vec::new()) };
        let mut found = Vec::new();
        for row in rows {
            let filter = ParkedFilter {
                ids: vec![row.id.trim_end_matches(' ').to_owned(), row.id.clone()],
                table: Some(table.name.to_string()),
                ..ParkedFilter::default()
            };
            let in_memory =
                if row.is_published { None } else { (self.locate)(filter.clone()).await };
            found.push((
                row,
                in_memory,
                self.parked(&filter, Some(row)).await?.into_values().next(),
            ));
        }
        // Without a creation time, the parked event may be an earlier row with the same ID.
        let is_open = |row: &OutboxRow, parked: &Option<TracedEvent>| {
            parked.is_none() || row.created_at.is_none()
        };
        let open = found.iter().filter(|(row, _, parked)| is_open(row, parked));
        let wanted: Vec<_> = open.map(|(row, ..)| row.wanted()).collect();
        let sources = ReceiptSource::of_table(&self.sources().await?, table, state);
        let mut receipts = latest_receipts(&self.session, &sources, &wanted).await?.into_iter();
        let answers = found.into_iter().map(|(row, in_memory, parked)| {
            let receipt = if is_open(row, &parked) { receipts.next().flatten() } else { None };
            match parked.filter(|it| !receipt.as_ref().is_some_and(|receipt| it.precedes(receipt)))
            {
                Some(parked) => TracedEvent { created_at: row.created_at, has_row: true, ..parked },
                None => self.of_row(row, in_memory, receipt),
            }
        });
        Ok(answers.collect())
    }

    fn of_row(
        &self,
        row: &OutboxRow,
        in_memory: Option<ParkedAnswer>,
        receipt: Option<Receipt>,
    ) -> TracedEvent {
        let event = TracedEvent {
            created_at: row.created_at,
            has_row: true,
            has_other_tables: row.state.registry.tables.len() > 1,
            ..TracedEvent::new(&row.id, Some(&row.table.name.to_string()))
        };
        if let Some(receipt) = receipt {
            return event.with_receipt(receipt);
        }
        let mut listed = self.audit.iter().flat_map(|it| &it.unaccounted);
        let listed = listed
            .find(|it| it.key.matches(row.wanted().key) && it.may_be_in(&row.table, &row.state));
        let expired_before = self.audit.as_ref().and_then(|it| it.expired_before);
        let needs_receipt =
            self.audit.is_some() && row.needs_receipt && row.created_at >= expired_before;
        match listed {
            Some(listed) => event.unaccounted(Some(listed)),
            None if !row.is_event => event.excluded(),
            None if !row.is_published => {
                event.unsettled(in_memory, row.state.pin_of(row.table.oid).map(|pin| &*pin.reason))
            }
            None if needs_receipt => event.unaccounted(None),
            None if row.is_after_horizon && !row.needs_receipt => event.exempt(),
            None => event.unknown(
                self.receipts_since(row.state.horizon(row.table.oid, &row.table).map(|it| it.time)),
            ),
        }
    }

    /// The events with this ID in the tables that have none of the `rows`.
    async fn without_row(&self, id: &str, rows: &[OutboxRow]) -> Result<Vec<TracedEvent>, Failure> {
        let tables = self.views.iter().flat_map(|view| view.catalog.tables.values());
        let spellings =
            rows::spellings(&self.session, id, tables.filter_map(|it| it.id_type()).collect())
                .await?;
        let ids: BTreeSet<_> = spellings.values().cloned().chain([id.to_owned()]).collect();
        let filter = ParkedFilter {
            ids: ids.into_iter().collect(),
            table: self.table.clone(),
            ..ParkedFilter::default()
        };
        let in_memory = if rows.is_empty() { (self.locate)(filter.clone()).await } else { None };
        let mut events = self.parked(&filter, None).await?;
        events.retain(|table, _| rows.iter().all(|row| row.table.name.to_string() != *table));
        let mut sources = self.sources().await?;
        for row in rows {
            let searched = ReceiptSource::of_table(&sources, &row.table, &row.state);
            sources.retain(|it| !searched.contains(it));
        }
        let mut tables: BTreeMap<String, (Vec<String>, Vec<ReceiptSource>)> = BTreeMap::new();
        for source in sources {
            let current = self.views.iter().find_map(|view| view.catalog.get(source.oid));
            let name = current.map_or(source.name.clone(), |table| table.name.to_string());
            let (schema, table) = name.split_once('.').unwrap_or(("", &name));
            if filter.includes_table(schema, table) {
                // The ID type of a former table is unknown.
                let spelling = |table: &Table| {
                    table
                        .id_type()
                        .and_then(|it| spellings.get(it))
                        .map_or(id, String::as_str)
                        .to_owned()
                };
                let ids = current.map_or(filter.ids.clone(), |it| vec![spelling(it)]);
                tables.entry(name).or_insert((ids, Vec::new())).1.push(source);
            }
        }
        for (table, (ids, sources)) in tables {
            let keys = ids.iter().map(|id| ReceiptKey::new(id.as_bytes(), None));
            let wanted: Vec<_> =
                keys.map(|key| WantedReceipt { key, created: None, not_before: None }).collect();
            let found = latest_receipts(&self.session, &sources, &wanted).await?;
            let found = ids.iter().zip(found).filter_map(|(id, receipt)| Some((id, receipt?)));
            if let Some((id, latest)) = found.max_by_key(|(_, receipt)| receipt.at)
                && events.get(&table).is_none_or(|parked| {
                    parked.state != EventState::Parked && parked.precedes(&latest)
                })
            {
                events
                    .insert(table.clone(), TracedEvent::new(id, Some(&table)).with_receipt(latest));
            }
        }
        let listed = self
            .audit
            .iter()
            .flat_map(|it| &it.unaccounted)
            .filter(|it| filter.ids.contains(&it.id) && rows.is_empty());
        for row in listed {
            events
                .entry(row.table.clone())
                .or_insert(TracedEvent::new(id, Some(&row.table)).unaccounted(Some(row)));
        }
        if !events.is_empty() || !rows.is_empty() {
            return Ok(events.into_values().collect());
        }
        let event = TracedEvent::new(id, None);
        let horizon = self
            .views
            .iter()
            .filter_map(|it| it.state.registry.receipts)
            .filter_map(|it| it.expired_before.max(Some(it.horizon.time)))
            .max();
        Ok(vec![match in_memory.filter(|it| it.events + it.waiting > 0) {
            Some(found) => event.unsettled(Some(found), None),
            None => event.unknown(self.receipts_since(horizon)),
        }])
    }

    /// The selected events in `pgoutbox.parked`, by table. With a `row`, only its own.
    async fn parked(
        &self,
        filter: &ParkedFilter,
        row: Option<&OutboxRow>,
    ) -> Result<BTreeMap<String, TracedEvent>, Failure> {
        let mut events = BTreeMap::new();
        for slot in self.views.iter().map(|view| &view.stored.row.slot) {
            let fates = [Fate::Parked, Fate::Halted, Fate::Dead, Fate::Skipped];
            for line in parked::find(&self.session, slot, filter, &fates, None, MAX_PARKED).await? {
                if let Some(row) = row
                    && !self.is_copy(slot, line.place(), row).await?
                {
                    continue;
                }
                let ahead = parked::ahead_of(&self.session, slot, line.place()).await?;
                events.insert(
                    qualified_name(&line.schema, &line.table),
                    TracedEvent::stored(line, ahead),
                );
            }
        }
        Ok(events)
    }

    async fn is_copy(&self, slot: &str, place: Place, row: &OutboxRow) -> Result<bool, Failure> {
        let slots = [slot.to_owned()];
        let config = &row.table.config;
        let stored =
            parked::stored_identities(&self.session, &slots, Some(&[place]), |_| Some(config))
                .await?;
        Ok(stored.iter().any(|it| row.wanted().matches(it.key, it.xmin)))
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
