//! `pgoutbox resend`: validates a request and stores it as a job for the relay.

mod forecast;
mod history;
mod parked_key;
mod repair;

use std::collections::BTreeSet;

pub use self::forecast::{DestinationCount, ResendForecast};
use self::history::note_on_previous;
use self::parked_key::ParkedKeyOutcome;
use super::connection;
use crate::admin::check::compacted;
use crate::config::{Config, NameRules, PostgresConfig, SinkConfig, TargetConfig};
use crate::outbox::OutboxEvent;
use crate::postgres::client::functions::parse_time;
use crate::postgres::client::functions::wal_end;
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::jobs::resend::{
    self, ResendFilter, ResendJob, ResendTable, ResendTotals, SelectedRow,
};
use crate::postgres::store::incomplete::{self, IncompleteEntry};
use crate::postgres::store::resend_job::ResendLayout;
use crate::postgres::store::{Stored, parked};
use crate::primitives::advice::{INIT, RESEND};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::counted;
use crate::relay::parked::ParkedUnit;
use crate::report::resend::{MAX_REASONS, ResendProgress, ResendStatus};
use crate::routing::{Destination, ResendTarget, Router, ordering_hash};

/// The events to resend and their destination; see `pgoutbox resend --help`.
#[derive(Default)]
pub struct ResendOptions {
    pub ids: Vec<String>,
    pub table: Option<String>,
    pub rows: Option<Vec<SelectedRow>>,
    pub key: Option<String>,
    pub event_type: Option<String>,
    pub aggregate_type: Option<String>,
    pub since: Option<String>,
    pub until: Option<String>,
    pub topic: Option<String>,
    pub exchange: Option<String>,
    pub routing_key: Option<String>,
    pub all: bool,
    pub only: bool,
    pub rate: Option<u32>,
}

/// Where a backend keeps resend requests.
pub trait ResendStore {
    type Request;

    /// Validates the request and counts its events. `None` if the options contain no selection.
    async fn plan(
        &self,
        options: &ResendOptions,
    ) -> Result<Option<ResendPlan<Self::Request>>, Failure>;

    /// Submits the request. Fails if another one is in progress.
    async fn apply(&self, request: &Self::Request) -> Result<(), Failure>;

    /// The latest job, with its progress.
    async fn latest(&self) -> Result<ResendStatus, Failure>;

    /// The keys that resends have left incomplete, if the backend records them.
    async fn incomplete(&self) -> Result<Vec<IncompleteEntry>, Failure> {
        Ok(Vec::new())
    }

    /// Returns a note on what is still to be sent. `force` abandons the keys that were started.
    async fn cancel(&self, force: bool) -> Result<Option<String>, Failure>;
}

pub struct ResendPlan<R> {
    pub request: R,
    /// The selected events, including those that will be omitted.
    pub events: u64,
    pub keys: u64,
    pub forecast: ResendForecast,
    /// Names the relay and its database, so that an operator notices a wrong configuration file.
    pub relay: String,
    /// What the selection misses or adds.
    pub notes: Vec<String>,
}

/// Access to the resend jobs of a relay, or of its shards, in PostgreSQL.
pub struct ResendJobs {
    session: SqlSession,
    set: String,
    /// As in [`ResendPlan::relay`].
    relay: String,
    shards: Vec<(String, Config<PostgresConfig>)>,
}

impl ResendJobs {
    pub async fn open(config: &Config<PostgresConfig>) -> Result<Self, Failure> {
        let named = |shard: Config<PostgresConfig>| Some((shard.source.slot.clone()?, shard));
        let shards: Option<Vec<_>> = config.selected_shards().into_iter().map(named).collect();
        let shards = shards
            .ok_or_else(|| Failure::configuration("`resend` requires `source.postgres.slot`"))?;
        let settings = Settings::of(config)?;
        let session = connection::to_state(config, &settings, "pgoutbox resend").await?;

        let mut relay = format!("`{}` on {settings}", config.name);
        let shard_count = config.all_shards().len();
        if shards.len() < shard_count {
            relay.push_str(&format!(", only {} of its {shard_count} shards", shards.len()));
        }
        let set = config.source.sharding.set.clone().unwrap_or_default();
        Ok(Self { session, set, relay, shards })
    }
}

