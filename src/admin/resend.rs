//! `pgoutbox resend`: validates a request and stores it as a job for the relay.

mod repair;

use std::collections::BTreeSet;

use super::connection;
use crate::admin::check::{compacted, destinations_of};
use crate::config::{Config, NameRules, PostgresConfig, SinkConfig, TargetConfig};
use crate::postgres::client::functions::parse_time;
use crate::postgres::client::functions::wal_end;
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::resend::{
    self, ResendFilter, ResendJob, ResendTable, ResendTotals, SelectedRow,
};
use crate::postgres::store::incomplete::{self, IncompleteEntry};
use crate::postgres::store::resend_job::ResendLayout;
use crate::primitives::advice::{INIT, RESEND};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::counted;
use crate::report::resend::{MAX_REASONS, ResendProgress, ResendStatus};
use crate::routing::{Destination, ResendTarget, Router};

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
    pub events: u64,
    pub keys: u64,
    /// What the selection misses or adds.
    pub notes: Vec<String>,
}

/// Access to the resend jobs of a relay, or of its shards, in PostgreSQL.
pub struct ResendJobs {
    session: SqlSession,
    set: String,
    shards: Vec<(String, Config<PostgresConfig>)>,
}

impl ResendJobs {
    pub async fn open(config: &Config<PostgresConfig>) -> Result<Self, Failure> {
        let named = |shard: Config<PostgresConfig>| Some((shard.source.slot.clone()?, shard));
        let shards: Option<_> = config.selected_shards().into_iter().map(named).collect();
        let shards = shards
            .ok_or_else(|| Failure::configuration("`resend` requires `source.postgres.slot`"))?;
        let session =
            connection::to_state(config, &Settings::of(config)?, "pgoutbox resend").await?;
        Ok(Self { session, set: config.source.sharding.set.clone().unwrap_or_default(), shards })
    }
}

impl ResendStore for ResendJobs {
    /// A job for each shard that has matching events.
    type Request = Vec<(String, ResendJob)>;

    async fn plan(
        &self,
        options: &ResendOptions,
    ) -> Result<Option<ResendPlan<Self::Request>>, Failure> {
        let (mut request, mut no_events, asked_at) = (Vec::new(), None, Timestamp::now());
        let mut notes = BTreeSet::new();
        for (slot, config) in &self.shards {
            match plan(&self.session, config, options, &mut notes).await? {
                None => return Ok(None),
                Some(Ok(job)) => request.push((slot.clone(), ResendJob { asked_at, ..job })),
                Some(Err(failure)) => no_events = Some(failure),
            }
        }
        if let Some(failure) = no_events.filter(|_| request.is_empty()) {
            return Err(failure);
        }
        let (count, mut events, mut keys) = (request.len(), 0, 0);
        for (_, job) in &mut request {
            job.rate = job.rate.map(|rate| (rate / count).max(1));
            (events, keys) = (events + job.events, keys + job.keys);
        }
        Ok(Some(ResendPlan {
            request,
            events,
            keys,
            notes: notes.into_iter().take(MAX_REASONS).collect(),
        }))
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
    config: &Config<PostgresConfig>,
    options: &ResendOptions,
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
    let mut totals = ResendTotals::default();
    for table in &tables {
        let ResendTotals { events, keys } = table.count(session).await?;
        if events > 0 && !table.has_order && !options.only {
            return Err(unordered(&table.table.name.to_string(), &table.table.name.sql()));
        }
        if events > keys
            && !options.only
            && (table.table.order.is_none() || table.table.unordered_sequence.is_some())
        {
            notes.insert(format!("table `{}` does not record insertion order reliably, so a key can end on an old event; see docs/resend.md", table.table.name));
        }
        totals = ResendTotals { events: totals.events + events, keys: totals.keys + keys };
    }
    let ResendTotals { events, keys } = totals;
    if events == 0 {
        return Ok(Some(Err(none(&filter, &tables))));
    }
    if options.only {
        let mut destinations = Vec::new();
        for it in &tables {
            destinations.extend(
                destinations_of(session, &mut router, &it.table.shape, &it.table.name, &it.rest())
                    .await?,
            );
        }
        refuse_compacted(config, &destinations, to.as_ref()).await?;
    }
    Ok(Some(Ok(ResendJob {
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
    })))
}

impl ResendOptions {
    pub(super) fn target<S>(&self, config: &Config<S>) -> Result<Option<ResendTarget>, Failure> {
        let leads =
            |is_it: fn(&TargetConfig) -> bool| config.routes.iter().any(|it| is_it(&it.target));
        self.topic.iter().try_for_each(|name| check_destination(config, name))?;
        match (&self.topic, &self.exchange) {
            (Some(_), _) if !leads(|it| matches!(it, TargetConfig::Topic { .. })) => {
                Err(Failure::configuration("no route sends to a topic").fix("use `--exchange`"))
            }
            (_, Some(_)) if !leads(|it| matches!(it, TargetConfig::Exchange { .. })) => {
                Err(Failure::configuration("no route sends to an exchange").fix("use `--topic`"))
            }
            (Some(topic), _) => Ok(Some(ResendTarget::Topic(topic.clone()))),
            (_, Some(exchange)) => {
                Ok(Some(ResendTarget::Exchange(exchange.clone(), self.routing_key.clone())))
            }
            (None, None) => Ok(None),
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

/// A compacted topic would keep the old event in place of the newest of its key. Each destination has the index of its sink.
pub(super) async fn refuse_compacted<S>(
    config: &Config<S>,
    destinations: &[(usize, Destination)],
    to: Option<&ResendTarget>,
) -> Result<(), Failure> {
    for (index, (name, sink)) in config.sinks.iter().enumerate() {
        let SinkConfig::Kafka(kafka) = sink else { continue };
        let topic = |(sink, destination): &(usize, Destination)| match (destination, to) {
            (Destination::Topic(_), Some(ResendTarget::Topic(topic))) if *sink == index => {
                Some(topic.clone())
            }
            (Destination::Topic(topic), _) if *sink == index => Some(topic.to_string()),
            _ => None,
        };
        let mut topics: Vec<String> = destinations.iter().filter_map(topic).collect();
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
