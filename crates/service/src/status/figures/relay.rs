//! Defines the alert metrics of the relay itself: its window, parked events, sinks, shards, pauses
//! and reloads.
//!
//! `readings.relay.parked.table()` is `None` while the totals of `pgoutbox.parked` are unknown.
//!
//! Rules on the number of parked events or keys ignore those that wait for a paused sink
//! ([`parked_without_pauses`]). Rules on disk space and the parking limits count them, because a
//! pause does not make those harmless. A *handover* here is a takeover by another instance.

use pgoutbox_primitives::metrics::FailureCount;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::unit::{counted, show_bytes};
use pgoutbox_relay::status::state::{Clause, MergedObstacle, ParkedStatus, ReportedFailure, State};

use super::relation::{EVENTS_DELAYED, LatentCauses, Relation};
use super::slot::SLOT_WAL_STATUS;
use super::{Gauge, MetricDefinition, explain_delay, measured_value, no_symptom, one_if};
use crate::status::explanation::MAX_LISTED_ITEMS;
use crate::status::explanation::RAISE_PARKING_LIMITS;
use crate::status::pauses::{
    oldest_indefinite_pause, parked_without_pauses, unpaused_events, unpaused_sinks,
};
use crate::status::{Explanation, ProblemKind as Kind, Readings, oldest_unsettled_seconds};

/// How long an instance must be a standby before it assumes that another instance has taken over. A
/// shorter time proves nothing: after a lost connection, the instance's own previous walsender can
/// hold the slot for another 15 s.
const HANDOVER_SECONDS: f64 = 30.0;

pub(super) const WINDOW_EVENTS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.relay.window_events as f64),
    value_for_rules: measured_value,
    symptom: |readings, formatted_value| {
        let headline = format!("{formatted_value} events have been read but not settled");
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_every_source("Events read but not settled")),
};

pub(super) const WINDOW_BYTES: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.relay.window_bytes as f64),
    value_for_rules: measured_value,
    symptom: |readings, formatted_value| {
        let headline = format!("{formatted_value} of events have been read but not settled");
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_every_source("Memory held by unsettled events")),
};

pub(super) const WINDOW_FULL: MetricDefinition = MetricDefinition {
    value: |readings| one_if(readings.relay.window_full),
    value_for_rules: measured_value,
    symptom: |readings, _| {
        readings.relay.window_full.then(|| explain_delay(readings, "the window is full".to_owned()))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_every_source("1 while the window is full of undeliverable events")),
};

pub(super) const PARKED_EVENTS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.relay.parked.table()?.complete() as f64),
    value_for_rules: |readings, _| {
        let parked = parked_without_pauses(&readings.relay);
        zero_after_handover(readings, parked.table().map(|table| table.complete() as f64))
    },
    symptom: |readings, _| {
        Some(explain_parked_totals(readings, &parked_without_pauses(&readings.relay)))
    },
    relation: Relation::REJECTION,
    gauge: Some(Gauge::for_every_source("Parked events awaiting delivery")),
};

pub(super) const PARKED_BYTES: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.relay.parked.table()?.bytes as f64),
    value_for_rules: zero_after_handover,
    symptom: |readings, _| Some(explain_parked_totals(readings, &readings.relay.parked)),
    relation: Relation::REJECTION,
    gauge: Some(Gauge::for_every_source("Bytes of parked and dead-lettered events")),
};

pub(super) const PARKED_KEYS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.relay.parked.table()?.keys as f64),
    value_for_rules: |readings, _| {
        let parked = parked_without_pauses(&readings.relay);
        zero_after_handover(readings, parked.table().map(|table| table.keys as f64))
    },
    symptom: |readings, _| {
        Some(explain_parked_totals(readings, &parked_without_pauses(&readings.relay)))
    },
    relation: Relation::REJECTION,
    gauge: Some(Gauge::for_every_source("Ordering keys with parked events")),
};

