//! Defines the metrics that alert rules can check. Each has one [`MetricDefinition`], which
//! supplies the value for its Prometheus gauge and for the rules, the text of its alerts, and their
//! possible causes. All of these are computed from [`Readings`].
//!
//! The definitions in the submodules share the following:
//!
//! - A value of `None` means unknown, and neither fires nor resolves an alert. [`one_if`] converts
//!   a condition to 1 or 0.
//! - [`Readings::sample`] is the monitor's latest report, unless that is missing or outdated.
//! - [`measured_value`] gives the rules the value unchanged.
//! - [`no_symptom`] is for an alert that its cause describes fully, and [`explain_delay`] adds the
//!   oldest unsettled event to a headline.
//! - `Relation::new` takes an alert's possible causes and its effect. Constants such as
//!   [`Relation::DELAY`] are the relations that several metrics share, and [`LatentCauses`] says
//!   where to look if none of those causes is present.

// Relates an alert to the problems that can cause it.
mod relation;
// The next three modules define the metrics of the relay itself, of its replication slot, and of
// the outbox and schedule tables.
mod relay;
mod slot;
mod tables;

use pgoutbox_config::AlertMetric as M;
use pgoutbox_relay::status::state::{OldestUnsettledEvent, State};
use pgoutbox_routing::Destination;

pub(super) use self::relation::{LatentCauses, Relation};
use super::{Explanation, Readings};

/// How one alert metric is measured and explained.
pub(super) struct MetricDefinition {
    /// Measures the metric, as its gauge shows it. Returns `None` if it is unknown or does not
    /// apply.
    pub(super) value: fn(&Readings) -> Option<f64>,
    /// Converts the measured value into the one that alert rules check. An alert cannot resolve
    /// while its value is `None`, so this usually substitutes a healthy value where the metric
    /// does not apply, such as a lag of 0 for a missing slot.
    value_for_rules: fn(&Readings, Option<f64>) -> Option<f64>,
    /// Describes an alert, given the formatted value. Returns `None` if the description of its
    /// cause is enough, or if a rule fires on a healthy value, such as a window that is not
    /// full.
    pub(super) symptom: fn(&Readings, &str) -> Option<Explanation>,
    /// The problems that can cause an alert on this metric, and the alert's effect on delivery.
    pub(super) relation: Relation,
    /// The gauge that exports `value` under the metric's name. It is `None` if only the rules use
    /// the value, or if `/metrics` shows it in another form, such as one series per sink.
    pub(super) gauge: Option<Gauge>,
}

impl MetricDefinition {
    pub(super) fn of(metric: M) -> Self {
        match metric {
            M::WindowEvents => relay::WINDOW_EVENTS,
            M::WindowBytes => relay::WINDOW_BYTES,
            M::WindowFull => relay::WINDOW_FULL,
            M::ParkedEvents => relay::PARKED_EVENTS,
            M::ParkedBytes => relay::PARKED_BYTES,
            M::ParkedKeys => relay::PARKED_KEYS,
            M::ParkedShare => relay::PARKED_SHARE,
            M::DeadEvents => relay::DEAD_EVENTS,
            M::WaitingEvents => relay::WAITING_EVENTS,
            M::OldestUnacknowledgedSeconds => relay::OLDEST_UNACKNOWLEDGED_SECONDS,
            M::SecondsSinceDelivery => relay::SECONDS_SINCE_DELIVERY,
            M::SecondsSinceConfirm => relay::SECONDS_SINCE_CONFIRM,
            M::FailuresPerMinute => relay::FAILURES_PER_MINUTE,
            M::SinksDisconnected => relay::SINKS_DISCONNECTED,
            M::SinksBlocked => relay::SINKS_BLOCKED,
            M::PartitionsChanged => relay::PARTITIONS_CHANGED,
            M::TopicsRecreated => relay::TOPICS_RECREATED,
            M::RelayActive => relay::RELAY_ACTIVE,
            M::Halted => relay::HALTED,
            M::InactiveShards => relay::INACTIVE_SHARDS,
            M::Resharding => relay::RESHARDING,
            M::IndefinitePauseSeconds => relay::INDEFINITE_PAUSE_SECONDS,
            M::ReloadRefused => relay::RELOAD_REFUSED,
            M::SlotConfirmedLagBytes => slot::SLOT_CONFIRMED_LAG_BYTES,
            M::SlotUnreadWalBytes => slot::SLOT_UNREAD_WAL_BYTES,
            M::SlotLagSeconds => slot::SLOT_LAG_SECONDS,
            M::SlotRetainedWalBytes => slot::SLOT_RETAINED_WAL_BYTES,
            M::SlotUnlimitedWalBytes => slot::SLOT_UNLIMITED_WAL_BYTES,
            M::SlotSafeWalBytes => slot::SLOT_SAFE_WAL_BYTES,
            M::SlotSecondsToExhaustion => slot::SLOT_SECONDS_TO_EXHAUSTION,
            M::SlotSecondsToFullDisk => slot::SLOT_SECONDS_TO_FULL_DISK,
            M::SlotCatalogXminAge => slot::SLOT_CATALOG_XMIN_AGE,
            M::SlotWalStatus => slot::SLOT_WAL_STATUS,
            M::SlotActive => slot::SLOT_ACTIVE,
            M::WalsenderSynchronous => slot::WALSENDER_SYNCHRONOUS,
            M::HoldingTransactionSeconds => slot::HOLDING_TRANSACTION_SECONDS,
            M::SlotUnsynchronizedStandbys => slot::SLOT_UNSYNCHRONIZED_STANDBYS,
            M::OtherPrimaries => slot::OTHER_PRIMARIES,
            M::MonitorUp => slot::MONITOR_UP,
            M::UnsentEvents => tables::UNSENT_EVENTS,
            M::LagSeconds => tables::LAG_SECONDS,
            M::UnreadBuckets => tables::UNREAD_BUCKETS,
            M::MissingPartitions => tables::MISSING_PARTITIONS,
            M::PublicationGap => tables::PUBLICATION_GAP,
            M::TableGaps => tables::TABLE_GAPS,
            M::ManualTableGaps => tables::MANUAL_TABLE_GAPS,
            M::IncompleteKeys => tables::INCOMPLETE_KEYS,
            M::UnaccountedRows => tables::UNACCOUNTED_ROWS,
            M::AuditLagSeconds => tables::AUDIT_LAG_SECONDS,
            M::ScheduleOverdueSeconds => tables::SCHEDULE_OVERDUE_SECONDS,
            M::ScheduleErrors => tables::SCHEDULE_ERRORS,
        }
    }
}

