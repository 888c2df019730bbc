//! The metrics that rules check: the value of each, and what to say when it is past a threshold.
//!
//! Values are read at every look, and words are found only for the few rules that fire.

use super::causes::{self, AlertCause, each};
use super::readings::Readings;
use crate::config::{AlertMetric as M, WAL_STATUSES};
use crate::postgres::danger::{limit_wal, retain_more_wal};
use crate::postgres::monitor::SlotFigures;
use crate::postgres::schedule::ScheduleStatus;
use crate::primitives::advice::AUDIT;
use crate::primitives::advice::CHECK;
use crate::primitives::unit::show_bytes;
use crate::relay::report::state::{PublicationGap, SinkStatus, State};
use crate::report::finding::Remedy;
use crate::service::status::{RankedGaps, confirmed_lag};

/// An alert describes at most this many gaps.
const DESCRIBED_GAPS: usize = 3;

const LARGER_VOLUME: &str = "enlarge the volume, or fix what holds the slot back; as a last resort, drop the slot: `SELECT \
 pg_drop_replication_slot('…')`";

/// What a figure means; never with a payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Explanation {
    /// A sentence that names the thing and shows the figure.
    pub(super) headline: String,
    /// As far as it is known; may be empty.
    pub(super) cause: String,
    /// What to type.
    pub(super) fix: Option<String>,
}

