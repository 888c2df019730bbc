//! Implements `pgoutbox resend`, which validates a request and stores it as a job. The running
//! relay sends the events.
//!
//! [`ResendStore`] is the command's interface to a backend, and [`ResendJobs`] implements it for
//! PostgreSQL. By default, a resend includes the later events of each selected key, so that the key
//! ends on its newest event. A *redirect* sends the events to another destination than their routes
//! specify, and never includes an event that the filter does not select.

mod forecast;
mod history;
mod parked_key;
mod redirect;
mod repair;

use std::collections::BTreeSet;

use pgoutbox_config::{Config, PostgresConfig, SinkConfig, TargetConfig};
use pgoutbox_outbox::OutboxEvent;
use pgoutbox_postgres_client::functions::{parse_time, wal_end};
use pgoutbox_postgres_client::{Settings, SqlSession};
use pgoutbox_postgres_jobs::resend::{
    self, ResendFilter, ResendJob, ResendTable, ResendTotals, SelectedRow,
};
use pgoutbox_postgres_store::extra_row::incomplete;
use pgoutbox_postgres_store::extra_row::incomplete::IncompleteEntry;
use pgoutbox_postgres_store::resend_job::ResendLayout;
use pgoutbox_postgres_store::{StoredState, parked};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::advice::{INIT, RESEND};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::parked::ParkedQueueSummary;
use pgoutbox_report::resend::{MAX_LISTED_REASONS, ResendProgress, ResendStatus};
use pgoutbox_routing::{Destination, ResendRedirect, Router, ordering_hash};

pub use self::forecast::{DestinationCount, ResendForecast};
use self::history::note_on_previous;
use self::parked_key::ParkedKeyOutcome;
use self::redirect::has_default_keys;
use super::connection;
use super::table_filter::unknown_table_failure;
use crate::check::compacted_topics;

/// The events to resend and their destination; see `pgoutbox resend --help`.
#[derive(Default)]
pub struct ResendOptions {
    /// Selects events by their IDs.
    pub ids: Vec<String>,
    pub table: Option<String>,
    /// Selects exact rows, each by its table and ID.
    pub rows: Option<Vec<SelectedRow>>,
    pub key: Option<String>,
    pub event_type: Option<String>,
    pub aggregate_type: Option<String>,
    /// `since` and `until` limit the creation time. Each is a timestamp or an age, such as `2h`.
    pub since: Option<String>,
    pub until: Option<String>,
    /// Redirects the events to this topic, queue, subject or path.
    pub topic: Option<String>,
    /// Redirects the events to this RabbitMQ exchange, optionally with another `routing_key`.
    pub exchange: Option<String>,
    pub routing_key: Option<String>,
    /// Allows a resend without any filter, which selects every event.
    pub all: bool,
    /// Sends only the matching events, without the later events of their keys.
    pub only: bool,
    /// The limit in events per second, for all shards together.
    pub rate: Option<u32>,
}

/// Where a backend keeps resend requests.
#[expect(async_fn_in_trait, reason = "a command runs on one thread, so no future must be `Send`")]
pub trait ResendStore {
    /// The backend's form of a validated request, which `plan` builds and `apply` stores.
    type Request;

    /// Validates the request and counts its events. Returns `None` if the options have neither a
    /// filter nor `all`.
    async fn plan(
        &self,
        options: &ResendOptions,
    ) -> Result<Option<ResendPlan<Self::Request>>, Failure>;

    /// Submits the request. Fails if another one is in progress.
    async fn apply(&self, request: &Self::Request) -> Result<(), Failure>;

    /// Returns the progress of the latest resend, and fails if there is none.
    async fn latest(&self) -> Result<ResendStatus, Failure>;

    /// Returns the keys that resends have left incomplete, if the backend records them.
    async fn incomplete(&self) -> Result<Vec<IncompleteEntry>, Failure> {
        Ok(Vec::new())
    }

    /// Cancels the resend, and may return a note on what will still be sent. The relay finishes the
    /// keys that it has started, unless `force` is set.
    async fn cancel(&self, force: bool) -> Result<Option<String>, Failure>;
}

