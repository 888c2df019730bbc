//! Builds the gauges of `/metrics` from the relay's status and from the report of the monitor. The
//! gauges are created for each scrape, so ages are current. A value of `None` means unknown, and
//! its gauge is then omitted from the response.
//!
//! The gauge of an alert metric takes its value from the same [`MetricDefinition`] as the rules.
//! `one_if` converts a condition to a known value of 1 or 0.

use pgoutbox_config::{AlertMetric, WAL_STATUSES};
use pgoutbox_postgres::monitor::{SlotReport, SlotStatistics};
use pgoutbox_postgres_jobs::schedule::ScheduleStatus;
use pgoutbox_postgres_state::LossCause;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::{ParkedStatus, RelayStatus, SinkStatus, State};
use prometheus::{Error, GaugeVec, Opts};

use super::figures::{Gauge, MetricDefinition, one_if};
use super::pauses::parked_without_pauses;
use super::{RankedGaps, Readings};

type Gauges = Vec<Result<GaugeVec, Error>>;

/// Builds all gauges that apply to the relay's backend.
pub(super) fn gauges(readings: &Readings) -> Result<Vec<GaugeVec>, Error> {
    let is_postgres = readings.relay.consumer_group.is_none();
    let mut gauges =
        vec![alert_metric_gauges(readings, is_postgres), relay_gauges(&readings.relay)];
    if is_postgres {
        // Without a current sample, an empty report makes all of the monitor's values unknown.
        let unknown = SlotReport::default();
        let monitor = readings.sample().unwrap_or(&unknown);
        gauges.extend([
            pause_gauges(&readings.relay),
            incomplete_gauges(&readings.relay),
            slot_gauges(monitor),
            server_gauges(monitor),
            gap_gauges(monitor),
            receipt_gauges(monitor, readings.time),
            schedule_gauges(&monitor.schedules),
        ]);
    }
    gauges.into_iter().flatten().collect()
}

fn alert_metric_gauges(readings: &Readings, is_postgres: bool) -> Gauges {
    let mut gauges = Vec::new();
    for metric in AlertMetric::all() {
        let definition = MetricDefinition::of(metric);
        let Some(Gauge { help, needs_postgres }) = definition.gauge else { continue };
        if is_postgres || !needs_postgres {
            let value = (definition.value)(readings);
            gauges.push(gauge(metric.name(), help, value));
        }
    }
    gauges
}

fn relay_gauges(relay: &RelayStatus) -> Gauges {
    let state = |name| (name, one_if(name == relay.state.name()));
    let by_sink = |name, help, is_set: &dyn Fn(&SinkStatus) -> bool| {
        let values = relay.sinks.iter().map(|sink| (&*sink.name, one_if(is_set(sink))));
        labeled_gauge(name, help, "sink", values)
    };
    vec![
        labeled_gauge(
            "build_info",
            "Always 1; the label gives the pgoutbox version",
            "version",
            [(env!("CARGO_PKG_VERSION"), Some(1.0))],
        ),
        gauge("active", "1 while this relay is the active one", one_if(relay.ownership.is_owner())),
        labeled_gauge("state", "1 for the current state", "state", State::NAMES.map(state)),
        gauge(
            "wal_pressure",
            "1 while an outage has exceeded the WAL budget",
            relay.wal_budget.and_then(|budget| one_if(budget.state.is_under_pressure())),
        ),
        by_sink("sink_connected", "1 while the broker is connected", &|sink: &SinkStatus| {
            sink.connected
        }),
        by_sink(
            "sink_blocked",
            "1 while the sink or one of its destinations is blocked",
            &|sink: &SinkStatus| relay.is_blocked(sink),
        ),
        by_sink(
            "sink_breaker_open",
            "1 while a circuit breaker of the sink or its destinations is open",
            &|sink: &SinkStatus| !sink.open_breakers.is_empty(),
        ),
        by_sink(
            "sink_throttled",
            "1 while the sink works but limits the rate of delivery",
            &|sink: &SinkStatus| sink.throttled.is_some(),
        ),
        by_sink(
            "partitions_changed",
            "1 after a topic's partition count changed",
            &|sink: &SinkStatus| !sink.changed_topics.is_empty(),
        ),
        by_sink(
            "topics_recreated",
            "1 after a topic or exchange was recreated or truncated",
            &|sink: &SinkStatus| {
                !sink.recreated_topics.is_empty() || !sink.recreated_exchanges.is_empty()
            },
        ),
    ]
}