/// The headline; the causes, the most important first; and what to type whatever the cause is.
type Words = (String, Vec<AlertCause>, Option<String>);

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
            M::RelayActive => flag(self.is_active || matches!(relay.state, State::Standby { .. })),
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

    pub(super) fn explain(&self, metric: M) -> Explanation {
        let shown = metric.show(self.value(metric).unwrap_or_default());
        let in_numbers = || (format!("`{}` is {shown}", metric.name()), Vec::new(), None);
        let (headline, causes, fix) = self.words(metric, &shown).unwrap_or_else(in_numbers);
        // Only the most important cause is to be fixed: the others may be innocent.
        let fix = fix.or_else(|| causes.first()?.1.clone());
        let causes: Vec<String> = causes.into_iter().map(|(cause, _)| cause).collect();
        Explanation { headline, cause: causes.join("; "), fix }
    }

    /// `None` if nothing is wrong, because a rule may also fire on the good side of a figure.
    fn words(&self, metric: M, shown: &str) -> Option<Words> {
        let Self { relay, slot: report, .. } = self;
        let slot = relay.stream_name();
        let late = |headline: String| (headline, self.why_not_confirmed(), None);
        let kept = |headline: String, fix: Option<Remedy>| {
            (headline, self.why_wal_is_kept(), fix.map(|fix| fix.render(report.managed.as_ref())))
        };
        Some(match metric {
            M::WindowEvents => late(format!("{shown} events have been read but not settled")),
            M::WindowBytes => late(format!("{shown} of events have been read but not settled")),
            M::OldestUnacknowledgedSeconds => {
                late(format!("the oldest unsettled event was committed {shown} ago"))
            }
            M::SecondsSinceDelivery => {
                let events = relay.undelivered();
                let headline = format!(
                    "no event has been acknowledged for {shown} although {events} are waiting"
                );
                (headline, self.why_not_delivered(), None)
            }
            M::SecondsSinceConfirm => late(format!(
                "the confirmed position of {slot} has been {} for {shown} although the WAL grew",
                relay.confirmed
            )),
            M::SlotConfirmedLagBytes => late(format!("{slot} is {shown} of WAL behind the server")),
            M::SlotLagSeconds if report.unsent_events.is_some() => {
                late(format!("the oldest unpublished row was written {shown} ago"))
            }
            M::SlotLagSeconds => late(format!("{slot} is {shown} behind the server")),
            M::LagSeconds => late(format!("{slot} is {shown} behind, not counting its delay")),
            M::UnsentEvents => late(format!("the polled tables have {shown} unpublished rows")),
            M::SlotUnreadWalBytes => late(format!("{shown} of WAL for {slot} has not been read")),
            M::SlotRetainedWalBytes => {
                kept(format!("the server retains {shown} of WAL for {slot}"), None)
            }
            M::SlotUnlimitedWalBytes => kept(
                format!("the server retains {shown} of WAL for {slot}, with no retention limit"),
                Some(limit_wal()),
            ),
            M::SlotSafeWalBytes => kept(
                format!("{slot} may be lost after another {shown} of WAL"),
                Some(retain_more_wal()),
            ),
            M::SlotSecondsToExhaustion => kept(
                format!("{slot} may be lost in {shown}, when `safe_wal_size` reaches zero"),
                Some(retain_more_wal()),
            ),
            M::SlotSecondsToFullDisk => kept(
                format!("the server's WAL volume will be full in {shown}"),
                Some(Remedy::Text(LARGER_VOLUME)),
            ),
            M::SlotCatalogXminAge => kept(
                format!(
                    "{slot} has held back vacuum of the system catalogs for {shown} transactions"
                ),
                None,
            ),
            M::SlotWalStatus => {
                let (danger, figures) = (report.of_wal_status()?, report.slot.as_ref()?);
                let left = figures.safe_wal_size.map(|left| show_bytes(left as f64));
                let left = left.map(|left| format!("; `safe_wal_size` is {left}"));
                kept(format!("{danger}{}", left.unwrap_or_default()), Some(danger.remedy))
            }
            _ => return self.words_of_state(metric, shown, &slot),
        })
    }

    /// The same for metrics that count or name what is wrong now.
    fn words_of_state(&self, metric: M, shown: &str, slot: &str) -> Option<Words> {
        let Self { relay, slot: report, .. } = self;
        Some(match metric {
            // Nothing is wrong with a 1 here.
            M::RelayActive | M::SlotActive | M::MonitorUp if shown == "1" => return None,
            M::RelayActive => {
                (format!("no relay is reading {slot}"), self.why_not_streaming(), None)
            }
            M::SlotActive => {
                let (headline, fix) = match &report.slot {
                    Some(SlotFigures { inactive_since: Some(since), .. }) => {
                        (format!("{slot} has been inactive since {since}"), None)
                    }
                    Some(_) => (format!("{slot} is inactive"), None),
                    None => (format!("{slot} does not exist"), Some(format!("`{CHECK}`"))),
                };
                (headline, self.why_not_streaming(), fix)
            }
            M::MonitorUp => {
                let cause = report.lag.failure.clone().unwrap_or_default();
                let headline = format!("{} cannot be monitored", relay.lock_name());
                (headline, vec![(cause, None)], Some(format!("`{CHECK}`")))
            }
            M::WindowFull if shown == "0" => return None,
            M::WindowFull => {
                let (headline, causes) = self.full_window();
                (headline, causes, None)
            }
            M::ParkedShare => {
                let (headline, causes) = self.parked_of_limits();
                (headline, causes, None)
            }
            M::ParkedEvents | M::ParkedBytes | M::ParkedKeys => {
                (self.parked(), self.waiting(), None)
            }
            M::WaitingEvents => {
                let headline = format!("events waiting in memory after a rejection: {shown}");
                (headline, self.waiting(), None)
            }
            M::Halted => {
                let State::Halted { reason, fix } = &relay.state else { return None };
                (format!("halted: {reason}"), self.halted_events(), fix.clone())
            }
            M::SinksDisconnected => {
                let headline = format!("sinks without a connection to their broker: {shown}");
                (headline, each(self.disconnected(), causes::blocked), None)
            }
            M::SinksBlocked => {
                let headline =
                    format!("sinks that are blocked, or have blocked destinations: {shown}");
                (headline, self.why_blocked(), self.fix_of_halt())
            }
            M::FailuresPerMinute => {
                let headline = format!("{shown} deliveries failed within a minute");
                (headline, each(self.failures.iter(), causes::failed), None)
            }
            M::PartitionsChanged => {
                let headline =
                    format!("topics whose partition count changed, which remaps keys: {shown}");
                (headline, each(self.changed_topics(), |topic| format!("`{topic}`")), None)
            }
            M::TopicsRecreated => {
                let (headline, fix) = self.relay.topic_loss()?;
                (headline, Vec::new(), Some(fix))
            }
            M::MissingPartitions => {
                let headline = format!("outbox tables without a partition for tomorrow: {shown}");
                let effect = "rows without a daily partition go to the default partition and must be \
                     deleted individually";
                (headline, vec![(effect.to_owned(), None)], Some(format!("`{CHECK}`")))
            }
            M::PublicationGap => {
                let PublicationGap { reason, fix, .. } = relay.publication_gap.as_ref()?;
                let effect = "until this is fixed, events may be missed and the confirmed position does not \
                 advance while idle";
                (reason.clone(), vec![(effect.to_owned(), None)], fix.clone())
            }
            M::InactiveShards => {
                let (headline, fix) = report.shards.as_ref()?.inactivity()?;
                (headline, Vec::new(), Some(fix))
            }
            M::Resharding => {
                let (headline, fix) = report.shards.as_ref()?.unfinished_reshard()?;
                (headline, Vec::new(), Some(fix))
            }
            M::SlotUnsynchronizedStandbys => {
                let causes =
                    report.unsynchronized().into_iter().map(|(problem, fix)| (problem, Some(fix)));
                (
                    format!("standbys whose promotion would lose {slot}: {shown}"),
                    causes.collect(),
                    None,
                )
            }
            M::OtherPrimaries => {
                let causes =
                    report.other_primaries().into_iter().map(|(problem, fix)| (problem, Some(fix)));
                (format!("other primaries in the URL: {shown}"), causes.collect(), None)
            }
            M::TableGaps => words_of_gaps(&RankedGaps::all(&report.gaps))?,
            M::ManualTableGaps => words_of_gaps(&RankedGaps::manual(&report.gaps))?,
            M::IncompleteKeys => {
                let (headline, fix) = report.incomplete_keys.problem()?;
                (headline, Vec::new(), Some(fix))
            }
            M::UnaccountedRows => {
                let (headline, fix) = report.receipts.as_ref()?.problem()?;
                (headline, Vec::new(), Some(fix))
            }
            M::ScheduleOverdueSeconds => {
                let causes = report.schedules.iter().filter_map(|it| Some((it.delay()?, None)));
                (format!("scheduled events are {shown} overdue"), causes.collect(), None)
            }
            M::ScheduleErrors => {
                let causes = report.schedules.iter().filter_map(ScheduleStatus::error);
                ("scheduled events cannot enter the outbox".to_owned(), causes.collect(), None)
            }
            M::AuditLagSeconds => (
                format!("the audit is {shown} behind the published rows"),
                Vec::new(),
                Some(format!(
                    "`{AUDIT}` names a table that cannot be read; otherwise raise `audit_budget`"
                )),
            ),
            M::UnreadBuckets => {
                let (headline, fix) = report.lag.unread.as_ref()?.problem()?;
                (headline, Vec::new(), Some(fix))
            }
            M::WalsenderSynchronous => {
                let danger = report.synchronous()?;
                (
                    danger.to_string(),
                    Vec::new(),
                    Some(danger.remedy.render(report.managed.as_ref())),
                )
            }
            M::HoldingTransactionSeconds => {
                let (headline, fix) = causes::holding(report.holding.first()?);
                let others = report.holding.len() - 1;
                let others = format!("other transactions holding the slot back: {others}");
                let cause = report.holding.get(1).map(|_| (others, None));
                (headline, cause.into_iter().collect(), fix)
            }
            _ => return None,
        })
    }

    pub(super) fn disconnected(&self) -> impl Iterator<Item = &SinkStatus> {
        self.relay.sinks.iter().filter(|sink| !sink.connected)
    }

    fn changed_topics(&self) -> impl Iterator<Item = &String> {
        self.relay.sinks.iter().flat_map(|sink| &sink.changed_topics)
    }

    /// Sinks that are connected but do not take everything.
    pub(super) fn blocked(&self) -> impl Iterator<Item = &SinkStatus> {
        self.relay.sinks.iter().filter(|sink| sink.connected && self.relay.is_blocked(sink))
    }
}

fn words_of_gaps(gaps: &RankedGaps<'_>) -> Option<Words> {
    let headline = gaps.headline()?;
    let causes = gaps.causes(DESCRIBED_GAPS).map(|cause| (cause, None));
    Some((headline.text, causes.collect(), headline.fix))
}

fn flag(is_set: bool) -> Option<f64> {
    Some(f64::from(u8::from(is_set)))
}

#[cfg(test)]
mod tests;
