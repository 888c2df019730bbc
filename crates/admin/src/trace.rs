//! Finds out what happened to an event, for `pgoutbox trace`.
//!
//! An event can be in a schedule table, in its outbox table, in the relay's memory, in
//! `pgoutbox.parked` or in the receipts. It moves through these in that order, so reading them in
//! the same order cannot miss it. Asking the relay can be slow, so the last two are also read
//! first, which leaves few rows to ask about.
//!
//! A *receipt source* is a table's OID and name, under which its receipts are stored. A table that
//! was renamed or recreated can have several.
//!
//! | Submodule | Responsibility |
//! |---|---|
//! | `answer` | Defines the result. [`TracedEvent`] has a method for each state of an event |
//! | `rows` | Finds the outbox rows |
//! | `memory` | Asks the running relay which of those rows it has in memory |
//! | `history` | Describes an event's receipts, and picks the one that decides its state |
//! | `blockers` | Finds the parked events that hold a key back, however old they are |
//! | `record` | Reads a delivered event back from Kafka |

mod answer;
mod rows;
mod memory;
mod history;
mod blockers;
mod record;

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_config::{Config, PostgresConfig, unquoted_table_name};
use pgoutbox_outbox::{Place, Role};
use pgoutbox_postgres_client::{Settings, SqlSession};
use pgoutbox_postgres_jobs::schedule::ScheduleTable;
use pgoutbox_postgres_store::receipts::schema::ReceiptAccess;
use pgoutbox_postgres_store::receipts::{
    AuditStore, KnownTables, ReceiptSource, SourceIndex, UnaccountedRow, WantedReceipt,
    find_receipts,
};
use pgoutbox_postgres_store::{RelayView, parked};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::ParkedAnswer;
use pgoutbox_relay::parked::{ParkedFilter, ParkedState, qualified_name};
use pgoutbox_relay::receipt::ReceiptKey;

pub use self::answer::{EventState, Trace, TracedEvent};
pub use self::history::EventOutcome;
use self::history::History;
pub use self::record::{StoredRecord, read_record};
use self::rows::{FoundRows, OutboxRow};
use super::connection;
use super::table_filter::unknown_table_failure;

/// The maximum number of rows that are traced per table.
const MAX_ROWS: usize = 20;

/// The maximum number of parked events that are read for one ID from each shard.
const MAX_PARKED_EVENTS_PER_ID: usize = 100;

/// Selects the events to trace.
pub enum TraceSelection {
    /// The events with this ID.
    Id(String),
    /// The latest rows with this aggregate ID or ordering key, and the parked events that block
    /// them.
    Key(String),
}

/// Looks up events in the relay's memory, in `pgoutbox.parked` and in the receipts.
struct Tracer<'a, L> {
    session: SqlSession,
    /// The name of the relay or set of shards that the receipts belong to.
    relay: &'a str,
    shards: Vec<Config<PostgresConfig>>,
    /// The stored state and the table descriptions of each shard.
    views: Vec<RelayView>,
    /// Limits the search to one table.
    table: Option<String>,
    /// Asks the running relay how many matching events it has in memory. It yields `None` if no
    /// relay answers.
    locate_in_memory: L,
    /// `None` if the receipts cannot be read.
    audit: Option<AuditResults>,
}

/// What `pgoutbox.parked` and the receipts say about a row.
struct StoredTrace {
    /// The row's event, or `None` if neither of them decides its state.
    event: Option<TracedEvent>,
    history: History,
}

/// The stored results of the audit.
struct AuditResults {
    unaccounted: Vec<UnaccountedRow>,
    /// The time before which receipts have been deleted, or `None` if none have.
    expired_before: Option<Timestamp>,
}