/// Builds the gauges with which the Prometheus rules ignore a paused sink and its events.
fn pause_gauges(relay: &RelayStatus) -> Gauges {
    let mut flags = Vec::new();
    let mut events = Vec::new();
    for sink in &relay.sinks {
        let pause = relay.paused.iter().find(|pause| pause.sink == sink.name);
        flags.push((sink.name.as_str(), one_if(pause.is_some())));
        events.push((sink.name.as_str(), Some(pause.map_or(0.0, |pause| pause.events as f64))));
    }
    let other_events = parked_without_pauses(relay).events;
    let parked = relay.parked.table().map(|table| table.events.saturating_sub(other_events));
    vec![
        labeled_gauge("sink_paused", "1 while an operator has paused the sink", "sink", flags),
        labeled_gauge("paused_events", "Events that wait for a paused sink", "sink", events),
        gauge("paused_parked_events", "Parked events that a pause explains", to_f64(parked)),
    ]
}

fn incomplete_gauges(relay: &RelayStatus) -> Gauges {
    let events = relay.parked.table().map(ParkedStatus::incomplete);
    vec![gauge("incomplete_events", "Parked events without an ID or payload", to_f64(events))]
}

fn slot_gauges(monitor: &SlotReport) -> Gauges {
    let missing_slot = SlotStatistics::default();
    let slot = monitor.slot.as_ref().unwrap_or(&missing_slot);
    let inactive = monitor.slot.as_ref().map(|slot| slot.inactive_seconds);
    let wal_status = |name| (name, one_if(slot.wal_status.as_deref() == Some(name)));
    let has_sample = monitor.lag.looked_at.is_some();
    let statuses = if has_sample { WAL_STATUSES.map(wal_status).to_vec() } else { Vec::new() };
    // `decoding` maps the counters of `pg_stat_replication_slots` to their values, if they are
    // known.
    let decoding = slot.decoding.iter().flatten();
    let decoding = decoding.map(|(counter, value)| (counter.as_str(), to_f64(Some(*value))));
    let sampled_flag = |is_set: bool| if has_sample { one_if(is_set) } else { None };
    // A column that is NULL, or that this server version lacks, counts as false.
    let nullable_flag = |is_set: Option<bool>| sampled_flag(is_set == Some(true));

    vec![
        gauge("slot_inactive_seconds", "Seconds since the slot became inactive", inactive),
        gauge(
            "slot_invalidated",
            "1 if the slot is invalidated",
            sampled_flag(slot.invalidation_reason.is_some()),
        ),
        gauge(
            "slot_conflicting",
            "1 if the slot conflicts with recovery",
            nullable_flag(slot.conflicting),
        ),
        gauge(
            "slot_failover",
            "1 if the slot is enabled for synchronization to standbys",
            nullable_flag(slot.failover),
        ),
        gauge(
            "slot_synced",
            "1 if the slot was synchronized from a primary",
            nullable_flag(slot.synced),
        ),
        labeled_gauge("slot_wal_status", "1 for the slot's wal_status", "status", statuses),
        labeled_gauge(
            "slot_decoding",
            "Counters of pg_stat_replication_slots",
            "counter",
            decoding,
        ),
    ]
}

fn server_gauges(monitor: &SlotReport) -> Gauges {
    let walsender = monitor.walsender.clone().unwrap_or_default();
    let lags = [
        ("sent", to_f64(walsender.sent_lag_bytes)),
        ("write", to_f64(walsender.write_lag_bytes)),
        ("flush", to_f64(walsender.flush_lag_bytes)),
    ];
    let by_slot = |name, help, value_of: fn(&SlotStatistics) -> Option<f64>| {
        let values = monitor.other_slots.iter().map(|slot| (&*slot.name, value_of(slot)));
        labeled_gauge(name, help, "slot", values)
    };
    vec![
        gauge(
            "inbox_duplicates",
            "Duplicates detected by the consumer inbox",
            to_f64(monitor.inbox_duplicates),
        ),
        gauge(
            "wal_bytes_per_second",
            "Rate at which the server writes WAL",
            monitor.wal_bytes_per_second,
        ),
        gauge(
            "slot_spill_file_bytes",
            "Size of the slot's spill files",
            to_f64(monitor.spill_file_bytes),
        ),
        labeled_gauge("walsender_lag_bytes", "Walsender lag in bytes of WAL", "stage", lags),
        by_slot("other_slot_active", "1 while another slot is active", |slot| one_if(slot.active)),
        by_slot(
            "other_slot_retained_wal_bytes",
            "Bytes of WAL retained for another slot",
            |slot| to_f64(slot.retained_wal_bytes),
        ),
        by_slot(
            "other_slot_safe_wal_bytes",
            "Bytes of WAL that can be written before another slot may be lost",
            |slot| to_f64(slot.safe_wal_size),
        ),
    ]
}