impl ResendStore for ResendJobs {
    /// A job for each shard that has matching events.
    type Request = Vec<(String, ResendJob)>;

    async fn plan(
        &self,
        options: &ResendOptions,
    ) -> Result<Option<ResendPlan<Self::Request>>, Failure> {
        let mut request = Vec::new();
        let mut no_events = None;
        let asked_at = Timestamp::now();
        let mut notes = BTreeSet::new();
        let mut forecast = ResendForecast::new(options.redirect());
        for (slot, config) in &self.shards {
            match plan(&self.session, slot, config, options, &mut forecast, &mut notes).await? {
                None => return Ok(None),
                Some(Ok(job)) => request.push((slot.clone(), ResendJob { asked_at, ..job })),
                Some(Err(failure)) => no_events = Some(failure),
            }
        }
        if let Some(failure) = no_events.filter(|_| request.is_empty()) {
            return Err(failure);
        }
        let shard_count = request.len();
        let mut events = 0;
        let mut keys = 0;
        for (_, job) in &mut request {
            job.rate = job.rate.map(|rate| (rate / shard_count).max(1));
            events += job.events;
            keys += job.keys;
        }

        if options.only
            && let Some((_, config)) = self.shards.first()
        {
            refuse_compacted(config, &forecast).await?;
        }
        let mut notes: Vec<_> = notes.into_iter().take(MAX_REASONS).collect();
        notes.extend(forecast.note_on_later_events());
        Ok(Some(ResendPlan { request, events, keys, forecast, relay: self.relay.clone(), notes }))
    }

    async fn apply(&self, jobs: &Self::Request) -> Result<(), Failure> {
        match resend::ask_all(&self.session, jobs).await? {
            Some(slot) => Err(refused(&self.session, slot).await?),
            None => Ok(()),
        }
    }

    /// The sum of the open jobs and those of the latest request.
    async fn latest(&self) -> Result<ResendStatus, Failure> {
        let mut jobs = Vec::new();
        for (slot, _) in &self.shards {
            jobs.extend(resend::read(&self.session, slot).await?);
        }
        let latest = jobs.iter().map(|job| job.asked_at).max();
        jobs.retain(|job| job.is_open() || Some(job.asked_at) == latest);
        let ResendJob { events, is_canceled, progress, .. } =
            jobs.into_iter().reduce(ResendJob::merge).ok_or_else(nothing)?;
        Ok(ResendStatus { events, is_canceled, progress })
    }

    async fn incomplete(&self) -> Result<Vec<IncompleteEntry>, Failure> {
        incomplete::read(&self.session, &self.set).await
    }

    async fn cancel(&self, force: bool) -> Result<Option<String>, Failure> {
        let mut was_open = false;
        for (slot, _) in &self.shards {
            was_open |= resend::cancel(&self.session, slot).await?;
        }
        for (slot, config) in self.shards.iter().filter(|_| force) {
            resend::force_cancel(&self.session, config, slot).await?;
        }
        was_open.then_some(None).ok_or_else(nothing)
    }
}