/// Returns the state of each event that `target` selects, in `table` or else in all tables. An ID
/// that is found nowhere gives a single event in the unknown state. `locate` asks the running relay
/// how many matching events it has in memory.
///
/// `table` may be quoted as in the configuration. It must be configured or have stored records.
pub async fn trace<F>(
    config: &Config<PostgresConfig>,
    target: &TraceSelection,
    table: Option<String>,
    locate: impl Fn(ParkedFilter) -> F,
) -> Result<Trace, Failure>
where
    F: Future<Output = Option<ParkedAnswer>>,
{
    let Some(relay) = &config.source.sharding.set_name else {
        return Err(Failure::configuration("`trace` requires `source.postgres.slot`"));
    };

    let session =
        connection::open_for_state(config, &Settings::from_config(config)?, "pgoutbox trace")
            .await?;
    let shards = config.all_shards();
    let mut views = Vec::new();
    for shard in &shards {
        views.push(RelayView::require(&session, &shard.source).await?);
    }

    let mut audit = None;
    let current_role = None;
    if ReceiptAccess::read(&session, current_role).await?.may_read() {
        let findings = AuditStore { session: &session, relay };
        audit = Some(AuditResults {
            unaccounted: findings.list_unaccounted().await?,
            expired_before: findings.progress().await?.expired_before,
        });
    }

    let table = table.as_deref().map(unquoted_table_name);
    let tracer = Tracer { session, relay, shards, views, table, locate_in_memory: locate, audit };
    // A `ParkedFilter` selects events by table and ID. This module uses it for every search, not
    // only for parked events.
    let table_filter = ParkedFilter { table: tracer.table.clone(), ..ParkedFilter::default() };
    if let Some(name) = &tracer.table {
        let is_configured = config.to_generic().source.has_table(name);
        if !is_configured && !Box::pin(tracer.has_records(&table_filter)).await? {
            return Err(unknown_table_failure(name));
        }
    }

    let scheduled = find_scheduled(&tracer.session, &config.source, target, &table_filter).await;
    let FoundRows { rows, truncated_tables } =
        rows::find(&tracer.session, &tracer.shards, &tracer.views, target, &table_filter).await?;

    let mut events = Vec::new();
    for rows_of_table in rows.chunk_by(|a, b| a.table.oid == b.table.oid) {
        events.extend(tracer.trace_rows(rows_of_table).await?);
    }
    match target {
        TraceSelection::Id(id) => events.extend(tracer.trace_without_row(id, &rows).await?),
        TraceSelection::Key(key) => {
            let blockers = Box::pin(tracer.find_unlisted_blockers(key, &events)).await?;
            events = [blockers, events].concat();
        }
    }
    let mut omissions = Vec::new();
    for table in truncated_tables {
        omissions.push(format!(
            "only the latest {MAX_ROWS} matching events of `{table}` are shown, and any parked event that \
             blocks them; an older event can be traced by its ID"
        ));
    }

    // A failure to read the schedule tables is only a warning if the event was found elsewhere.
    let is_found =
        |event: &TracedEvent| event.outcome.state != EventState::Unknown || event.has_row;
    let scheduled = match scheduled {
        Err(failure) if events.iter().any(is_found) => {
            warn!(%failure, "scheduled events are not listed");
            Trace::default()
        }
        other => other?,
    };
    if !scheduled.events.is_empty() {
        // The event is scheduled, so it must not also be reported as unknown.
        events.retain(is_found);
    }
    events.extend(scheduled.events);
    omissions.extend(scheduled.omissions);
    Ok(Trace { events, omissions })
}

/// Finds the target's events in the schedule tables. `table_filter` may name a schedule table or
/// its outbox.
async fn find_scheduled(
    session: &SqlSession,
    source: &PostgresConfig,
    target: &TraceSelection,
    table_filter: &ParkedFilter,
) -> Result<Trace, Failure> {
    let (role, value) = match target {
        TraceSelection::Id(id) => (Role::Id, id),
        TraceSelection::Key(key) => (Role::AggregateId, key),
    };
    let mut found = Trace::default();
    for mut table in ScheduleTable::all(source) {
        if table_filter.includes_table(&table.outbox.schema, &table.outbox.table)
            || table_filter.includes_table(&table.name.schema, &table.name.table)
        {
            table.describe_outbox(session, source).await?;
            let mut rows = table.find(session, role, value, MAX_ROWS + 1).await?;
            if rows.len() > MAX_ROWS {
                rows.truncate(MAX_ROWS);
                found.omissions.push(format!(
                    "only the {MAX_ROWS} matching events of `{}` that are due first are shown",
                    table.name
                ));
            }
            found.events.extend(rows.into_iter().map(|row| TracedEvent::scheduled(&table, row)));
        }
    }
    Ok(found)
}