/// Builds the gauges of gaps and backfills. They have no label per table, since there may be
/// thousands of tables.
fn gap_gauges(monitor: &SlotReport) -> Gauges {
    // `RankedGaps` is used here only to add up the rows of all gaps.
    let gaps = RankedGaps::all(&monitor.gaps);
    let has_sample = monitor.lag.looked_at.is_some();
    let if_sampled = |value: Option<u64>| if has_sample { to_f64(value) } else { None };
    let is_backfilling = monitor.backfill.is_some();
    vec![
        gauge(
            "backfilling",
            "1 while a backfill is running",
            if_sampled(Some(u64::from(is_backfilling))),
        ),
        gauge(
            "backfill_remaining_rows",
            "Rows that the running backfill has yet to send",
            if_sampled(monitor.backfill.and_then(|it| it.rows_left())),
        ),
        gauge(
            "table_gap_rows",
            "Lower bound of the unprocessed rows in gaps",
            if_sampled(gaps.rows()),
        ),
    ]
}

fn schedule_gauges(schedules: &[ScheduleStatus]) -> Gauges {
    let totals = ScheduleStatus::totals(schedules);
    let overdue = (!schedules.is_empty()).then_some(totals.overdue_rows);
    let failed = (!schedules.is_empty()).then_some(totals.failed_rows);
    vec![
        gauge(
            "schedule_overdue_rows",
            "Scheduled events that have been due for over 10 s",
            overdue,
        ),
        gauge("schedule_failed_rows", "Scheduled events that the outbox has rejected", failed),
    ]
}

fn receipt_gauges(monitor: &SlotReport, now: Timestamp) -> Gauges {
    let receipts = monitor.receipts.as_ref();
    // The audit has checked the rows before `accounted_until`, and those before the receipt horizon
    // need no check. So all rows up to the later of the two times are accounted for. If only
    // one time is known, `max` returns it, because `None` sorts first.
    let accounted_until = receipts.and_then(|status| status.accounted_until.max(status.horizon));
    // Each loss of receipts is recorded as one exemption, which excuses the affected rows from the
    // audit.
    let exemptions = |cause: LossCause| {
        Some(receipts?.exemptions.iter().filter(|it| it.cause == cause).count() as f64)
    };
    vec![
        labeled_gauge(
            "receipt_exemptions",
            "Losses of receipts whose rows are exempt from the audit",
            "cause",
            [
                ("write_failure", exemptions(LossCause::WriteFailure)),
                ("failover", exemptions(LossCause::Failover)),
            ],
        ),
        gauge(
            "accounted_age_seconds",
            "Age of the newest commit that the audit has accounted for",
            accounted_until.map(|it| now.seconds_since(it)),
        ),
    ]
}

/// Creates a gauge without labels, which is omitted from the response if `value` is unknown.
fn gauge(name: &str, help: &str, value: Option<f64>) -> Result<GaugeVec, Error> {
    let gauge = GaugeVec::new(Opts::new(name, help), &[])?;
    if let Some(value) = value {
        gauge.with_label_values::<&str>(&[]).set(value);
    }
    Ok(gauge)
}

/// Creates a gauge with one label. `values` pairs each value of that label with the gauge's value,
/// if that is known.
fn labeled_gauge<'a>(
    name: &str,
    help: &str,
    label: &str,
    values: impl IntoIterator<Item = (&'a str, Option<f64>)>,
) -> Result<GaugeVec, Error> {
    let gauge = GaugeVec::new(Opts::new(name, help), &[label])?;
    for (label_value, value) in values {
        if let Some(value) = value {
            gauge.with_label_values(&[label_value]).set(value);
        }
    }
    Ok(gauge)
}

fn to_f64(integer: Option<impl Into<i128>>) -> Option<f64> {
    integer.map(|integer| integer.into() as f64)
}
