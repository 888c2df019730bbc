//! What a rule can check.

use crate::primitives::unit::{show_bytes, show_seconds};

/// A figure that alert rules compare with a threshold. If Prometheus has the same figure, it is named
/// like this with `pgoutbox_` before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertMetric {
    WindowEvents,
    WindowBytes,
    /// 1 while nothing more is read, since the window is full of events that cannot be delivered.
    WindowFull,
    /// Events in `pgoutbox.parked` that are to be sent.
    ParkedEvents,
    ParkedBytes,
    ParkedKeys,
    /// How full that table is, by the nearer of its limits.
    ParkedShare,
    /// Events in memory that were refused, or wait behind such an event.
    WaitingEvents,
    /// Age of the oldest unsettled event's commit.
    OldestUnacknowledgedSeconds,
    SlotConfirmedLagBytes,
    SlotRetainedWalBytes,
    /// The retained WAL while `max_slot_wal_keep_size` does not limit it; 0 while it does.
    SlotUnlimitedWalBytes,
    /// WAL that the relay has not read yet.
    SlotUnreadWalBytes,
    /// Age of the oldest WAL that is not confirmed.
    SlotLagSeconds,
    /// How far a Cassandra group is behind, without its configured delay.
    LagSeconds,
    /// Cassandra buckets with rows that the relay does not read.
    UnreadBuckets,
    /// Rows that are not sent yet, where tables are polled.
    UnsentEvents,
    /// What can still be written before the slot may be lost.
    SlotSafeWalBytes,
    SlotSecondsToExhaustion,
    /// Until the WAL has filled its volume.
    SlotSecondsToFullDisk,
    /// Transactions since the oldest one that the slot keeps the catalogues for.
    SlotCatalogXminAge,
    SlotWalStatus,
    SlotActive,
    /// Reachable standbys without a valid copy of the slot.
    SlotUnsynchronizedStandbys,
    /// Other hosts of the URL that are primaries of the same cluster.
    OtherPrimaries,
    /// 1 while this relay streams, or another one of its name does.
    RelayActive,
    /// How long no event has been acknowledged although some are waiting; 0 while none is.
    SecondsSinceDelivery,
    /// How long the confirmed position has not moved although the WAL grew.
    SecondsSinceConfirm,
    SinksDisconnected,
    /// Sinks that are connected but blocked, as a whole or for a destination.
    SinksBlocked,
    FailuresPerMinute,
    /// Kafka topics whose number of partitions changed within the last ten minutes.
    PartitionsChanged,
    /// Kafka topics that were recreated or truncated within the last hour.
    TopicsRecreated,
    /// Outbox tables in daily partitions that have none for tomorrow.
    MissingPartitions,
    Halted,
    /// 1 while commits wait for the relay.
    WalsenderSynchronous,
    PublicationGap,
    /// Gaps that wait for a backfill or an operator.
    TableGaps,
    /// Gaps that the relay cannot repair automatically.
    ManualTableGaps,
    /// Published rows without a receipt.
    UnaccountedRows,
    /// Keys and tables that a resend may have left on an old event.
    IncompleteKeys,
    /// How far the audit is behind the published rows.
    AuditLagSeconds,
    /// How long the oldest overdue scheduled event has been due.
    ScheduleOverdueSeconds,
    /// Schedule tables that have failed rows or cannot be used.
    ScheduleErrors,
    /// Age of the oldest transaction that holds the slot back.
    HoldingTransactionSeconds,
    /// 1 while the slot monitor can query the server.
    MonitorUp,
    /// Shards of the set without a running relay.
    InactiveShards,
    /// 1 while a reshard is unfinished.
    Resharding,
}

/// How a metric's threshold is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Count,
    /// From 0 to 1.
    Share,
    /// `1GiB`.
    Bytes,
    /// `5m`.
    Seconds,
    /// A word of [`WAL_STATUSES`].
    WalStatus,
    /// 0 or 1.
    Flag,
}

/// `wal_status` from good to bad; a rule's threshold is the word's index.
pub const WAL_STATUSES: [&str; 4] = ["reserved", "extended", "unreserved", "lost"];

/// Every metric with its name and unit.
const METRICS: [(AlertMetric, &str, Unit); 48] = {
    use AlertMetric as M;
    [
        (M::WindowEvents, "window_events", Unit::Count),
        (M::WindowBytes, "window_bytes", Unit::Bytes),
        (M::WindowFull, "window_full", Unit::Flag),
        (M::ParkedEvents, "parked_events", Unit::Count),
        (M::ParkedBytes, "parked_bytes", Unit::Bytes),
        (M::ParkedKeys, "parked_keys", Unit::Count),
        (M::ParkedShare, "parked_share", Unit::Share),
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
    ]
};

impl AlertMetric {
    pub fn all() -> impl Iterator<Item = Self> {
        METRICS.into_iter().map(|(metric, ..)| metric)
    }

    /// The name in the configuration.
    pub fn name(self) -> &'static str {
        self.entry().map_or("", |(_, name, _)| name)
    }

    pub fn unit(self) -> Unit {
        self.entry().map_or(Unit::Count, |(.., unit)| unit)
    }

    /// Whether a relay with this kind of source has the metric.
    pub fn applies(self, is_cassandra: bool) -> bool {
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

    pub fn named(wanted: &str) -> Option<Self> {
        METRICS.iter().find(|(_, name, _)| *name == wanted).map(|(metric, ..)| *metric)
    }

    /// A value of this metric as people write it.
    pub fn show(self, value: f64) -> String {
        match self.unit() {
            Unit::Count => format!("{}", (value * 10.0).round() / 10.0),
            Unit::Share => format!("{}", (value * 100.0).round() / 100.0),
            Unit::Flag => format!("{value}"),
            Unit::Bytes => show_bytes(value),
            Unit::Seconds => show_seconds(value),
            Unit::WalStatus => {
                let word =
                    WAL_STATUSES.into_iter().zip(0_u8..).find(|(_, at)| f64::from(*at) >= value);
                word.map_or("lost", |(word, _)| word).to_owned()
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
    fn every_metric_has_its_own_name() {
        for metric in AlertMetric::all() {
            assert_eq!(AlertMetric::named(metric.name()), Some(metric));
        }
    }

    #[test]
    fn a_value_is_shown_as_it_would_be_written() {
        assert_eq!(AlertMetric::SlotConfirmedLagBytes.show(1.5 * 1_073_741_824.0), "1.5GiB");
        assert_eq!(AlertMetric::SlotSafeWalBytes.show(-2048.0), "-2KiB");
        assert_eq!(AlertMetric::SlotLagSeconds.show(300.0), "5m");
        assert_eq!(AlertMetric::SlotWalStatus.show(2.0), "unreserved");
        assert_eq!(AlertMetric::WindowEvents.show(10_000.0), "10000");
        assert_eq!(AlertMetric::ParkedShare.show(0.8251), "0.83");
    }
}
