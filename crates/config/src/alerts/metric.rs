//! Lists the metrics that alert rules can check, with their names and units. The rule parser and
//! the alert messages use this list, and `service::status` measures the values.

use pgoutbox_primitives::unit::{show_bytes, show_seconds};

/// A metric that alert rules compare with a threshold. If it is also exported to Prometheus, it has
/// the same name there, with the prefix `pgoutbox_`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertMetric {
    WindowEvents,
    WindowBytes,
    /// This is 1 while the relay has stopped reading, because the window is full of events that
    /// cannot be delivered.
    WindowFull,
    /// The number of events in `pgoutbox.parked` that still have to be sent.
    ParkedEvents,
    ParkedBytes,
    ParkedKeys,
    /// How full `pgoutbox.parked` is. The table has one limit on events and one on bytes, and this
    /// is the larger of the two fractions.
    ParkedShare,
    /// The number of dead letters in `pgoutbox.parked`, which no destination has received.
    DeadEvents,
    /// The number of events that are held in memory because they were rejected, or wait behind a
    /// rejected event.
    WaitingEvents,
    /// The time since the oldest unsettled event was committed.
    OldestUnacknowledgedSeconds,
    /// The size of the WAL past the confirmed position.
    SlotConfirmedLagBytes,
    SlotRetainedWalBytes,
    /// The size of the retained WAL if `max_slot_wal_keep_size` does not limit it, and 0 otherwise.
    SlotUnlimitedWalBytes,
    /// The size of the WAL that the relay has not read yet.
    SlotUnreadWalBytes,
    /// The age of the oldest WAL that is not confirmed.
    SlotLagSeconds,
    /// How far a relay that reads Cassandra is behind, not counting the `delay` for which it
    /// deliberately leaves new rows unread.
    LagSeconds,
    /// The number of Cassandra buckets that have rows, but that the relay does not read.
    UnreadBuckets,
    /// The number of unprocessed rows, in polling mode.
    UnsentEvents,
    /// How much more WAL can be written before PostgreSQL may invalidate the slot.
    SlotSafeWalBytes,
    /// The forecast time until PostgreSQL may invalidate the slot.
    SlotSecondsToExhaustion,
    /// The forecast time until the WAL fills its volume.
    SlotSecondsToFullDisk,
    /// The age of the slot's `catalog_xmin`, in transactions.
    SlotCatalogXminAge,
    /// The slot's `wal_status`, as an index into [`WAL_STATUSES`].
    SlotWalStatus,
    SlotActive,
    /// The number of reachable database standbys that lack a valid copy of the slot.
    SlotUnsynchronizedStandbys,
    /// The number of other hosts in the connection URL that are also primaries of the same cluster.
    OtherPrimaries,
    /// This is 1 while this instance, or another instance of the same relay, is streaming.
    RelayActive,
    /// How long events have been waiting without any being acknowledged. It is 0 while no event
    /// waits.
    SecondsSinceDelivery,
    /// How long the confirmed position has not moved although the WAL grew.
    SecondsSinceConfirm,
    SinksDisconnected,
    /// The number of sinks that are connected but blocked, entirely or for one destination.
    SinksBlocked,
    /// The number of deliveries that failed within the last minute.
    FailuresPerMinute,
    /// The number of Kafka topics whose partition count changed recently.
    PartitionsChanged,
    /// The number of topics and exchanges that were recreated or truncated recently.
    TopicsRecreated,
    /// The number of outbox tables that are partitioned by day and have no partition for tomorrow.
    MissingPartitions,
    /// This is 1 while the relay is halted or its slot is lost.
    Halted,
    /// This is 1 while PostgreSQL treats the relay as a synchronous standby, so that commits wait
    /// for it.
    WalsenderSynchronous,
    /// This is 1 while the publication omits something that the relay needs.
    PublicationGap,
    /// The number of gaps that wait for a backfill or an operator.
    TableGaps,
    /// The number of gaps that the relay cannot repair automatically.
    ManualTableGaps,
    /// The number of processed rows without a receipt.
    UnaccountedRows,
    /// The number of keys, and of whole tables, whose resend may have stopped before their newest
    /// event.
    IncompleteKeys,
    /// How far the audit is behind the processed rows.
    AuditLagSeconds,
    /// How long the oldest overdue scheduled event has been due.
    ScheduleOverdueSeconds,
    /// The number of schedule tables that have failed rows or cannot be used.
    ScheduleErrors,
    /// The age of the oldest transaction that keeps the slot from advancing.
    HoldingTransactionSeconds,
    /// This is 1 while the slot monitor can query the server.
    MonitorUp,
    /// The number of shards in the set that have no running relay.
    InactiveShards,
    /// This is 1 while a reshard is unfinished.
    Resharding,
    /// The age of the oldest pause that has no expiry.
    IndefinitePauseSeconds,
    /// This is 1 from a refused reload until a later reload succeeds.
    ReloadRefused,
}

