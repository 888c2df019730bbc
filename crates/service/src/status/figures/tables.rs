//! Defines the alert metrics of the outbox and schedule tables: their backlog, gaps and audit.

use pgoutbox_postgres_jobs::schedule::ScheduleStatus;
use pgoutbox_primitives::advice::{AUDIT, CHECK};
use pgoutbox_relay::status::state::ReportedFailure;

use super::relation::{EVENTS_DELAYED, Relation};
use super::relay::zero_after_handover;
use super::{Gauge, MetricDefinition, explain_delay, measured_value, no_symptom, one_if};
use crate::status::held_tables::held_tables;
use crate::status::{Explanation, ProblemKind as Kind, RankedGaps, Readings};

/// Counts the unprocessed rows of a polling relay.
pub(super) const UNSENT_EVENTS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.sample()?.unsent_events? as f64),
    value_for_rules: measured_value,
    symptom: |readings, formatted_value| {
        let headline = format!("the polled tables have {formatted_value} unprocessed rows");
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_postgres("Unprocessed rows in polled tables")),
};

/// Measures how far a Cassandra relay's consumer group is behind. Such a relay reads a row only
/// after a configured delay, which is not counted. A PostgreSQL relay has no value for this metric.
pub(super) const LAG_SECONDS: MetricDefinition = MetricDefinition {
    value: |readings| {
        let is_cassandra = readings.relay.consumer_group.is_some();
        if is_cassandra { readings.sample()?.lag.lag_seconds } else { None }
    },
    value_for_rules: measured_value,
    symptom: |readings, formatted_value| {
        let group = readings.relay.stream_name();
        let headline = format!("{group} is {formatted_value} behind, not counting its delay");
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_every_source("How far a Cassandra group is behind, without its delay")),
};

/// Counts the time buckets of a Cassandra outbox that have rows which the relay does not read.
pub(super) const UNREAD_BUCKETS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.sample()?.lag.unread.as_ref()?.buckets as f64),
    value_for_rules: measured_value,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::UnreadRows], EVENTS_DELAYED),
    gauge: Some(Gauge::for_every_source(
        "Cassandra buckets with rows that the relay does not read",
    )),
};

/// Counts the outbox tables with daily partitions that have none for tomorrow.
pub(super) const MISSING_PARTITIONS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.missing_partitions as f64),
    value_for_rules: measured_value,
    symptom: |_, formatted_value| {
        let detail = "their rows go to the default partition and must be deleted individually";
        let headline = format!("outbox tables without a partition for tomorrow: {formatted_value}");
        Some(
            Explanation::new(headline)
                .with_details([detail.to_owned()])
                .with_fix(format!("`{CHECK}`")),
        )
    },
    relation: Relation::new(&[], "delivery is unaffected, but retention becomes slower"),
    gauge: None,
};

/// Is 1 while the publication omits changes that the relay needs.
pub(super) const PUBLICATION_GAP: MetricDefinition = MetricDefinition {
    value: |readings| one_if(readings.relay.publication_gap.is_some()),
    value_for_rules: measured_value,
    symptom: |readings, _| {
        let gap = readings.relay.publication_gap.as_ref()?;
        let failure = ReportedFailure::new(&gap.reason, gap.fix.clone());
        Some(Explanation::new(gap.reason.clone()).with_fix(gap.fix.clone()).stating(failure))
    },
    relation: Relation::new(&[Kind::SlotLost, Kind::Halted], EVENTS_DELAYED),
    gauge: Some(Gauge::for_postgres("1 while the publication omits changes that the relay needs")),
};

pub(super) const TABLE_GAPS: MetricDefinition = MetricDefinition {
    value: |readings| count_with_held_tables(readings, &RankedGaps::all(&readings.sample()?.gaps)),
    value_for_rules: zero_after_handover,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::MissingColumn, Kind::Gap, Kind::Backfill], EVENTS_DELAYED),
    gauge: Some(Gauge::for_postgres("Gaps that wait for a backfill or an operator")),
};

/// Counts the gaps that the relay cannot repair without an operator.
pub(super) const MANUAL_TABLE_GAPS: MetricDefinition = MetricDefinition {
    value: |readings| {
        let gaps = &readings.sample()?.gaps;
        count_with_held_tables(readings, &RankedGaps::needing_operator(gaps))
    },
    value_for_rules: zero_after_handover,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::MissingColumn, Kind::Gap], EVENTS_DELAYED),
    gauge: Some(Gauge::for_postgres("Gaps that need an operator")),
};

