//! The gauges that follow from what the relay and the slot's monitor publish. They are made when they are
//! asked for, so ages are of that moment, and a figure that is not known has no sample.

use prometheus::{Error, GaugeVec, Opts};

use super::{RankedGaps, confirmed_lag, oldest_age};
use crate::config::WAL_STATUSES;
use crate::postgres::jobs::schedule::ScheduleStatus;
use crate::postgres::monitor::{SlotFigures, SlotReport};
use crate::postgres::store::state::LossCause;
use crate::primitives::timestamp::Timestamp;
use crate::relay::report::state::{ParkedStatus, RelayStatus, SinkStatus, State};

type Gauges = Vec<Result<GaugeVec, Error>>;

/// All of them, as they are at `now`.
pub(super) fn gauges(
    relay: &RelayStatus,
    monitor: &SlotReport,
    now: Timestamp,
) -> Result<Vec<GaugeVec>, Error> {
    let up = flag(monitor.lag.looked_at.is_some() && monitor.lag.failure.is_none());
    let up = one("monitor_up", "1 while the monitor can query the server", up);
    let lag = number(confirmed_lag(relay, monitor));
    let lag = one("slot_confirmed_lag_bytes", "Bytes of WAL past the confirmed position", lag);
    // What was seen before the server went away may be long out of date.
    let unknown = SlotReport::default();
    let monitor = if monitor.lag.failure.is_none() { monitor } else { &unknown };
    let has_group = relay.group.is_some();
    let group_lag = monitor.lag.lag_seconds.filter(|_| has_group);
    let group_lag =
        one("lag_seconds", "How far a Cassandra group is behind, without its delay", group_lag);
    let unread = number(monitor.lag.unread.as_ref().map(|it| it.buckets));
    let unread =
        one("unread_buckets", "Cassandra buckets with rows that the relay does not read", unread);
    let mut gauges = vec![vec![up, group_lag, unread], of_relay(relay, now)];
    if !has_group {
        gauges.extend([
            vec![lag],
            of_slot(monitor),
            of_server(monitor),
            of_gaps(monitor),
            of_receipts(monitor, now),
            of_schedules(&monitor.schedules),
            of_shards(monitor),
            of_cluster(monitor),
        ]);
    }
    gauges.into_iter().flatten().collect()
}

fn of_relay(relay: &RelayStatus, now: Timestamp) -> Gauges {
    let age = oldest_age(relay, now).unwrap_or(0.0);
    let waiting = number(Some(relay.parked.waiting));
    let figure = |figure: fn(&ParkedStatus) -> u64| number(relay.parked.table().map(figure));
    let gap = flag(relay.publication_gap.is_some()).filter(|_| relay.group.is_none());
    let state = |name| (name, flag(name == relay.state.name()));
    let by_sink = |name, help, is_set: &dyn Fn(&SinkStatus) -> bool| {
        each(name, help, "sink", relay.sinks.iter().map(|it| (&*it.name, flag(is_set(it)))))
    };
    vec![
        each(
            "build_info",
            "Always 1; the label gives the pgoutbox version",
            "version",
            [(env!("CARGO_PKG_VERSION"), flag(true))],
        ),
        each("state", "1 for the current state", "state", State::NAMES.map(state)),
        one("publication_gap", "1 while the publication omits changes that the relay needs", gap),
        one("window_events", "Events read but not settled", number(Some(relay.window_events))),
        one(
            "window_full",
            "1 while the window is full of undeliverable events",
            flag(relay.window_full),
        ),
        one(
            "waiting_events",
            "Events in memory that were rejected or wait behind a rejected event",
            waiting,
        ),
        one("parked_events", "Parked events awaiting delivery", figure(|it| it.events)),
        one("parked_bytes", "Bytes of parked and dead-lettered events", figure(|it| it.bytes)),
        one("parked_keys", "Ordering keys with parked events", figure(|it| it.keys)),
        one(
            "parked_share",
            "Used fraction of the closer parking limit (events or bytes)",
            relay.parked.share(),
        ),
        one(
            "wal_pressure",
            "1 while an outage has exceeded the WAL budget",
            relay.wal_budget.and_then(|it| flag(it.state.is_pressure())),
        ),
        one("window_bytes", "Memory held by unsettled events", number(Some(relay.window_bytes))),
        one("oldest_unacknowledged_seconds", "Age of the oldest unsettled commit", Some(age)),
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
            "1 after a topic was recreated or truncated",
            &|sink: &SinkStatus| !sink.recreated_topics.is_empty(),
        ),
    ]
}