/// Measures how full the parking table is, from 0 to 1.
pub(super) const PARKED_SHARE: MetricDefinition = MetricDefinition {
    value: |readings| readings.relay.parked.fill_ratio(),
    value_for_rules: zero_after_handover,
    symptom: |readings, _| Some(explain_parking_limits(readings)),
    relation: Relation::REJECTION,
    gauge: Some(Gauge::for_every_source(
        "Used fraction of the closer parking limit (events or bytes)",
    )),
};

pub(super) const DEAD_EVENTS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.relay.parked.table()?.dead as f64),
    value_for_rules: zero_after_handover,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::DeadEvents], "consumers do not get these events"),
    gauge: Some(Gauge::for_every_source("Dead events in the table of parked events")),
};

/// Counts the events that are held in memory.
pub(super) const WAITING_EVENTS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.relay.parked.waiting as f64),
    value_for_rules: |readings, _| Some(parked_without_pauses(&readings.relay).waiting as f64),
    symptom: |readings, formatted_value| {
        let headline = format!("{formatted_value} events are waiting in memory");
        Some(explain_rejection(readings, headline))
    },
    relation: Relation::REJECTION,
    gauge: Some(Gauge::for_every_source(
        "Events in memory that were rejected or wait behind a rejected event",
    )),
};

pub(super) const OLDEST_UNACKNOWLEDGED_SECONDS: MetricDefinition = MetricDefinition {
    value: |readings| Some(oldest_unsettled_seconds(&readings.relay, readings.time).unwrap_or(0.0)),
    value_for_rules: measured_value,
    symptom: |readings, formatted_value| {
        let headline = format!("the oldest unsettled event was committed {formatted_value} ago");
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_every_source("Age of the oldest unsettled commit")),
};

pub(super) const SECONDS_SINCE_DELIVERY: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.seconds_since_delivery),
    value_for_rules: measured_value,
    symptom: |readings, formatted_value| {
        let unpaused = unpaused_events(&readings.relay);
        let events = match readings.relay.parked.incomplete() {
            0 => unpaused.to_string(),
            count => format!("{count} incomplete and {} others", unpaused.saturating_sub(count)),
        };
        let headline = format!(
            "no event has been acknowledged for {formatted_value} although {events} are waiting"
        );
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY_OR_REJECTION,
    gauge: None,
};

pub(super) const SECONDS_SINCE_CONFIRM: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.seconds_since_confirm),
    value_for_rules: measured_value,
    symptom: |readings, formatted_value| {
        let slot = readings.relay.stream_name();
        let position = &readings.relay.confirmed;
        let headline = format!(
            "the confirmed position of {slot} has been {position} for {formatted_value} although the WAL grew"
        );
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY,
    gauge: None,
};

pub(super) const FAILURES_PER_MINUTE: MetricDefinition = MetricDefinition {
    value: |readings| {
        // This uses `fold`, because `sum` returns -0 for an empty iterator of floats.
        Some(readings.failures.iter().fold(0.0, |sum, failures| sum + failures.total))
    },
    value_for_rules: measured_value,
    symptom: |readings, formatted_value| {
        let headline = format!("{formatted_value} deliveries failed within a minute");
        Some(
            Explanation::new(headline)
                .with_details(readings.failures.iter().map(describe_failures)),
        )
    },
    // The failures are counted for a minute after a recovery, when nothing is delayed any more.
    relation: Relation {
        effect: "failed deliveries are retried, and count here for a minute",
        ..Relation::REJECTION
    },
    gauge: None,
};

pub(super) const SINKS_DISCONNECTED: MetricDefinition = MetricDefinition {
    value: |readings| {
        Some(unpaused_sinks(&readings.relay).filter(|sink| !sink.connected).count() as f64)
    },
    value_for_rules: measured_value,
    symptom: no_symptom,
    relation: Relation {
        causes: &[Kind::SinkDown],
        latent: LatentCauses::Sinks,
        effect: EVENTS_DELAYED,
    },
    gauge: None,
};

