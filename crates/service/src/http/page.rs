//! Serves the data that the web UI polls from `/page.json`.

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Response, StatusCode, Uri};
use pgoutbox_postgres::monitor::BackfillProgress;
use pgoutbox_postgres_store::shards::members::SetStatus;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::pause::PausedSink;
use pgoutbox_relay::status::journal::{ActivityEntry, HourPoint, SampledEvent, Traffic};
use pgoutbox_relay::status::state::{MergedObstacle, ObstacleStatus, RelayStatus, SinkStatus};
use serde::Serialize;

use super::EndpointState;
use super::checks::CheckReport;
use super::operator::json_response;
use super::source_figures::SourceFigures;
use super::topology::Topology;
use crate::status::{
    ActiveStatus, Attention, Audience, FiringAlert, GapSummary, Headline, InstanceStatus,
    MAX_LISTED_GAPS, Problem, RankedGaps, StatusLine, WalUsage, status_lines,
};

/// The response body of `/page.json`. Its waiting events and pauses are the active instance's.
#[derive(Serialize)]
struct PageData {
    name: String,
    version: String,
    /// The consumer group of a Cassandra source. It is `None` for PostgreSQL.
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    /// `instance`, `instances` and `active` are the same as in `/status`.
    instance: String,
    instances: Vec<InstanceStatus>,
    active: Option<ActiveStatus>,
    now: Timestamp,
    /// The sequence number of the newest journal entry. The web UI sends it back as `?after=`, to
    /// get only newer ones.
    last: u64,
    /// The relay's condition in one sentence, for the top of the page.
    headline: Headline,
    problems: Vec<Problem>,
    /// The problems and whatever else needs attention, with each failure stated once.
    attention: Vec<Attention>,
    /// The alerts that are firing, on this instance or on the active one.
    alerts: Vec<FiringAlert>,
    backfill: Option<BackfillProgress>,
    /// This relay's index, if there are several shards.
    shard: Option<u32>,
    /// The status of the set of shards. It is `None` without shards, and while the monitor fails.
    shards: Option<SetStatus>,
    /// The lines that `pgoutbox status` prints.
    lines: Vec<StatusLine>,
    /// The number of events that were read and are still to be delivered, whether in memory or
    /// parked. It is `None` if it is unknown.
    undelivered_events: Option<u64>,
    /// Whether more events than those may wait in the source, because the window has no room.
    window_at_limit: bool,
    /// The number of dead letters that are stored with the parked events.
    dead_events: u64,
    /// See [`ObstacleStatus::incomplete`]. `undelivered_events` does not include them.
    incomplete_events: u64,
    /// The WAL that the slot retains, and its limit, if one is known.
    room: Option<WalUsage>,
    source: SourceFigures,
    topology: Topology,
    sinks: Vec<SinkStatus>,
    paused: Vec<PausedSink>,
    /// The delivery statistics of each sink and destination.
    traffic: Vec<Traffic>,
    /// The most urgent gaps. This field and `more_gaps` were part of a release, so they stay for
    /// other programs. The web UI takes its gaps from `attention`.
    gaps: Vec<GapSummary>,
    /// A sentence that counts the gaps that `gaps` omits, if there are any.
    more_gaps: Option<String>,
    /// A sentence that counts the gaps that `attention` omits, if there are any.
    gaps_beyond_attention: Option<String>,
    /// The obstacles, which the web UI calls causes.
    parked: Vec<ParkedCause>,
    /// The number of obstacles that `parked` omits.
    more_parked: u64,
    /// The events that the journal has sampled since `?after=`.
    events: Vec<SampledEvent>,
    /// The entries of the journal's activity log since `?after=`.
    happened: Vec<ActivityEntry>,
    /// The findings of the last `POST /check`.
    check: CheckReport,
    /// The statistics of the last hour, if the query has the parameter `hour`.
    hour: Option<Vec<HourPoint>>,
    /// How to get the token, if the request lacks it. The page then has no text from rows.
    token_fix: Option<String>,
}