/// The unit of a metric, which determines how its thresholds are parsed and its values are
/// displayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Count,
    /// A fraction from 0 to 1.
    Fraction,
    /// A size, written like `1GiB`.
    Bytes,
    /// A duration, written like `5m`.
    Seconds,
    /// One of the [`WAL_STATUSES`].
    WalStatus,
    /// A boolean, written as 0 or 1.
    Flag,
}

/// The values of a slot's `wal_status`, from best to worst. Rules compare them by their index.
pub const WAL_STATUSES: [&str; 4] = ["reserved", "extended", "unreserved", "lost"];

const METRICS: [(AlertMetric, &str, Unit); 51] = {
    use AlertMetric as M;
    [
        (M::WindowEvents, "window_events", Unit::Count),
        (M::WindowBytes, "window_bytes", Unit::Bytes),
        (M::WindowFull, "window_full", Unit::Flag),
        (M::ParkedEvents, "parked_events", Unit::Count),
        (M::ParkedBytes, "parked_bytes", Unit::Bytes),
        (M::ParkedKeys, "parked_keys", Unit::Count),
        (M::ParkedShare, "parked_share", Unit::Fraction),
        (M::DeadEvents, "dead_events", Unit::Count),
        (M::WaitingEvents, "waiting_events", Unit::Count),
        (M::OldestUnacknowledgedSeconds, "oldest_unacknowledged_seconds", Unit::Seconds),
        (M::SlotConfirmedLagBytes, "slot_confirmed_lag_bytes", Unit::Bytes),
        (M::SlotRetainedWalBytes, "slot_retained_wal_bytes", Unit::Bytes),
        (M::SlotUnlimitedWalBytes, "slot_unlimited_wal_bytes", Unit::Bytes),
        (M::SlotUnreadWalBytes, "slot_unread_wal_bytes", Unit::Bytes),
        (M::SlotLagSeconds, "slot_lag_seconds", Unit::Seconds),
        (M::LagSeconds, "lag_seconds", Unit::Seconds),
        (M::UnreadBuckets, "unread_buckets", Unit::Count),
        (M::UnsentEvents, "unsent_events", Unit::Count),
        (M::SlotSafeWalBytes, "slot_safe_wal_bytes", Unit::Bytes),
        (M::SlotSecondsToExhaustion, "slot_seconds_to_exhaustion", Unit::Seconds),
        (M::SlotSecondsToFullDisk, "slot_seconds_to_full_disk", Unit::Seconds),
        (M::SlotCatalogXminAge, "slot_catalog_xmin_age", Unit::Count),
        (M::SlotWalStatus, "slot_wal_status", Unit::WalStatus),
        (M::SlotActive, "slot_active", Unit::Flag),
        (M::SlotUnsynchronizedStandbys, "slot_unsynchronized_standbys", Unit::Count),
        (M::OtherPrimaries, "other_primaries", Unit::Count),
        (M::RelayActive, "relay_active", Unit::Flag),
        (M::SecondsSinceDelivery, "seconds_since_delivery", Unit::Seconds),
        (M::SecondsSinceConfirm, "seconds_since_confirm", Unit::Seconds),
        (M::SinksDisconnected, "sinks_disconnected", Unit::Count),
        (M::SinksBlocked, "sinks_blocked", Unit::Count),
        (M::FailuresPerMinute, "failures_per_minute", Unit::Count),
        (M::PartitionsChanged, "partitions_changed", Unit::Count),
        (M::TopicsRecreated, "topics_recreated", Unit::Count),
        (M::MissingPartitions, "missing_partitions", Unit::Count),
        (M::Halted, "halted", Unit::Flag),
        (M::WalsenderSynchronous, "walsender_synchronous", Unit::Flag),
        (M::PublicationGap, "publication_gap", Unit::Flag),
        (M::TableGaps, "table_gaps", Unit::Count),
        (M::ManualTableGaps, "manual_table_gaps", Unit::Count),
        (M::UnaccountedRows, "unaccounted_rows", Unit::Count),
        (M::IncompleteKeys, "incomplete_keys", Unit::Count),
        (M::AuditLagSeconds, "audit_lag_seconds", Unit::Seconds),
        (M::ScheduleOverdueSeconds, "schedule_overdue_seconds", Unit::Seconds),
        (M::ScheduleErrors, "schedule_errors", Unit::Count),
        (M::HoldingTransactionSeconds, "holding_transaction_seconds", Unit::Seconds),
        (M::MonitorUp, "monitor_up", Unit::Flag),
        (M::InactiveShards, "inactive_shards", Unit::Count),
        (M::Resharding, "resharding", Unit::Flag),
        (M::IndefinitePauseSeconds, "indefinite_pause_seconds", Unit::Seconds),
        (M::ReloadRefused, "reload_refused", Unit::Flag),
    ]
};