/// One relay's job, or why it has no events to resend. `None` if the options contain no selection.
async fn plan(
    session: &SqlSession,
    slot: &str,
    config: &Config<PostgresConfig>,
    options: &ResendOptions,
    forecast: &mut ResendForecast,
    notes: &mut BTreeSet<String>,
) -> Result<Option<Result<ResendJob, Failure>>, Failure> {
    let filter = ResendFilter {
        ids: options.ids.clone(),
        table: options.table.clone(),
        rows: options.rows.clone(),
        key: options.key.clone(),
        event_type: options.event_type.clone(),
        aggregate_type: options.aggregate_type.clone(),
        since: parse_time(session, options.since.as_deref()).await?,
        until: parse_time(session, options.until.as_deref()).await?,
    };
    if filter == ResendFilter::default() && !options.all {
        return Ok(None);
    }
    let to = options.target(config)?;
    let mut router = Router::new(config);
    let tables = ResendTable::all(session, config, &mut router, &filter, options.only).await?;
    let is_initialized = Stored::read(session, slot).await?.is_some();
    let parked_units =
        if is_initialized { parked::units(session, slot).await? } else { Vec::new() };

    let mut events = 0;
    let mut keys = 0;
    for table in &tables {
        let totals =
            count_table(session, config, table, &parked_units, &mut router, forecast).await?;
        if totals.events > 0 && !table.has_order && !options.only {
            return Err(unordered(&table.table.name.to_string(), &table.table.name.sql()));
        }
        if totals.events > totals.keys
            && !options.only
            && (table.table.order.is_none() || table.table.unordered_sequence.is_some())
        {
            notes.insert(format!("table `{}` does not record insertion order reliably, so a key can end on an old event; see docs/resend.md", table.table.name));
        }
        events += totals.events;
        keys += totals.keys;
    }
    if events == 0 {
        return Ok(Some(Err(none(&filter, &tables))));
    }
    let job = ResendJob {
        filter,
        only: options.only,
        to,
        rate: options.rate.and_then(|rate| usize::try_from(rate).ok()),
        asked_at: Timestamp::now(),
        lsn: wal_end(session).await.unwrap_or(Lsn::ZERO),
        events,
        keys,
        is_canceled: false,
        progress: ResendProgress::default(),
        layout: Some(ResendLayout::default()),
    };

    if !is_initialized {
        notes.insert(format!("relay `{}` is not set up in this database: `{INIT}`", config.name));
    } else if let Some(previous) = resend::read(session, slot).await? {
        notes.extend(note_on_previous(&previous, &job));
    }
    Ok(Some(Ok(job)))
}

/// Adds the selected rows of one table to `forecast`.
async fn count_table(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    table: &ResendTable,
    parked_units: &[ParkedUnit],
    router: &mut Router,
    forecast: &mut ResendForecast,
) -> Result<ResendTotals, Failure> {
    let shape = &table.table.shape;
    let mut has_parked_keys = false;
    for unit in parked_units {
        if unit.schema == shape.schema
            && unit.table == shape.table
            && let Some(key) = &unit.key
        {
            let ordering_key = ordering_hash(&unit.schema, &unit.table, key);
            match ParkedKeyOutcome::predict(unit, &config.sinks) {
                ParkedKeyOutcome::Awaited => continue,
                ParkedKeyOutcome::Uncertain => forecast.mark_key_uncertain(ordering_key),
                ParkedKeyOutcome::Omitted => forecast.omit_parked_key(ordering_key),
            }
            has_parked_keys = true;
        }
    }

    // Grouping by key returns a row for every key, so it is done only if some keys may be omitted.
    let mut parts = router.deciding_parts(shape);
    if has_parked_keys {
        parts.extend(router.key_columns(shape).parts);
    }
    let on_group = |event: &OutboxEvent, count: u64| forecast.add(router, event, count);
    let totals = table.count(session, &parts, on_group).await?;
    forecast.later_events += totals.events.saturating_sub(totals.matches);
    Ok(totals)
}

impl ResendOptions {
    fn redirect(&self) -> Option<ResendTarget> {
        match (&self.topic, &self.exchange) {
            (Some(topic), _) => Some(ResendTarget::Topic(topic.clone())),
            (None, Some(exchange)) => {
                Some(ResendTarget::Exchange(exchange.clone(), self.routing_key.clone()))
            }
            (None, None) => None,
        }
    }

    /// Returns the redirect, after checking that some route has a destination of its kind.
    pub(super) fn target<S>(&self, config: &Config<S>) -> Result<Option<ResendTarget>, Failure> {
        let leads =
            |is_it: fn(&TargetConfig) -> bool| config.routes.iter().any(|it| is_it(&it.target));
        self.topic.iter().try_for_each(|name| check_destination(config, name))?;
        match (&self.topic, &self.exchange) {
            (Some(_), _) if !leads(|it| matches!(it, TargetConfig::Topic { .. })) => {
                Err(Failure::configuration("no route sends to a topic").fix("use `--to-exchange`"))
            }
            (_, Some(_)) if !leads(|it| matches!(it, TargetConfig::Exchange { .. })) => {
                Err(Failure::configuration("no route sends to an exchange").fix("use `--to-topic`"))
            }
            _ => Ok(self.redirect()),
        }
    }
}