/// Describes one [`MergedObstacle`]. The web UI uses `event`, `destination` and `code` to select
/// the events to retry or skip.
#[derive(Serialize)]
struct ParkedCause {
    /// The description of the events, with `reason` unless `catching_up` is set.
    text: String,
    /// The error because of which the events wait.
    reason: String,
    /// `text` without `reason`.
    brief: String,
    /// The index of the entry of `attention` that states the error, if any does.
    attention: Option<usize>,
    /// Whether the events wait only for the pause or the outage of their sink.
    waits_for_sink: bool,
    /// The sink's name, which is empty for events without a route.
    sink: String,
    fix: String,
    /// The ID of an event for which the failure was seen.
    event: String,
    events: u64,
    /// This is empty if the destination is unknown, or if there are several.
    destination: String,
    /// The error code of the rejection.
    code: String,
    /// Whether the destination accepts events again, so that `reason` describes the past.
    catching_up: bool,
    /// How many of `events` are [incomplete](ObstacleStatus::incomplete).
    incomplete: u64,
    destinations: Vec<ParkedDestination>,
}

/// The part of a [`ParkedCause`] that concerns one destination.
#[derive(Serialize)]
struct ParkedDestination {
    /// This is empty if the destination is unknown.
    name: String,
    /// The description of the events, without the error.
    brief: String,
    /// The ID of an event for which the failure was seen.
    event: String,
    events: u64,
    since: Timestamp,
}

/// The parts of [`PageData`] that can have text from rows, and do not come from the status.
#[derive(Default)]
struct RecentHistory {
    traffic: Vec<Traffic>,
    events: Vec<SampledEvent>,
    happened: Vec<ActivityEntry>,
    check: CheckReport,
}

impl RecentHistory {
    /// Keeps only the figures of each sink as a whole.
    fn public(mut traffic: Vec<Traffic>) -> Self {
        traffic.retain(|row| row.destination.is_none());
        for row in &mut traffic {
            row.last_error = None;
        }
        Self { traffic, ..Self::default() }
    }
}

/// Handles `GET /page.json`.
pub(super) fn respond_with_data(
    uri: &Uri,
    audience: Audience,
    endpoint: &EndpointState,
) -> Response<Full<Bytes>> {
    let page = page_data(uri.query().unwrap_or_default(), audience, endpoint);
    json_response(StatusCode::OK, &page)
}

