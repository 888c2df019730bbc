//! The value of each metric that a rule can check.

use super::readings::Readings;
use crate::config::{AlertMetric as M, WAL_STATUSES};
use crate::postgres::jobs::schedule::ScheduleStatus;
use crate::postgres::monitor::SlotFigures;
use crate::relay::report::state::{SinkStatus, State};
use crate::service::status::{RankedGaps, confirmed_lag};

/// After a lost connection, a relay can stand by for 15 s behind its own previous walsender. Only after
/// longer than that does it assume that another relay is active.
const HANDOVER_SECONDS: f64 = 30.0;

impl Readings {
    /// `None` if it is not known, infinite if there is no limit to run into.
    pub(super) fn value(&self, metric: M) -> Option<f64> {
        let Self { relay, slot: report, .. } = self;
        // The figures of an earlier look do not hold now.
        let monitor =
            (report.lag.looked_at.is_some() && report.lag.failure.is_none()).then_some(report);
        let slot = monitor.and_then(|report| report.slot.as_ref());
        let or_no_limit = |left: Option<f64>| Some(left.unwrap_or(f64::INFINITY));
        // An unknown value would keep these alerts firing for a slot that retains nothing.
        let has_no_slot =
            relay.slot.is_some() && monitor.is_some() && slot.is_none_or(SlotFigures::is_lost);
        let is_standby = matches!(relay.state, State::Standby { .. });
        let has_handed_over =
            is_standby && self.time.seconds_since(relay.state_since) >= HANDOVER_SECONDS;
        match metric {
            M::SlotConfirmedLagBytes
            | M::SlotRetainedWalBytes
            | M::SlotUnreadWalBytes
            | M::SlotLagSeconds
            | M::SlotCatalogXminAge
                if has_no_slot =>
            {
                Some(0.0)
            }
            M::SlotWalStatus if has_no_slot && slot.is_none() => Some(0.0),
            M::SlotSafeWalBytes | M::SlotSecondsToExhaustion if has_no_slot => or_no_limit(None),
            M::WindowEvents => Some(relay.window_events as f64),
            M::WindowBytes => Some(relay.window_bytes as f64),
            M::WindowFull => flag(relay.window_full),
            // The active relay reports parked events. An unknown value would keep these alerts firing
            // after a relay becomes a standby.
            M::ParkedEvents | M::ParkedBytes | M::ParkedKeys | M::ParkedShare
                if has_handed_over =>
            {
                Some(0.0)
            }
            M::ParkedEvents => Some(relay.parked.table()?.events as f64),
            M::ParkedBytes => Some(relay.parked.table()?.bytes as f64),
            M::ParkedKeys => Some(relay.parked.table()?.keys as f64),
            M::ParkedShare => relay.parked.share(),
            M::WaitingEvents => Some(relay.parked.waiting as f64),
            M::OldestUnacknowledgedSeconds => {
                let age = |commit| self.time.seconds_since(commit);
                Some(relay.oldest_unacknowledged.map_or(0.0, age))
            }
            M::SecondsSinceDelivery => Some(self.since_delivery),
            M::SecondsSinceConfirm => Some(self.since_confirm),
            // The sum of an empty iterator would be -0.
            M::FailuresPerMinute => Some(self.failures.iter().fold(0.0, |sum, it| sum + it.total)),
            M::SinksDisconnected => Some(self.disconnected().count() as f64),
            M::SinksBlocked => Some(self.blocked().count() as f64),
            M::PartitionsChanged => Some(self.changed_topics().count() as f64),
            M::TopicsRecreated => Some(self.relay.recreated_topics().count() as f64),
            M::MissingPartitions => Some(self.missing_partitions as f64),
            M::RelayActive => flag(self.is_active || is_standby),
            M::Halted => flag(matches!(relay.state, State::Halted { .. })),
            M::PublicationGap => flag(relay.publication_gap.is_some()),
            M::TableGaps => Some(monitor?.gaps.len() as f64),
            M::ManualTableGaps => Some(RankedGaps::manual(&monitor?.gaps).count() as f64),
            M::IncompleteKeys => Some(monitor?.incomplete_keys.0.len() as f64),
            M::UnaccountedRows => {
                Some(monitor?.receipts.as_ref().map_or(0, |it| it.unaccounted_rows) as f64)
            }
            M::ScheduleOverdueSeconds => {
                Some(ScheduleStatus::totals(&monitor?.schedules).overdue_seconds)
            }
            M::ScheduleErrors => Some(ScheduleStatus::totals(&monitor?.schedules).errors),
            M::AuditLagSeconds => {
                Some(monitor?.receipts.as_ref().map_or(0, |it| it.audit_lag_seconds) as f64)
            }
            M::SlotConfirmedLagBytes => confirmed_lag(relay, report).map(|bytes| bytes as f64),
            M::SlotRetainedWalBytes => slot?.retained_wal_bytes.map(|bytes| bytes as f64),
            M::SlotUnlimitedWalBytes => match monitor?.max_slot_wal_keep_size {
                Some(_) => Some(0.0),
                None => self.value(M::SlotRetainedWalBytes),
            },
            M::SlotUnreadWalBytes => monitor?.unread_wal_bytes.map(|bytes| bytes as f64),
            M::UnreadBuckets => Some(monitor?.lag.unread.as_ref()?.buckets as f64),
            M::SlotLagSeconds => monitor?.lag.lag_seconds,
            M::LagSeconds => relay.group.as_ref().and(monitor?.lag.lag_seconds),
            M::UnsentEvents => monitor?.unsent_events.map(|events| events as f64),
            M::SlotSafeWalBytes => or_no_limit(slot?.safe_wal_size.map(|bytes| bytes as f64)),
            M::SlotSecondsToExhaustion => or_no_limit(monitor?.seconds_to_exhaustion),
            M::SlotSecondsToFullDisk => or_no_limit(monitor?.seconds_to_full_disk),
            M::SlotCatalogXminAge => slot?.catalog_xmin_age.map(f64::from),
            M::SlotWalStatus => {
                let status = slot?.wal_status.as_deref()?;
                WAL_STATUSES.iter().position(|word| *word == status).map(|place| place as f64)
            }
            M::SlotActive if monitor.is_none() || relay.slot.is_none() => None,
            M::SlotActive => {
                flag(report.backfill.is_some() || slot.is_some_and(|slot| slot.active))
            }
            M::WalsenderSynchronous => {
                let report = monitor?;
                flag(
                    report
                        .counts_as_synchronous()
                        .or(report.walsender.is_none().then_some(false))?,
                )
            }
            M::HoldingTransactionSeconds => {
                Some(monitor?.holding.first().map_or(0.0, |oldest| oldest.age_seconds))
            }
            M::InactiveShards => {
                Some(monitor?.shards.as_ref().map_or(0.0, |it| it.inactive.len() as f64))
            }
            M::Resharding => {
                flag(monitor?.shards.as_ref().is_some_and(|it| it.resharding_to.is_some()))
            }
            M::SlotUnsynchronizedStandbys => Some(monitor?.unsynchronized().len() as f64),
            M::OtherPrimaries => Some(monitor?.other_primaries().len() as f64),
            M::MonitorUp if report.lag.failure.is_some() => Some(0.0),
            M::MonitorUp => report.lag.looked_at.map(|_| 1.0),
        }
    }