pub struct ResendPlan<R> {
    pub request: R,
    /// The number of selected events, including those that the relay will omit, for example
    /// because no route matches.
    pub events: u64,
    /// The number of ordering keys that these events have.
    pub keys: u64,
    /// Predicts how many events go to each destination, and which are omitted.
    pub forecast: ResendForecast,
    /// Names the relay and its database, so that an operator notices a wrong configuration file.
    pub relay: String,
    /// Warnings for the operator, such as that later events are included or that a resend is
    /// repeated.
    pub notes: Vec<String>,
}

/// Access to the resend jobs of a relay, or of its shards, in PostgreSQL.
pub struct ResendJobs {
    session: SqlSession,
    /// The name of the set of shards, or of the unsharded relay, under which incomplete keys are
    /// stored.
    set_name: String,
    relay: String,
    /// The slot name and the configuration of each selected shard.
    shards: Vec<(String, Config<PostgresConfig>)>,
}

impl ResendJobs {
    #[boxed]
    pub async fn open(config: &Config<PostgresConfig>) -> Result<Self, Failure> {
        let with_slot_name =
            |shard: Config<PostgresConfig>| Some((shard.source.slot.clone()?, shard));
        let shards: Option<Vec<_>> =
            config.selected_shards().into_iter().map(with_slot_name).collect();
        let shards = shards
            .ok_or_else(|| Failure::configuration("`resend` requires `source.postgres.slot`"))?;
        let settings = Settings::from_config(config)?;
        let session = connection::open_for_state(config, &settings, "pgoutbox resend").await?;

        let mut relay = format!("`{}` on {settings}", config.name);
        let shard_count = config.all_shards().len();
        if shards.len() < shard_count {
            relay.push_str(&format!(", only {} of its {shard_count} shards", shards.len()));
        }
        let set_name = config.source.sharding.set_name.clone().unwrap_or_default();
        Ok(Self { session, set_name, relay, shards })
    }
}

impl ResendStore for ResendJobs {
    /// The slot name and the job of each shard that has matching events.
    type Request = Vec<(String, ResendJob)>;

    async fn plan(
        &self,
        options: &ResendOptions,
    ) -> Result<Option<ResendPlan<Self::Request>>, Failure> {
        let mut request = Vec::new();
        let mut no_events_failure = None;
        // All jobs get the same time, which identifies them as one request.
        let requested_at = Timestamp::now();
        let mut notes = BTreeSet::new();
        let mut forecast = ResendForecast::new(options.redirect());
        for (slot, config) in &self.shards {
            match plan_shard(&self.session, slot, config, options, &mut forecast, &mut notes)
                .await?
            {
                None => return Ok(None),
                Some(Ok(job)) => {
                    request.push((slot.clone(), ResendJob { asked_at: requested_at, ..job }));
                }
                Some(Err(failure)) => no_events_failure = Some(failure),
            }
        }
        if request.is_empty()
            && let Some(failure) = no_events_failure
        {
            return Err(failure);
        }

        // The shards share the rate limit equally.
        let shard_count = request.len();
        let mut events = 0;
        let mut keys = 0;
        for (_, job) in &mut request {
            job.rate = job.rate.map(|rate| (rate / shard_count).max(1));
            events += job.events;
            keys += job.keys;
        }

        if let Some((_, config)) = self.shards.first()
            && options.omits_later_events(has_default_keys(config))
        {
            options.refuse_own_destination(&forecast)?;
            refuse_compacted(config, &forecast).await?;
        }
        let mut notes: Vec<_> = notes.into_iter().take(MAX_LISTED_REASONS).collect();
        notes.extend(forecast.note_on_later_events());
        Ok(Some(ResendPlan { request, events, keys, forecast, relay: self.relay.clone(), notes }))
    }

    async fn apply(&self, jobs: &Self::Request) -> Result<(), Failure> {
        // `submit_all` stores either all jobs or none. In the latter case, it returns the slot of
        // the shard whose job could not be stored.
        let rejecting_slot = resend::submit_all(&self.session, jobs).await?;
        match rejecting_slot {
            Some(slot) => Err(explain_rejected_job(&self.session, slot).await?),
            None => Ok(()),
        }
    }