fn page_data(query: &str, audience: Audience, endpoint: &EndpointState) -> PageData {
    let status = endpoint.status.borrow().clone();
    let journal = &status.journal;
    let now = Timestamp::now();
    let snapshot = status.snapshot(audience);
    // While the web UI keeps polling, the journal samples more events, and the relay collects
    // traffic statistics.
    journal.on_ui_poll();

    let query_parameter = |name: &str| query.split('&').find_map(|part| part.strip_prefix(name));
    let after = query_parameter("after=").and_then(|number| number.parse().ok()).unwrap_or(0);
    // This is read before the journal's entries, so that an entry that arrives in between is sent
    // twice, not lost.
    let last = journal.last_number();
    let history = match audience {
        Audience::Operator => RecentHistory {
            traffic: journal.traffic(),
            events: journal.events_after(after),
            happened: journal.activity_after(after),
            check: endpoint.checks.report(),
        },
        Audience::Public => RecentHistory::public(journal.traffic()),
    };

    let headline = Headline::of(&snapshot);
    let delivery = with_active_instance(&snapshot.relay, snapshot.other_active());
    let parked = &delivery.parked;
    let causes = MergedObstacle::list(&parked.obstacles);
    let to_parked_destination = |obstacle: &ObstacleStatus| ParkedDestination {
        name: obstacle.destination.clone(),
        brief: obstacle.describe_events(now),
        event: obstacle.event.clone(),
        events: obstacle.events,
        since: obstacle.since,
    };
    let to_parked_cause = |merged: &MergedObstacle<'_>| {
        let obstacle = &merged.total;
        ParkedCause {
            text: merged.describe(now),
            reason: obstacle.reason.clone(),
            brief: merged.describe_events(now),
            attention: snapshot
                .attention
                .iter()
                .position(|it| it.failures.contains(&obstacle.failure())),
            waits_for_sink: delivery.waits_for_stopped_sink(obstacle),
            sink: obstacle.sink.clone(),
            fix: obstacle.remediation(),
            event: obstacle.event.clone(),
            events: obstacle.events,
            incomplete: obstacle.incomplete,
            destination: merged.destination().unwrap_or_default().to_owned(),
            code: obstacle.code.clone(),
            catching_up: obstacle.catching_up,
            destinations: merged.parts().iter().copied().map(to_parked_destination).collect(),
        }
    };
    let gaps = RankedGaps::outside_backfill(&snapshot.monitor);
    let shard = status.config.source.sharding().own_shard;
    let shard_count = shard.count;
    let is_monitor_failing = snapshot.monitor.lag.failure.is_some();
    // Rates are computed against an earlier status snapshot, which `samples` keeps.
    let previous_snapshot = endpoint.samples.lock().previous.clone();

    PageData {
        headline,
        lines: status_lines(&snapshot, previous_snapshot.as_ref()),
        undelivered_events: snapshot.undelivered_events(),
        window_at_limit: delivery.window_at_limit,
        alerts: snapshot.firing_alerts(),
        dead_events: parked.dead,
        incomplete_events: parked.incomplete(),
        source: SourceFigures::of(&status.config, &snapshot.monitor),
        topology: Topology::of(&status.config),
        room: WalUsage::of(&snapshot.monitor),
        traffic: with_parked(history.traffic, &parked.obstacles),
        gaps: gaps.iter().take(MAX_SUMMARIZED_GAPS).map(GapSummary::of).collect(),
        more_gaps: gaps.describe_omitted(MAX_SUMMARIZED_GAPS),
        gaps_beyond_attention: gaps.describe_omitted(MAX_LISTED_GAPS),
        parked: causes.iter().take(MAX_LISTED_CAUSES).map(to_parked_cause).collect(),
        // `more_obstacles` counts those that the relay has already left out of its status.
        more_parked: causes.len().saturating_sub(MAX_LISTED_CAUSES) as u64 + parked.more_obstacles,
        events: history.events,
        happened: history.happened,
        check: history.check,
        token_fix: (audience == Audience::Public).then(|| status.token_fix()),
        hour: if query_parameter("hour").is_some() { Some(journal.hour()) } else { None },
        backfill: snapshot.monitor.backfill,
        shard: (shard_count > 1).then_some(shard.index),
        shards: if is_monitor_failing { None } else { snapshot.monitor.shards },
        problems: snapshot.problems,
        attention: snapshot.attention,
        sinks: snapshot.relay.sinks,
        paused: delivery.paused,
        instance: snapshot.instance,
        instances: snapshot.instances,
        active: snapshot.active,
        group: snapshot.relay.consumer_group,
        name: snapshot.name,
        version: snapshot.version,
        now,
        last,
    }
}

/// Returns this instance's status. If another instance is `active`, the parked events, the pauses
/// and `window_at_limit` come from that instance.
fn with_active_instance(own: &RelayStatus, active: Option<&ActiveStatus>) -> RelayStatus {
    let mut relay = own.clone();
    let Some(active) = active else { return relay };
    relay.parked = active.parked.clone();
    relay.paused = active.paused.clone();
    relay.window_at_limit = active.window_at_limit;
    relay
}

const MAX_SUMMARIZED_GAPS: usize = 10;

/// How many obstacles the web UI lists. Further ones are only counted.
const MAX_LISTED_CAUSES: usize = 20;

/// Adds the held and parked events to the `waiting` count in each row of the UI's traffic table,
/// which omits them even while they are retried. A row describes one destination, or
/// the total of its sink if it names none.
fn with_parked(mut rows: Vec<Traffic>, obstacles: &[ObstacleStatus]) -> Vec<Traffic> {
    for row in &mut rows {
        for obstacle in obstacles.iter().filter(|it| it.sink == row.sink) {
            let row_includes_destination = row
                .destination
                .as_ref()
                .is_none_or(|destination| *destination == obstacle.destination);
            if row_includes_destination {
                row.waiting += obstacle.events;
                // `oldest` is the commit time of the row's oldest waiting event. The time at which
                // the obstacle began serves as an estimate of its events' commit time.
                row.oldest =
                    Some(row.oldest.map_or(obstacle.since, |oldest| oldest.min(obstacle.since)));
            }
        }
    }
    rows
}