impl AlertMetric {
    pub fn all() -> impl Iterator<Item = Self> {
        METRICS.into_iter().map(|(metric, ..)| metric)
    }

    /// Returns the name by which the configuration refers to this metric.
    pub fn name(self) -> &'static str {
        self.entry().map_or("", |(_, name, _)| name)
    }

    pub fn unit(self) -> Unit {
        self.entry().map_or(Unit::Count, |(.., unit)| unit)
    }

    /// Whether the metric exists for the relay's source, which is Cassandra if `is_cassandra` and
    /// PostgreSQL otherwise.
    pub fn applies_to_source(self, is_cassandra: bool) -> bool {
        let needs_postgres = self.name().starts_with("slot_")
            || matches!(
                self,
                Self::UnsentEvents
                    | Self::SecondsSinceConfirm
                    | Self::MissingPartitions
                    | Self::WalsenderSynchronous
                    | Self::PublicationGap
                    | Self::TableGaps
                    | Self::InactiveShards
                    | Self::Resharding
                    | Self::IndefinitePauseSeconds
                    | Self::ManualTableGaps
                    | Self::UnaccountedRows
                    | Self::IncompleteKeys
                    | Self::AuditLagSeconds
                    | Self::ScheduleOverdueSeconds
                    | Self::ScheduleErrors
                    | Self::HoldingTransactionSeconds
            );
        if is_cassandra {
            !needs_postgres
        } else {
            !matches!(self, Self::LagSeconds | Self::UnreadBuckets)
        }
    }

    pub fn from_name(wanted: &str) -> Option<Self> {
        METRICS.iter().find(|(_, name, _)| *name == wanted).map(|(metric, ..)| *metric)
    }

    /// Formats `value` in this metric's unit, such as `1.5GiB`. Counts are rounded to one decimal,
    /// and fractions to two.
    pub fn format_value(self, value: f64) -> String {
        match self.unit() {
            Unit::Count => format!("{}", (value * 10.0).round() / 10.0),
            Unit::Fraction => format!("{}", (value * 100.0).round() / 100.0),
            Unit::Flag => format!("{value}"),
            Unit::Bytes => show_bytes(value),
            Unit::Seconds => show_seconds(value),
            Unit::WalStatus => {
                // The value is an index into `WAL_STATUSES`. A fraction is rounded up, and an index
                // that is too large means `lost`.
                let mut indexed_statuses = WAL_STATUSES.into_iter().zip(0_u8..);
                let found = indexed_statuses.find(|(_, index)| f64::from(*index) >= value);
                found.map_or("lost", |(status, _)| status).to_owned()
            }
        }
    }

    fn entry(self) -> Option<(Self, &'static str, Unit)> {
        METRICS.into_iter().find(|(metric, ..)| *metric == self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_names_are_unique() {
        for metric in AlertMetric::all() {
            assert_eq!(AlertMetric::from_name(metric.name()), Some(metric));
        }
    }

    #[test]
    fn values_are_formatted_in_the_unit_of_their_metric() {
        let gib = 1_073_741_824.0;
        assert_eq!(AlertMetric::SlotConfirmedLagBytes.format_value(1.5 * gib), "1.5GiB");
        assert_eq!(AlertMetric::SlotSafeWalBytes.format_value(-2048.0), "-2KiB");
        assert_eq!(AlertMetric::SlotLagSeconds.format_value(300.0), "5m");
        assert_eq!(AlertMetric::SlotWalStatus.format_value(2.0), "unreserved");
        assert_eq!(AlertMetric::WindowEvents.format_value(10_000.0), "10000");
        assert_eq!(AlertMetric::ParkedShare.format_value(0.8251), "0.83");
    }
}