/// Counts the ordering keys for which a resend may have delivered old events but not the newest
/// one.
pub(super) const INCOMPLETE_KEYS: MetricDefinition = MetricDefinition {
    value: |readings| {
        let incomplete_keys = &readings.sample()?.incomplete_keys.0;
        Some(incomplete_keys.len() as f64)
    },
    value_for_rules: measured_value,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::IncompleteKeys], "consumers may have outdated state"),
    gauge: Some(Gauge::for_postgres("Keys and tables that a resend may have left on an old event")),
};

/// Counts the processed rows for which the audit has found no receipt.
pub(super) const UNACCOUNTED_ROWS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.sample()?.receipts.as_ref()?.unaccounted_rows as f64),
    value_for_rules: zero_if_absent,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::UnaccountedRows], EVENTS_DELAYED),
    gauge: Some(Gauge::for_postgres("Processed rows without a receipt")),
};

/// Measures how far the background audit is behind the processed rows.
pub(super) const AUDIT_LAG_SECONDS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.sample()?.receipts.as_ref()?.audit_lag_seconds as f64),
    value_for_rules: zero_if_absent,
    symptom: |_, formatted_value| {
        let fix =
            format!("`{AUDIT}` names a table that cannot be read; otherwise raise `audit_budget`");
        let headline = format!("the audit is {formatted_value} behind the processed rows");
        Some(Explanation::new(headline).with_fix(fix))
    },
    relation: Relation::new(&[], "delivery is unaffected, but receipts accumulate"),
    gauge: Some(Gauge::for_postgres("How far the audit is behind the processed rows")),
};

/// Measures how long the oldest scheduled event has been due without being moved from its schedule
/// table to the outbox.
pub(super) const SCHEDULE_OVERDUE_SECONDS: MetricDefinition = MetricDefinition {
    value: |readings| Some(ScheduleStatus::totals(schedules(readings)?).overdue_seconds),
    value_for_rules: zero_if_absent,
    symptom: |_, formatted_value| {
        let headline = format!("scheduled events are {formatted_value} overdue");
        Some(Explanation::new(headline))
    },
    relation: Relation::new(&[Kind::ScheduleOverdue], EVENTS_DELAYED),
    gauge: Some(Gauge::for_postgres("How long the oldest overdue event has been due")),
};

/// Counts the schedule tables that have failed rows or cannot be used.
pub(super) const SCHEDULE_ERRORS: MetricDefinition = MetricDefinition {
    value: |readings| Some(ScheduleStatus::totals(schedules(readings)?).errors),
    value_for_rules: zero_if_absent,
    symptom: no_symptom,
    relation: Relation::new(&[Kind::ScheduleFailed], EVENTS_DELAYED),
    gauge: Some(Gauge::for_postgres("Schedule tables that have failed rows or cannot be used")),
};

/// Counts `gaps`, and each held table that is not among them. A hold thus fires the same alert
/// whether its events are parked or remain in their table.
///
/// A standby has no value, because it does not know the parked events.
fn count_with_held_tables(readings: &Readings, gaps: &RankedGaps<'_>) -> Option<f64> {
    if readings.relay.ownership.is_standby() {
        return None;
    }
    let held = held_tables(&readings.relay, readings.sample()?);
    let others = held.iter().filter(|table| !table.is_gap).count();
    Some(gaps.count() as f64 + others as f64)
}

/// Substitutes 0 if the sample lacks the value, because the relay has no receipts or no schedule
/// tables. With an unknown value, an alert would keep firing after that feature is turned off.
fn zero_if_absent(readings: &Readings, value: Option<f64>) -> Option<f64> {
    let has_sample = readings.sample().is_some();
    has_sample.then_some(value.unwrap_or(0.0))
}

/// Returns the status of each schedule table, or `None` without a sample or without such tables.
fn schedules(readings: &Readings) -> Option<&[ScheduleStatus]> {
    let schedules = readings.sample()?.schedules.as_slice();
    (!schedules.is_empty()).then_some(schedules)
}