/// How an alert metric appears in `/metrics`.
pub(super) struct Gauge {
    pub(super) help: &'static str,
    /// Whether only a relay with a PostgreSQL source has the gauge.
    pub(super) needs_postgres: bool,
}

impl Gauge {
    const fn for_every_source(help: &'static str) -> Self {
        Self { help, needs_postgres: false }
    }

    const fn for_postgres(help: &'static str) -> Self {
        Self { help, needs_postgres: true }
    }
}

impl Readings {
    /// The value that rules compare with their threshold. It is `None` if unknown, and infinite if
    /// there is no limit to reach.
    pub fn rule_value(&self, metric: M) -> Option<f64> {
        // A delay is expected while every sink is paused, and shortly afterwards, so it must not
        // fire an alert.
        if self.is_delay_expected && measures_only_delay(metric) {
            return Some(0.0);
        }
        let definition = MetricDefinition::of(metric);
        let measured = (definition.value)(self);
        (definition.value_for_rules)(self, measured)
    }

    /// Whether it is too early for a healthy value to resolve a firing alert. A relay that is
    /// stopping or has just started can look healthy although the fault persists.
    /// `predates_reload` says whether the alert began before the last configuration reload.
    pub fn is_provisional(&self, metric: M, predates_reload: bool) -> bool {
        match metric {
            // The list is empty until the relay has reported its sinks.
            M::SinksDisconnected => self.relay.sinks.is_empty(),
            // A relay that is starting may not have read the pauses yet.
            M::IndefinitePauseSeconds => matches!(self.relay.state, State::Starting { .. }),
            M::Halted => {
                // The default is the initial `Starting` state, in which the relay has not yet had
                // the chance to halt again.
                let has_just_started = self.relay.state == State::default();
                matches!(self.relay.state, State::Stopping { .. }) || has_just_started
            }
            // A reload starts a new relay, in which these metrics begin at zero even if a sink is
            // still broken. So they cannot resolve an alert from before the reload
            // while that relay is warming up, that is, has run too briefly to notice the fault.
            M::WindowEvents
            | M::WindowBytes
            | M::WindowFull
            | M::WaitingEvents
            | M::OldestUnacknowledgedSeconds
            | M::SecondsSinceDelivery
            | M::SecondsSinceConfirm
            | M::FailuresPerMinute
            | M::SinksBlocked => predates_reload && self.is_warming_up,
            _ => false,
        }
    }
}

/// Whether `metric` says only that events are late, as they must be while every sink is paused. A
/// metric of WAL, disk space or the parking limits does not belong here.
fn measures_only_delay(metric: M) -> bool {
    matches!(
        metric,
        M::WindowEvents
            | M::WindowBytes
            | M::WindowFull
            | M::UnsentEvents
            | M::OldestUnacknowledgedSeconds
            | M::SlotLagSeconds
            | M::SecondsSinceConfirm
            | M::ScheduleOverdueSeconds
    )
}

/// Serves as `value_for_rules` for a metric whose rules check the measured value itself.
fn measured_value(_: &Readings, value: Option<f64>) -> Option<f64> {
    value
}

/// Serves as `symptom` for a metric whose alerts are fully described by their cause.
fn no_symptom(_: &Readings, _: &str) -> Option<Explanation> {
    None
}

/// Describes a delay. The details name the oldest unsettled event, which holds back the confirmed
/// position.
fn explain_delay(readings: &Readings, headline: String) -> Explanation {
    Explanation::new(headline)
        .with_details(readings.relay.blocked_by.as_ref().map(describe_oldest_event))
}

fn describe_oldest_event(
    OldestUnsettledEvent { event, sink, destination, .. }: &OldestUnsettledEvent,
) -> String {
    let destination = Destination::label(destination);
    match sink.as_str() {
        // An event without a route has no sink.
        "" => format!("event `{event}` holds back the confirmed position"),
        sink => format!(
            "event `{event}` to `{destination}` of sink `{sink}` holds back the confirmed position"
        ),
    }
}

/// Returns 1 or 0 as the known value of a metric.
pub(super) fn one_if(is_set: bool) -> Option<f64> {
    Some(f64::from(u8::from(is_set)))
}

#[cfg(test)]
mod tests;