/// The stored request does not say whether it names a topic, a subject or a path, so the routes must have only one kind.
fn check_destination<S>(config: &Config<S>, name: &str) -> Result<(), Failure> {
    let mut kinds = config.routes.iter().filter_map(|route| match route.target {
        TargetConfig::Topic { rules, .. } => Some(rules),
        TargetConfig::Exchange { .. } | TargetConfig::Nowhere => None,
    });
    let Some(NameRules { word, is_valid, .. }) = kinds.next() else { return Ok(()) };
    if let Some(other) = kinds.find(|it| it.word != *word) {
        let message =
            format!("cannot redirect a resend: the routes have both {word}s and {}s", other.word);
        return Err(Failure::configuration(message)
            .fix("omit the option to resend to the routed destinations"));
    }
    is_valid(name)
        .then_some(())
        .ok_or_else(|| Failure::configuration(format!("`{name}` is not a valid {word} name")))
}

pub(super) fn nothing() -> Failure {
    Failure::definite("no resend is in progress")
        .fix("select events to resend; see `pgoutbox resend --help`")
}

fn none(filter: &ResendFilter, tables: &[ResendTable]) -> Failure {
    let by_time = filter.since.is_some() || filter.until.is_some();
    match tables.iter().find(|table| by_time && !table.has_time) {
        Some(table) => Failure::definite(format!(
            "no events match: table `{}` has no creation time column",
            table.table.name
        ))
        .fix("select events with `--id`, `--key` or `--type`"),
        None => Failure::definite("no events in the outbox tables match"),
    }
}

/// Nothing says which event of a key is the newest.
fn unordered(name: &str, sql: &str) -> Failure {
    Failure::fixable(format!("table `{name}` has no column that records insertion order")).fix(
        format!(
            "`ALTER TABLE {sql} ADD COLUMN seq bigint GENERATED BY DEFAULT AS IDENTITY`, or use \
             `--only` to resend just the selected events"
        ),
    )
}

/// Why a request was not taken.
async fn refused(session: &SqlSession, slot: &str) -> Result<Failure, Failure> {
    Ok(match resend::read(session, slot).await? {
        Some(job) => Failure::definite(format!(
            "a resend is already in progress: {} of {}",
            job.progress.sent,
            counted(job.events, "event")
        ))
        .fix(format!("show its progress with `{RESEND}` or cancel it with `{RESEND} --cancel`")),
        None => Failure::fixable(format!("`pgoutbox.relay` has no relay with slot `{slot}`"))
            .fix(format!("`{INIT}`")),
    })
}

/// A compacted topic would keep the old event in place of the newest of its key.
pub(super) async fn refuse_compacted<S>(
    config: &Config<S>,
    forecast: &ResendForecast,
) -> Result<(), Failure> {
    let destinations = forecast.destinations();
    for (index, (name, sink)) in config.sinks.iter().enumerate() {
        let SinkConfig::Kafka(kafka) = sink else { continue };
        let mut topics = Vec::new();
        for count in destinations.iter().filter(|count| usize::from(count.sink.0) == index) {
            if let Destination::Topic(topic) = count.diverted_to.as_ref().unwrap_or(count.routed) {
                topics.push(topic.to_string());
            }
        }
        topics.sort();
        topics.dedup();
        if let Some(topic) = compacted(kafka, &format!("pgoutbox-{name}"), topics).await?.first() {
            return Err(Failure::definite(format!(
                "topic `{topic}` is compacted (`cleanup.policy`): the resent event would replace \
                 the newest event for its key"
            ))
            .fix("omit `--only` to also resend the later events of each key"));
        }
    }
    Ok(())
}