    /// Whether a good value may only mean that the relay has not met the fault again since a reload.
    pub(super) fn is_provisional(&self, metric: M, is_reloaded: bool) -> bool {
        match metric {
            M::SinksDisconnected => self.relay.sinks.is_empty(),
            M::Halted => {
                matches!(self.relay.state, State::Stopping { .. })
                    || self.relay.state == State::default()
            }
            M::WindowEvents
            | M::WindowBytes
            | M::WindowFull
            | M::WaitingEvents
            | M::OldestUnacknowledgedSeconds
            | M::SecondsSinceDelivery
            | M::SecondsSinceConfirm
            | M::FailuresPerMinute
            | M::SinksBlocked => is_reloaded && self.is_warming_up,
            _ => false,
        }
    }

    fn disconnected(&self) -> impl Iterator<Item = &SinkStatus> {
        self.relay.sinks.iter().filter(|sink| !sink.connected)
    }

    pub(super) fn changed_topics(&self) -> impl Iterator<Item = &String> {
        self.relay.sinks.iter().flat_map(|sink| &sink.changed_topics)
    }

    /// Sinks that are connected but do not take everything.
    fn blocked(&self) -> impl Iterator<Item = &SinkStatus> {
        self.relay.sinks.iter().filter(|sink| sink.connected && self.relay.is_blocked(sink))
    }
}

fn flag(is_set: bool) -> Option<f64> {
    Some(f64::from(u8::from(is_set)))
}

#[cfg(test)]
mod tests;