pub(super) const SINKS_BLOCKED: MetricDefinition = MetricDefinition {
    value: |readings| {
        let connected = unpaused_sinks(&readings.relay).filter(|sink| sink.connected);
        Some(connected.filter(|sink| readings.relay.is_blocked(sink)).count() as f64)
    },
    value_for_rules: measured_value,
    symptom: no_symptom,
    relation: Relation {
        causes: &[Kind::SinkDown, Kind::Parked, Kind::Blocked, Kind::Halted],
        latent: LatentCauses::Sinks,
        effect: EVENTS_DELAYED,
    },
    gauge: None,
};

pub(super) const PARTITIONS_CHANGED: MetricDefinition = MetricDefinition {
    value: |readings| Some(changed_topics(readings).count() as f64),
    value_for_rules: measured_value,
    symptom: |readings, _| {
        let topics: Vec<_> = changed_topics(readings)
            .take(MAX_LISTED_ITEMS)
            .map(|topic| format!("`{topic}`"))
            .collect();
        if topics.is_empty() {
            return None;
        }
        let topics = topics.join(", ");
        let headline = format!("the partition count of {topics} changed, which remaps keys");
        Some(Explanation::new(headline))
    },
    relation: Relation::new(&[], "consumers may see the events of a key out of order"),
    gauge: None,
};

pub(super) const TOPICS_RECREATED: MetricDefinition = MetricDefinition {
    value: |readings| {
        let relay = &readings.relay;
        Some(relay.recreated_topics().chain(relay.recreated_exchanges()).count() as f64)
    },
    value_for_rules: measured_value,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::TopicRecreated], "consumers may miss events"),
    gauge: None,
};

pub(super) const RELAY_ACTIVE: MetricDefinition = MetricDefinition {
    value: |readings| one_if(has_active_relay(readings)),
    value_for_rules: measured_value,
    symptom: |readings, _| {
        if has_active_relay(readings) {
            return None;
        }
        Some(Explanation::new(format!("no relay is reading {}", readings.relay.stream_name())))
    },
    relation: Relation::DELAY,
    gauge: None,
};

/// For rules, a lost slot counts as a halt as soon as the monitor sees it. The loss thus raises the
/// same alert whether the monitor or the relay is the first to notice.
pub(super) const HALTED: MetricDefinition = MetricDefinition {
    value: |readings| match readings.relay.state {
        State::Starting { .. } => one_if(sabotage::active(sabotage::Fault::PageWhileStarting)),
        ref state => one_if(matches!(state, State::Halted { .. })),
    },
    value_for_rules: |readings, value| {
        if !readings.is_slot_lost() {
            return value;
        }
        // A relay that has begun to stream since the sample may have replaced the slot.
        let relay = &readings.relay;
        let is_sample_older = readings.monitor.lag.looked_at < Some(relay.state_since);
        if relay.state == State::Streaming && is_sample_older { None } else { Some(1.0) }
    },
    symptom: |readings, formatted_value| match readings.relay.state {
        State::Halted { .. } => None,
        _ if readings.is_slot_lost() => (SLOT_WAL_STATUS.symptom)(readings, formatted_value),
        _ => None,
    },
    relation: Relation::new(&[Kind::SlotLost, Kind::Halted], EVENTS_DELAYED),
    gauge: None,
};

pub(super) const INACTIVE_SHARDS: MetricDefinition = MetricDefinition {
    value: |readings| {
        Some(readings.sample()?.shards.as_ref().map_or(0.0, |set| set.inactive.len() as f64))
    },
    value_for_rules: measured_value,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::ShardStopped], EVENTS_DELAYED),
    gauge: Some(Gauge::for_postgres("Shards of the set without a running relay")),
};

pub(super) const RESHARDING: MetricDefinition = MetricDefinition {
    value: |readings| {
        one_if(readings.sample()?.shards.as_ref().is_some_and(|set| set.resharding_to.is_some()))
    },
    value_for_rules: measured_value,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::Resharding], "unused slots may retain WAL"),
    gauge: Some(Gauge::for_postgres("1 while a reshard is unfinished")),
};