/// Returns the filter for the events of `table` that have one of the row IDs `ids`.
fn id_filter(table: &str, ids: &[String]) -> ParkedFilter {
    // The ID of a `char(n)` column may be stored with or without its padding.
    let forms = ids.iter().flat_map(|id| [id.trim_end_matches(' '), id.as_str()]);
    let distinct_forms: BTreeSet<&str> = forms.collect();
    ParkedFilter {
        ids: distinct_forms.into_iter().map(str::to_owned).collect(),
        table: Some(table.to_owned()),
        ..ParkedFilter::default()
    }
}

/// Whether `filter` includes the table with the qualified `name`.
fn selects_table(filter: &ParkedFilter, name: &str) -> bool {
    let (schema, table) = name.split_once('.').unwrap_or(("", name));
    filter.includes_table(schema, table)
}

fn selects_row(filter: &ParkedFilter, table: &str, id: &str) -> bool {
    selects_table(filter, table) && filter.ids.iter().any(|it| it == id)
}

impl<L: Fn(ParkedFilter) -> F, F: Future<Output = Option<ParkedAnswer>>> Tracer<'_, L> {
    /// Returns whether the table of `filter` has receipts, findings of the audit or parked events.
    /// These remain after a table is removed from the configuration.
    async fn has_records(&self, filter: &ParkedFilter) -> Result<bool, Failure> {
        let sources = self.receipt_sources().await?;
        let findings = self.audit.as_ref().map_or_default(|audit| audit.unaccounted.as_slice());
        if sources.iter().any(|it| selects_table(filter, &it.name))
            || findings.iter().any(|it| selects_table(filter, &it.table))
        {
            return Ok(true);
        }

        for view in &self.views {
            let slot = &view.stored.row.slot;
            let after_place = None;
            let limit = 1;
            let found =
                parked::find(&self.session, slot, filter, &ParkedState::ALL, after_place, limit)
                    .await?;
            if !found.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Traces `rows`, which all belong to one table.
    async fn trace_rows(&self, rows: &[OutboxRow]) -> Result<Vec<TracedEvent>, Failure> {
        let Some(first_row) = rows.first() else { return Ok(Vec::new()) };
        let started_at = Timestamp::now();
        let all_rows = Vec::from_iter(rows);
        let mut stored = self.trace_stored(&all_rows, /* since */ None).await?;

        let mut unrecorded_rows = Vec::new();
        let mut unsettled_ids = Vec::new();
        for (row, StoredTrace { event, .. }) in rows.iter().zip(&stored) {
            if event.is_some() {
                continue;
            }
            unrecorded_rows.push(row);
            if !row.is_processed {
                unsettled_ids.push(row.id.clone());
            }
        }
        let table = first_row.table.name.to_string();
        let in_memory = memory::locate_each(&self.locate_in_memory, &table, &unsettled_ids).await;
        // An event that the relay does not have may have left its memory since the first read.
        if in_memory.values().any(|counts| counts.events + counts.waiting == 0) {
            let later_traces = self.trace_stored(&unrecorded_rows, Some(started_at)).await?;
            let undecided = stored.iter_mut().filter(|it| it.event.is_none());
            for (first, later) in undecided.zip(later_traces) {
                first.event = later.event;
            }
        }

        let events = rows.iter().zip(stored).map(|(row, StoredTrace { event, history })| {
            event.unwrap_or_else(|| {
                let event = self.trace_unrecorded_row(row, in_memory.get(&row.id).copied());
                event.with_other_outcomes(&history)
            })
        });
        Ok(events.collect())
    }

    /// Returns what `pgoutbox.parked` and the receipts say about each of `rows`. The rows all
    /// belong to one table, whose receipts are scanned once. `since` is the time of an earlier scan
    /// that has left these rows undecided.
    async fn trace_stored(
        &self,
        rows: &[&OutboxRow],
        since: Option<Timestamp>,
    ) -> Result<Vec<StoredTrace>, Failure> {
        let Some(OutboxRow { table, state, .. }) = rows.first() else { return Ok(Vec::new()) };

        let mut parked_events = Vec::new();
        let mut wanted = Vec::new();
        for &row in rows {
            let filter = id_filter(&table.name.to_string(), std::slice::from_ref(&row.id));
            let parked = self.find_parked(&filter, Some(row)).await?.into_values().next();
            // A row that is certainly parked usually has no receipt, and none can change its state.
            // Any other row needs a full scan, because a miss would make it unaccounted for.
            let is_parked =
                parked.as_ref().is_some_and(|it| it.outcome.state == EventState::Parked);
            let since = since.or(if is_parked { row.created_at } else { None });
            wanted.push(WantedReceipt { since, ..row.receipt_query() });
            parked_events.push(parked);
        }

        let all_sources = self.receipt_sources().await?;
        let sources = SourceIndex::new(&all_sources, &KnownTables::new(state)).of_table(table);
        let receipts = find_receipts(&self.session, &sources, &wanted).await?;

        let mut traces = Vec::new();
        for ((row, parked), receipts) in rows.iter().zip(parked_events).zip(receipts) {
            let history = History::new(receipts);
            // A later delivery outdates a skip or a dead letter. An event that still waits can be
            // outdated only if the row has no creation time, because it may then belong to an
            // earlier row with the same ID.
            let current_parked = parked.filter(|parked| {
                let is_certain =
                    parked.outcome.state == EventState::Parked && row.created_at.is_some();
                is_certain || !history.deciding().is_some_and(|it| parked.is_superseded_by(it))
            });
            let event = match current_parked {
                Some(parked) => Some(parked.with_row(row).with_other_outcomes(&history)),
                None => TracedEvent::of_row(row).with_history(&history),
            };
            traces.push(StoredTrace { event, history });
        }
        Ok(traces)
    }

    /// Determines the state of a row that is not parked and has no receipt, except those of
    /// redirected resends. `in_memory` is the relay's answer, if it has given one.
    fn trace_unrecorded_row(
        &self,
        row: &OutboxRow,
        in_memory: Option<ParkedAnswer>,
    ) -> TracedEvent {
        let event = TracedEvent::of_row(row);

        let mut audit_findings = self.audit.iter().flat_map(|audit| &audit.unaccounted);
        // A finding's `key` identifies a row by its ID and creation time. `may_be_in` allows for a
        // rename or a restore of the table since the audit.
        let audit_finding = audit_findings.find(|finding| {
            finding.key.matches(row.receipt_query().key)
                && finding.may_be_in(&row.table, &KnownTables::new(&row.state))
        });
        let expired_before = self.audit.as_ref().and_then(|audit| audit.expired_before);
        let receipt_may_have_expired = expired_before
            .is_some_and(|cutoff| row.created_at.is_none_or(|created_at| created_at < cutoff));
        let needs_receipt = self.audit.is_some() && row.needs_receipt && !receipt_may_have_expired;

        match audit_finding {
            Some(finding) => event.unaccounted(Some(finding)),
            // A row filter excludes the row from this relay.
            None if !row.is_event => event.excluded(),
            None if !row.is_processed => {
                // If the table is pinned, the row may be waiting for a backfill, and the pin says
                // why.
                let gap_reason = row.state.pin_of(row.table.oid).map(|pin| &*pin.reason);
                event.unsettled(in_memory, gap_reason)
            }
            // The receipt is missing, but the audit has no finding for the row yet.
            None if needs_receipt => event.unaccounted(None),
            // A row after the horizon would normally need a receipt, so an exemption must cover
            // this one.
            None if row.is_after_receipt_horizon && !row.needs_receipt => event.exempt(),
            None => {
                let receipt_horizon = row.state.receipt_horizon(row.table.oid, &row.table);
                event.unknown(self.receipts_since(receipt_horizon.map(|it| it.time)))
            }
        }
    }

    /// Traces `id` in the tables that have none of the `rows` already found. An event can outlive
    /// its row as a parked event, a receipt or a finding of the audit.
    async fn trace_without_row(
        &self,
        id: &str,
        rows: &[OutboxRow],
    ) -> Result<Vec<TracedEvent>, Failure> {
        // IDs are stored as their column's type prints them, such as a UUID in lower case, so
        // search for each form.
        let tables = self.views.iter().flat_map(|view| view.catalog.tables.values());
        let id_types = tables.filter_map(|table| table.id_cast_type()).collect();
        let id_by_type = rows::normalize_id(&self.session, id, id_types).await?;
        let ids: BTreeSet<_> = id_by_type.values().cloned().chain([id.to_owned()]).collect();
        let filter = ParkedFilter {
            ids: ids.into_iter().collect(),
            table: self.table.clone(),
            ..ParkedFilter::default()
        };

        let in_memory =
            if rows.is_empty() { (self.locate_in_memory)(filter.clone()).await } else { None };
        let from_any_row = None;
        let mut events = self.find_parked(&filter, from_any_row).await?;
        events.retain(|table, _| rows.iter().all(|row| row.table.name.to_string() != *table));

        // The receipts of the tables that have a row were already searched.
        let mut sources = self.receipt_sources().await?;
        for row in rows {
            let known = KnownTables::new(&row.state);
            sources.retain(|it| !known.may_be_table(it.oid, &it.name, &row.table));
        }

        // Map each remaining table's name to the forms of the ID to look for, and to its receipt
        // sources.
        let mut searches: BTreeMap<String, (Vec<String>, Vec<ReceiptSource>)> = BTreeMap::new();
        for source in sources {
            let current_table = self.views.iter().find_map(|view| view.catalog.get(source.oid));
            let name = current_table.map_or(source.name.clone(), |table| table.name.to_string());
            if selects_table(&filter, &name) {
                let ids = match current_table {
                    Some(table) => {
                        let normalized_id =
                            table.id_cast_type().and_then(|id_type| id_by_type.get(id_type));
                        vec![normalized_id.map_or(id, String::as_str).to_owned()]
                    }
                    // The ID type of a former table is unknown, so try every form.
                    None => filter.ids.clone(),
                };
                let (_, table_sources) = searches.entry(name).or_insert((ids, Vec::new()));
                table_sources.push(source);
            }
        }

        // The receipts of a table replace a skipped event or dead letter only if they show a later
        // delivery, and never replace an event that is still parked.
        for (table, (ids, sources)) in searches {
            // Without a row, there is neither a creation time nor a transaction ID (`not_before`)
            // to narrow the search.
            let keys = ids.iter().map(|id| ReceiptKey::new(id.as_bytes(), None));
            let wanted: Vec<_> = keys
                .map(|key| WantedReceipt { key, created: None, not_before: None, since: None })
                .collect();
            let found = find_receipts(&self.session, &sources, &wanted).await?;
            let newest =
                ids.iter().zip(found).max_by_key(|(_, found)| found.last().map(|it| it.at));
            let Some((id, receipts)) = newest else { continue };
            let history = History::new(receipts);

            let current_parked = events.remove(&table).filter(|parked| {
                parked.outcome.state == EventState::Parked
                    || !history.deciding().is_some_and(|it| parked.is_superseded_by(it))
            });
            let event = match current_parked {
                Some(parked) => Some(parked.with_other_outcomes(&history)),
                None if history.deciding().is_none() => {
                    TracedEvent::new(id, Some(&table)).with_only_copies(&history)
                }
                None => TracedEvent::new(id, Some(&table)).with_history(&history),
            };
            if let Some(event) = event {
                events.insert(table, event);
            }
        }

        // The audit may have reported the row before it was deleted.
        if rows.is_empty()
            && let Some(audit) = &self.audit
        {
            let findings = audit.unaccounted.iter();
            for finding in findings.filter(|it| selects_row(&filter, &it.table, &it.id)) {
                let event = TracedEvent::new(id, Some(&finding.table)).unaccounted(Some(finding));
                events.entry(finding.table.clone()).or_insert(event);
            }
        }
        if !events.is_empty() || !rows.is_empty() {
            return Ok(events.into_values().collect());
        }

        // The database has no trace of the event, so its table is unknown.
        let event = TracedEvent::new(id, None);
        // Find the time since which all shards have every receipt. For one shard, that is its
        // receipt horizon or its expiry cutoff, whichever is later.
        let receipts_complete_since = self
            .views
            .iter()
            .filter_map(|view| view.state.registry.receipts)
            .map(|period| match period.expired_before {
                Some(expired_before) => expired_before.max(period.horizon.time),
                None => period.horizon.time,
            })
            .max();
        // `counts.events` counts the matching events in flight, and `counts.waiting` the held ones.
        let is_in_memory = in_memory.is_some_and(|counts| counts.events + counts.waiting > 0);
        if is_in_memory {
            let gap_reason = None;
            return Ok(vec![event.unsettled(in_memory, gap_reason)]);
        }
        Ok(vec![event.unknown(self.receipts_since(receipts_complete_since))])
    }

    /// Returns each table's newest event in `pgoutbox.parked` that matches `filter`, by table name.
    /// If `row` is given, the events of other rows with the same ID are left out.
    async fn find_parked(
        &self,
        filter: &ParkedFilter,
        row: Option<&OutboxRow>,
    ) -> Result<BTreeMap<String, TracedEvent>, Failure> {
        let mut events = BTreeMap::new();
        for slot in self.views.iter().map(|view| &view.stored.row.slot) {
            let states =
                [ParkedState::Parked, ParkedState::Halted, ParkedState::Dead, ParkedState::Skipped];
            let after_place = None;
            for parked_event in parked::find(
                &self.session,
                slot,
                filter,
                &states,
                after_place,
                MAX_PARKED_EVENTS_PER_ID,
            )
            .await?
            {
                if let Some(row) = row
                    && !self.is_parked_from_row(slot, parked_event.place(), row).await?
                {
                    continue;
                }
                // If the event waits behind others of its key, this is the first of them.
                let blocking_event =
                    parked::blocking_event(&self.session, slot, parked_event.place()).await?;
                events.insert(
                    qualified_name(&parked_event.schema, &parked_event.table),
                    TracedEvent::from_parked(parked_event, blocking_event),
                );
            }
        }
        Ok(events)
    }

    /// Returns whether the event that the relay `slot` has parked at `place` was read from `row`.
    async fn is_parked_from_row(
        &self,
        slot: &str,
        place: Place,
        row: &OutboxRow,
    ) -> Result<bool, Failure> {
        let slots = [slot.to_owned()];
        let config = &row.table.config;
        // Read the receipt key and the `xmin` of the row that the parked event came from, and
        // compare them with those of `row`. The closures supply the table's configuration
        // and description, which name the creation time column for that key.
        let stored = parked::stored_identities(
            &self.session,
            &slots,
            Some(&[place]),
            |_| Some(config),
            |_| Some(&*row.table),
        )
        .await?;
        Ok(stored.iter().any(|it| row.receipt_query().matches(it.key, it.xmin)))
    }

    /// Returns all receipt sources of the relay, or none if the receipts cannot be read.
    async fn receipt_sources(&self) -> Result<Vec<ReceiptSource>, Failure> {
        match self.audit {
            Some(_) => ReceiptSource::all(&self.session, self.relay).await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns the time from which every event has a receipt: the later of the receipt horizon and
    /// the expiry cutoff. Returns `None` if neither exists, or if the receipts cannot be read.
    fn receipts_since(&self, receipt_horizon: Option<Timestamp>) -> Option<Timestamp> {
        let expired_before = self.audit.as_ref()?.expired_before;
        [receipt_horizon, expired_before].into_iter().flatten().max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_of_another_table_is_not_selected() {
        let filter = id_filter("orders", &["5".to_owned()]);
        assert!(selects_row(&filter, "public.orders", "5"));
        assert!(!selects_row(&filter, "public.orders", "6"));
        assert!(!selects_row(&filter, "public.invoices", "5"));
    }
}