    /// Adds up the shards' jobs that are unfinished or belong to the latest request.
    async fn latest(&self) -> Result<ResendStatus, Failure> {
        let mut jobs = Vec::new();
        for (slot, _) in &self.shards {
            jobs.extend(resend::read(&self.session, slot).await?);
        }
        let latest = jobs.iter().map(|job| job.asked_at).max();
        jobs.retain(|job| job.is_open() || Some(job.asked_at) == latest);
        let ResendJob { events, is_canceled, progress, .. } =
            jobs.into_iter().reduce(ResendJob::merge).ok_or_else(no_resend_failure)?;
        Ok(ResendStatus { requested_at: latest.unwrap_or_default(), events, is_canceled, progress })
    }

    async fn incomplete(&self) -> Result<Vec<IncompleteEntry>, Failure> {
        incomplete::read(&self.session, &self.set_name).await
    }

    async fn cancel(&self, force: bool) -> Result<Option<String>, Failure> {
        let mut was_in_progress = false;
        for (slot, _) in &self.shards {
            if resend::cancel(&self.session, slot).await? {
                was_in_progress = true;
            }
        }
        if force {
            for (slot, config) in &self.shards {
                resend::force_cancel(&self.session, config, slot).await?;
            }
        }
        if was_in_progress { Ok(None) } else { Err(no_resend_failure()) }
    }
}

/// Plans the job of one shard, and adds its events to `forecast` and its warnings to `notes`.
///
/// Returns `None` if the options have neither a filter nor `all`. The inner error explains why no
/// events match, which is a failure only if no other shard has any.
async fn plan_shard(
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

    let redirect = options.validated_redirect(config)?;
    let mut router = Router::new(config);
    let only = options.omits_later_events(has_default_keys(config));
    let tables = ResendTable::all(session, config, &mut router, &filter, only).await?;
    if let Some(name) = &filter.table {
        let mut known_names = tables.iter().map(|it| &it.table.name);
        if !known_names.any(|known| *name == known.table || *name == known.to_string()) {
            // The failure counts only if no other shard has the table.
            return Ok(Some(Err(unknown_table_failure(name))));
        }
    }
    let is_initialized = StoredState::read(session, slot).await?.is_some();
    let parked_queues =
        if is_initialized { parked::queues(session, slot).await? } else { Vec::new() };
    let stored_slot = is_initialized.then_some(slot);

    let mut events = 0;
    let mut keys = 0;
    for table in &tables {
        let totals =
            count_table(session, stored_slot, config, table, &parked_queues, &mut router, forecast)
                .await?;
        // The later events of a key cannot be selected unless the table shows in which order its
        // rows were written.
        if totals.events > 0 && !table.has_order && !only {
            return Err(unordered_table_failure(&table.table));
        }
        let has_key_with_several_events = totals.events > totals.keys;
        // The order of a key's rows is only approximate if the table has no order column, or if
        // that column's sequence can hand out values in another order than that of the inserts.
        let is_order_unreliable =
            table.table.order_column.is_none() || table.table.unordered_sequence.is_some();
        if has_key_with_several_events && !only && is_order_unreliable {
            notes.insert(format!("table `{}` does not record insertion order reliably, so a key can end on an old event; see docs/resend.md", table.table.name));
        }
        events += totals.events;
        keys += totals.keys;
    }
    if events == 0 {
        return Ok(Some(Err(no_matching_events_failure(&filter, &tables))));
    }

    let job = ResendJob {
        filter,
        only,
        to: redirect,
        rate: options.rate.and_then(|rate| usize::try_from(rate).ok()),
        asked_at: Timestamp::now(),
        // A table does not record the commit LSNs of its rows, so the resent events use the current
        // end of the WAL instead.
        lsn: wal_end(session).await.unwrap_or(Lsn::ZERO),
        events,
        keys,
        is_canceled: false,
        progress: ResendProgress::default(),
        // The *layout* records which table and routes the job's saved position refers to, so that a
        // resumed job notices if they have changed. It is empty until the relay starts the
        // job.
        layout: Some(ResendLayout::default()),
    };

    if !is_initialized {
        notes.insert(format!("relay `{}` is not set up in this database: `{INIT}`", config.name));
    } else if let Some(previous) = resend::read(session, slot).await? {
        notes.extend(note_on_previous(&previous, &job));
    }
    Ok(Some(Ok(job)))
}