pub(super) const INDEFINITE_PAUSE_SECONDS: MetricDefinition = MetricDefinition {
    value: |readings| {
        let pause = oldest_indefinite_pause(&readings.relay);
        Some(pause.map_or(0.0, |pause| readings.time.seconds_since(pause.since)))
    },
    value_for_rules: measured_value,
    symptom: |_, formatted_value| {
        Some(Explanation::new(format!("the pause has lasted {formatted_value} and has no expiry")))
    },
    relation: Relation::new(&[Kind::Paused], EVENTS_DELAYED),
    gauge: Some(Gauge::for_postgres("Age of the oldest pause without an expiry")),
};

pub(super) const RELOAD_REFUSED: MetricDefinition = MetricDefinition {
    value: |readings| one_if(readings.reload.refused_since.is_some()),
    value_for_rules: measured_value,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::ReloadRefused], "the relay keeps its previous configuration"),
    gauge: Some(Gauge::for_every_source("1 from a refused reload until one succeeds")),
};

/// Substitutes 0 once this relay has been a standby for [`HANDOVER_SECONDS`]. It suits a value that
/// only the active relay knows, whose alerts would otherwise keep firing on the standby.
pub(super) fn zero_after_handover(readings: &Readings, value: Option<f64>) -> Option<f64> {
    let is_standby = readings.relay.ownership.is_standby();
    let seconds_in_state = readings.time.seconds_since(readings.relay.state_since);
    if is_standby && seconds_in_state >= HANDOVER_SECONDS { Some(0.0) } else { value }
}

/// Whether this relay is active, or stands by for one that is.
fn has_active_relay(readings: &Readings) -> bool {
    readings.relay.ownership.is_owner() || readings.relay.ownership.is_standby()
}

/// Returns the topics whose partition count has changed recently.
fn changed_topics(readings: &Readings) -> impl Iterator<Item = &String> {
    readings.relay.sinks.iter().flat_map(|sink| &sink.changed_topics)
}

fn explain_parked_totals(readings: &Readings, parked: &ParkedStatus) -> Explanation {
    let events = counted(parked.complete(), "event");
    let keys = counted(parked.keys, "key");
    let bytes = show_bytes(parked.bytes as f64);
    let headline = match parked.incomplete() {
        0 if parked.events == 1 => format!("{events} with {keys} is parked ({bytes})"),
        0 => format!("{events} with {keys} are parked ({bytes})"),
        count => {
            let incomplete = counted(count, "incomplete event");
            format!("{events} and {incomplete} with {keys} are parked ({bytes})")
        }
    };
    explain_rejection(readings, headline)
}

fn explain_parking_limits(readings: &Readings) -> Explanation {
    let parked = &readings.relay.parked;
    let headline = format!(
        "{} of at most {} events are parked, using {} of at most {}",
        // This includes the dead letters, which also count towards the limit.
        parked.stored(),
        parked.max_events,
        show_bytes(parked.bytes as f64),
        show_bytes(parked.max_bytes as f64)
    );
    explain_rejection(readings, headline).with_fix(RAISE_PARKING_LIMITS.to_owned())
}

/// Describes parked or waiting events, with what keeps them from being delivered or stored.
fn explain_rejection(readings: &Readings, headline: String) -> Explanation {
    let parked = parked_without_pauses(&readings.relay);
    let obstacles = MergedObstacle::list(&parked.obstacles).into_iter().map(|merged| {
        let failure = (!merged.total.catching_up).then(|| merged.total.failure());
        Clause::new(merged.describe_events(readings.time), failure)
    });
    let write_failure = parked.failure.as_ref().map(|error| {
        Clause::new("cannot park events", ReportedFailure::new(error, /* fix */ None))
    });
    Explanation::new(headline).with_clauses(obstacles).with_clauses(write_failure)
}

fn describe_failures(FailureCount { sink, reason, total }: &FailureCount) -> String {
    match sink.as_str() {
        "" => format!("{total} without a route: {reason}"),
        sink => format!("{total} in sink `{sink}`: {reason}"),
    }
}