fn of_slot(monitor: &SlotReport) -> Gauges {
    let none = SlotFigures::default();
    let slot = monitor.slot.as_ref().unwrap_or(&none);
    let inactive = monitor.slot.as_ref().map(|slot| slot.inactive_seconds);
    let wal_status = |name| (name, flag(slot.wal_status.as_deref() == Some(name)));
    let statuses = monitor.lag.looked_at.iter().flat_map(|_| WAL_STATUSES.map(wal_status));
    let decoding = slot.decoding.iter().flatten();
    let decoding = decoding.map(|(counter, value)| (counter.as_str(), number(Some(*value))));
    let (unread, xmin_age) = (number(monitor.unread_wal_bytes), number(slot.catalog_xmin_age));
    let seen = |is_set: bool| monitor.lag.looked_at.and(flag(is_set));
    let known = |is_set: Option<bool>| seen(is_set == Some(true));
    let (to_exhaustion, to_full_disk) =
        (monitor.seconds_to_exhaustion, monitor.seconds_to_full_disk);
    vec![
        one(
            "slot_retained_wal_bytes",
            "Bytes of WAL retained for the slot",
            number(slot.retained_wal_bytes),
        ),
        one("slot_unread_wal_bytes", "Bytes of WAL that the relay has not read yet", unread),
        one("slot_lag_seconds", "Age of the oldest unconfirmed WAL", monitor.lag.lag_seconds),
        one(
            "slot_safe_wal_bytes",
            "Bytes of WAL that can be written before the slot may be lost",
            number(slot.safe_wal_size),
        ),
        one(
            "slot_seconds_to_exhaustion",
            "Estimated seconds until the slot may be lost",
            to_exhaustion,
        ),
        one(
            "slot_seconds_to_full_disk",
            "Estimated seconds until the WAL volume is full",
            to_full_disk,
        ),
        one("slot_catalog_xmin_age", "Age of the slot's catalog_xmin", xmin_age),
        one("slot_inactive_seconds", "Seconds since the slot became inactive", inactive),
        one("slot_active", "1 while the slot is active", seen(slot.active)),
        one(
            "slot_invalidated",
            "1 if the slot is invalidated",
            seen(slot.invalidation_reason.is_some()),
        ),
        one("slot_conflicting", "1 if the slot conflicts with recovery", known(slot.conflicting)),
        one(
            "slot_failover",
            "1 if the slot is enabled for synchronization to standbys",
            known(slot.failover),
        ),
        one("slot_synced", "1 if the slot was synchronized from a primary", known(slot.synced)),
        one(
            "slot_unsynchronized_standbys",
            "Reachable standbys without a valid copy of the slot",
            monitor.lag.looked_at.map(|_| monitor.unsynchronized().len() as f64),
        ),
        each("slot_wal_status", "1 for the slot's wal_status", "status", statuses),
        each("slot_decoding", "Counters of pg_stat_replication_slots", "counter", decoding),
    ]
}

fn of_server(monitor: &SlotReport) -> Gauges {
    let oldest = monitor.holding.first().map_or(0.0, |holder| holder.age_seconds);
    let oldest = monitor.sees_others.then_some(oldest);
    let walsender = monitor.walsender.clone().unwrap_or_default();
    let is_synchronous = monitor.counts_as_synchronous().and_then(flag);
    let lags = [
        ("sent", number(walsender.sent_lag_bytes)),
        ("write", number(walsender.write_lag_bytes)),
        ("flush", number(walsender.flush_lag_bytes)),
    ];
    let by_slot = |name, help, figure: fn(&SlotFigures) -> Option<f64>| {
        each(name, help, "slot", monitor.other_slots.iter().map(|it| (&*it.name, figure(it))))
    };
    vec![
        one("unsent_events", "Unpublished rows in polled tables", number(monitor.unsent_events)),
        one(
            "inbox_duplicates",
            "Duplicates detected by the consumer inbox",
            number(monitor.inbox_duplicates),
        ),
        one(
            "wal_bytes_per_second",
            "Rate at which the server writes WAL",
            monitor.wal_bytes_per_second,
        ),
        one(
            "holding_transaction_seconds",
            "Age of the oldest transaction that holds the slot back",
            oldest,
        ),
        one(
            "walsender_synchronous",
            "1 if the relay counts as a synchronous standby",
            is_synchronous,
        ),
        one(
            "slot_spill_file_bytes",
            "Size of the slot's spill files",
            number(monitor.spill_file_bytes),
        ),
        each("walsender_lag_bytes", "Walsender lag in bytes of WAL", "stage", lags),
        by_slot("other_slot_active", "1 while another slot is active", |slot| flag(slot.active)),
        by_slot(
            "other_slot_retained_wal_bytes",
            "Bytes of WAL retained for another slot",
            |slot| number(slot.retained_wal_bytes),
        ),
        by_slot(
            "other_slot_safe_wal_bytes",
            "Bytes of WAL that can be written before another slot may be lost",
            |slot| number(slot.safe_wal_size),
        ),
    ]
}