/// Counts the selected rows of one table, and adds them to `forecast`. `parked_queues` summarizes
/// the shard's parked events by key, because the resend may omit such keys. `slot` is `None` if the
/// shard has no stored state.
async fn count_table(
    session: &SqlSession,
    slot: Option<&str>,
    config: &Config<PostgresConfig>,
    table: &ResendTable,
    parked_queues: &[ParkedQueueSummary],
    router: &mut Router,
    forecast: &mut ResendForecast,
) -> Result<ResendTotals, Failure> {
    let shape = &table.table.shape;
    let mut has_parked_keys = false;
    for queue in parked_queues {
        if queue.schema == shape.schema
            && queue.table == shape.table
            && let Some(key) = &queue.key
        {
            let ordering_key = ordering_hash(&queue.schema, &queue.table, key);
            // The resend waits for a key that an outage has parked, and omits a key that needs an
            // operator. `Uncertain` means that the stored failure could be either.
            match ParkedKeyOutcome::predict(queue, &config.sinks) {
                ParkedKeyOutcome::Awaited => continue,
                ParkedKeyOutcome::Uncertain => forecast.add_uncertain_key(ordering_key),
                ParkedKeyOutcome::Omitted => forecast.omit_parked_key(ordering_key),
            }
            has_parked_keys = true;
        }
    }

    // The rows are counted in groups, by the columns that determine their destination. Adding the
    // key's columns makes the query return a row for every key, so they are added only if some keys
    // may be omitted.
    let mut group_by = router.destination_inputs(shape);
    if has_parked_keys {
        group_by.extend(router.key_columns(shape).parts);
    }
    let on_group = |event: &OutboxEvent, state, count| forecast.add(router, event, state, count);
    let totals = table.count(session, slot, &group_by, on_group).await?;
    // `matches` counts the rows that the filter selects, and `events` also the later rows of their
    // keys.
    forecast.later_events += totals.events.saturating_sub(totals.matches);
    Ok(totals)
}

impl ResendOptions {
    fn redirect(&self) -> Option<ResendRedirect> {
        match (&self.topic, &self.exchange) {
            (Some(topic), _) => Some(ResendRedirect::Topic(topic.clone())),
            (None, Some(exchange)) => {
                Some(ResendRedirect::Exchange(exchange.clone(), self.routing_key.clone()))
            }
            (None, None) => None,
        }
    }

    /// Returns the redirect, after checking that some route has a destination of its kind.
    pub(super) fn validated_redirect<S>(
        &self,
        config: &Config<S>,
    ) -> Result<Option<ResendRedirect>, Failure> {
        let any_route_target = |is_match: fn(&TargetConfig) -> bool| {
            config.routes.iter().any(|route| is_match(&route.target))
        };
        if let Some(name) = &self.topic {
            check_destination(config, name)?;
        }
        match (&self.topic, &self.exchange) {
            (Some(_), _) if !any_route_target(|it| matches!(it, TargetConfig::Topic { .. })) => {
                Err(Failure::configuration("no route sends to a topic").fix("use `--to-exchange`"))
            }
            (_, Some(_)) if !any_route_target(|it| matches!(it, TargetConfig::Exchange { .. })) => {
                Err(Failure::configuration("no route sends to an exchange").fix("use `--to-topic`"))
            }
            _ => Ok(self.redirect()),
        }
    }
}

/// Checks that `name` is valid as the destination of a redirect. The stored request does not say
/// whether it names a topic, a queue, a subject or a path, so the routes must have only one of
/// these kinds.
fn check_destination<S>(config: &Config<S>, name: &str) -> Result<(), Failure> {
    let mut kinds = config.routes.iter().filter_map(|route| match route.target {
        TargetConfig::Topic { rules, .. } => Some(rules),
        TargetConfig::Exchange { .. } | TargetConfig::Nowhere => None,
    });
    let Some(rules) = kinds.next() else { return Ok(()) };
    let kind_name = rules.word;
    // Each kind has one static instance of its rules. `word`, the sink's term for a destination,
    // does not identify the kind, because Kafka and SNS both have topics.
    if let Some(other) = kinds.find(|other| !std::ptr::eq(*other, rules)) {
        let mixture = if other.word == kind_name {
            format!("{kind_name}s in different kinds of sinks")
        } else {
            format!("both {kind_name}s and {}s", other.word)
        };
        let message = format!("cannot redirect a resend: the routes have {mixture}");
        return Err(Failure::configuration(message)
            .fix("omit the option to resend to the routed destinations"));
    }
    if !(rules.is_valid)(name) {
        return Err(Failure::configuration(format!("`{name}` is not a valid {kind_name} name")));
    }
    Ok(())
}

/// Whether a [`ResendStore`] has failed only because it has no resend to show or to cancel.
pub fn is_no_resend(failure: &Failure) -> bool {
    failure.to_string() == no_resend_failure().to_string()
}

pub(super) fn no_resend_failure() -> Failure {
    Failure::definite("no resend is in progress")
        .fix("select events to resend; see `pgoutbox resend --help`")
}

fn no_matching_events_failure(filter: &ResendFilter, tables: &[ResendTable]) -> Failure {
    let by_time = filter.since.is_some() || filter.until.is_some();
    match tables.iter().find(|table| by_time && !table.has_time) {
        Some(table) => Failure::definite(format!(
            "no events match: table `{}` has no creation time column",
            table.table.name
        ))
        .fix("select events by their ID, key or type"),
        None => Failure::definite("no events in the outbox tables match"),
    }
}

/// Returns the failure for a table in which the newest event of a key cannot be determined.
fn unordered_table_failure(table: &Table) -> Failure {
    let message = format!("table `{}` has no column that records insertion order", table.name);
    Failure::fixable(message).fix(format!(
        "use the command line, whose option `--only` resends just the selected events; to give future events an order, {}",
        table.add_order_column_fix()
    ))
}

/// Finds out why the job of the shard `slot` could not be stored, and returns that as `Ok`. `Err`
/// means that the lookup failed.
async fn explain_rejected_job(session: &SqlSession, slot: &str) -> Result<Failure, Failure> {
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

/// Fails if a resend that omits the later events of its keys would write to a compacted Kafka
/// topic, which would then keep the old event in place of the newest one of its key.
pub(super) async fn refuse_compacted<S>(
    config: &Config<S>,
    forecast: &ResendForecast,
) -> Result<(), Failure> {
    let destinations = forecast.destinations();
    for (index, (name, sink)) in config.sinks.iter().enumerate() {
        let SinkConfig::Kafka(kafka) = sink else { continue };
        let mut topics = Vec::new();
        for count in destinations.iter().filter(|count| usize::from(count.sink.0) == index) {
            // Check the redirect's destination, or else the routed one.
            if let Destination::Topic(topic) = count.diverted_to.as_ref().unwrap_or(count.routed) {
                topics.push(topic.to_string());
            }
        }
        topics.sort();
        topics.dedup();
        let client_id = format!("pgoutbox-{name}");
        let compacted_topics = compacted_topics(kafka, &client_id, topics).await?;
        if let Some(topic) = compacted_topics.first() {
            let fix = if forecast.redirect.is_some() {
                "select whole keys with `--all`, `--aggregate-type` or `--key`, without `--only`; a table with `order_by` needs `--all`"
            } else {
                "omit `--only` to also resend the later events of each key"
            };
            return Err(Failure::definite(format!(
                "topic `{topic}` is compacted (`cleanup.policy`): the resent event would replace \
                 the newest event for its key"
            ))
            .fix(fix));
        }
    }
    Ok(())
}