/// Without a label per table, since there may be thousands.
fn of_gaps(monitor: &SlotReport) -> Gauges {
    let (all, manual) = (RankedGaps::all(&monitor.gaps), RankedGaps::manual(&monitor.gaps));
    let seen = |figure: Option<u64>| monitor.lag.looked_at.and(number(figure));
    vec![
        one(
            "backfilling",
            "1 while a backfill is running",
            seen(Some(monitor.backfill.is_some().into())),
        ),
        one(
            "backfill_remaining_rows",
            "Rows that the running backfill has yet to send",
            seen(monitor.backfill.and_then(|it| it.rows_left())),
        ),
        one("table_gaps", "Gaps that wait for a backfill or an operator", seen(Some(all.count()))),
        one("manual_table_gaps", "Gaps that need an operator", seen(Some(manual.count()))),
        one(
            "incomplete_keys",
            "Keys and tables that a resend may have left on an old event",
            seen(Some(monitor.incomplete_keys.0.len() as u64)),
        ),
        one("table_gap_rows", "Lower bound of the unpublished rows in gaps", seen(all.rows())),
    ]
}

fn of_schedules(all: &[ScheduleStatus]) -> Gauges {
    let totals = ScheduleStatus::totals(all);
    let [overdue, seconds, failed, errors] =
        [totals.overdue_rows, totals.overdue_seconds, totals.failed_rows, totals.errors]
            .map(|it| (!all.is_empty()).then_some(it));
    vec![
        one("schedule_overdue_rows", "Scheduled events that have been due for over 10 s", overdue),
        one("schedule_overdue_seconds", "How long the oldest overdue event has been due", seconds),
        one("schedule_failed_rows", "Scheduled events that the outbox has rejected", failed),
        one("schedule_errors", "Schedule tables that have failed rows or cannot be used", errors),
    ]
}

fn of_receipts(monitor: &SlotReport, now: Timestamp) -> Gauges {
    let receipts = monitor.receipts.as_ref();
    let rows = number(receipts.map(|it| it.unaccounted_rows));
    let until = receipts.and_then(|it| it.accounted_until.max(it.horizon));
    let exemptions = |cause: LossCause| {
        Some(receipts?.exemptions.iter().filter(|it| it.cause == cause).count() as f64)
    };
    vec![
        one("unaccounted_rows", "Published rows without a receipt", rows),
        one(
            "audit_lag_seconds",
            "How far the audit is behind the published rows",
            number(receipts.map(|it| it.audit_lag_seconds)),
        ),
        each(
            "receipt_exemptions",
            "Losses of receipts whose rows are exempt from the audit",
            "cause",
            [
                ("write_failure", exemptions(LossCause::WriteFailure)),
                ("failover", exemptions(LossCause::Failover)),
            ],
        ),
        one(
            "accounted_age_seconds",
            "Age of the newest commit that the audit has accounted for",
            until.map(|it| now.seconds_since(it)),
        ),
    ]
}

fn of_shards(monitor: &SlotReport) -> Gauges {
    let set = monitor.shards.clone().unwrap_or_default();
    let (inactive, resharding) =
        (set.inactive.len() as f64, f64::from(set.resharding_to.is_some()));
    vec![
        one(
            "inactive_shards",
            "Shards of the set without a running relay",
            monitor.lag.looked_at.map(|_| inactive),
        ),
        one(
            "resharding",
            "1 while a reshard is unfinished",
            monitor.lag.looked_at.map(|_| resharding),
        ),
    ]
}

fn of_cluster(monitor: &SlotReport) -> Gauges {
    vec![one(
        "other_primaries",
        "Other hosts of the URL that are primaries of the same cluster",
        monitor.lag.looked_at.map(|_| monitor.other_primaries().len() as f64),
    )]
}

/// A gauge without a label of its own.
fn one(name: &str, help: &str, figure: Option<f64>) -> Result<GaugeVec, Error> {
    let gauge = GaugeVec::new(Opts::new(name, help), &[])?;
    if let Some(figure) = figure {
        gauge.with_label_values::<&str>(&[]).set(figure);
    }
    Ok(gauge)
}

/// A gauge with a sample for each known figure, by the value of `label`.
fn each<'a>(
    name: &str,
    help: &str,
    label: &str,
    figures: impl IntoIterator<Item = (&'a str, Option<f64>)>,
) -> Result<GaugeVec, Error> {
    let gauge = GaugeVec::new(Opts::new(name, help), &[label])?;
    for (value, figure) in figures {
        if let Some(figure) = figure {
            gauge.with_label_values(&[value]).set(figure);
        }
    }
    Ok(gauge)
}

fn flag(is_set: bool) -> Option<f64> {
    Some(f64::from(is_set))
}

fn number(figure: Option<impl Into<i128>>) -> Option<f64> {
    figure.map(|figure| figure.into() as f64)
}
