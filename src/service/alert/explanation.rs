//! The text of a firing alert: its own symptom, with the cause and the fix of the related [problem](causes_of).

use super::readings::Readings;
use crate::config::AlertMetric as M;
use crate::postgres::monitor::{FORECAST_OMITS, SlotFigures};
use crate::postgres::preflight::danger::{limit_wal, retain_more_wal};
use crate::primitives::advice::{AUDIT, Advice, CHECK};
use crate::primitives::metrics::FailureCount;
use crate::primitives::unit::{counted, show_bytes};
use crate::relay::report::state::{BudgetState, HoldsBack, ParkedStatus};
use crate::report::finding::Remedy;
use crate::routing::Destination;
use crate::service::status::{ProblemKind, StatusAnswer, causes_of};

/// The most items of one list in a description.
const LISTED: usize = 5;

const MORE_PARKING: &str =
    "to gain time, raise `parking.max_events` or `parking.max_bytes`, and reload";

/// Never has a payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Explanation {
    pub(super) headline: String,
    pub(super) details: Vec<String>,
    pub(super) fix: Option<String>,
}

impl Explanation {
    fn new(headline: String) -> Self {
        Self { headline, ..Self::default() }
    }

    fn with_details(mut self, details: impl IntoIterator<Item = String>) -> Self {
        self.details.extend(details.into_iter().take(LISTED));
        self
    }

    fn with_fix(self, fix: impl Into<Option<String>>) -> Self {
        Self { fix: fix.into(), ..self }
    }

    /// Takes the headline and the fix from the first advice, and lists the other causes as details.
    fn of_first(found: Vec<Advice>) -> Option<Self> {
        let mut found = found.into_iter();
        let first = found.next()?;
        Some(Self::new(first.cause).with_fix(first.fix).with_details(found.map(|it| it.cause)))
    }
}

impl Readings {
    pub(super) fn explain(&self, metric: M) -> Explanation {
        let shown = metric.show(self.value(metric).unwrap_or_default());
        let status = StatusAnswer {
            relay: self.relay.clone(),
            monitor: self.slot.clone(),
            ..StatusAnswer::default()
        };
        let (symptom, mut problems) =
            (self.symptom(metric, &shown), causes_of(metric, &status).into_iter());
        let Some(problem) = problems.next() else {
            return symptom
                .unwrap_or_else(|| Explanation::new(format!("`{}` is {shown}", metric.name())));
        };
        let Explanation { headline, details, fix } = symptom.unwrap_or_default();
        let is_redundant = problem.cause.contains(&headline)
            || matches!(
                (problem.kind, metric),
                (ProblemKind::Parked | ProblemKind::CatchUp, M::ParkedEvents)
                    | (ProblemKind::SlotLost, M::SlotWalStatus)
            );
        let others = problems.take(LISTED).map(|it| it.cause);
        Explanation {
            headline: if is_redundant {
                problem.cause
            } else {
                format!("{}: {headline}", problem.cause)
            },
            details: problem.detail.into_iter().chain(others).chain(details).collect(),
            fix: Some(
                match fix
                    .filter(|it| problem.kind != ProblemKind::SlotLost && !problem.fix.contains(it))
                {
                    Some(own) => format!("{}; {own}", problem.fix),
                    None => problem.fix,
                },
            ),
        }
    }

    /// `None` if the problem says it all, or if the rule fires on the good side of its metric.
    fn symptom(&self, metric: M, shown: &str) -> Option<Explanation> {
        let slot = self.relay.stream_name();
        let delay = self.delay(metric, shown, &slot).map(|it| {
            Explanation::new(it).with_details(self.relay.blocked_by.as_ref().map(oldest_event))
        });
        delay
            .or_else(|| self.retention(metric, shown, &slot))
            .or_else(|| self.waiting(metric, shown))
            .or_else(|| self.condition(metric, shown, &slot))
    }

    fn delay(&self, metric: M, shown: &str, slot: &str) -> Option<String> {
        Some(match metric {
            M::WindowEvents => format!("{shown} events have been read but not settled"),
            M::WindowBytes => format!("{shown} of events have been read but not settled"),
            M::OldestUnacknowledgedSeconds => {
                format!("the oldest unsettled event was committed {shown} ago")
            }
            M::SecondsSinceDelivery => format!(
                "no event has been acknowledged for {shown} although {} are waiting",
                self.relay.undelivered()
            ),
            M::SecondsSinceConfirm => format!(
                "the confirmed position of {slot} has been {} for {shown} although the WAL grew",
                self.relay.confirmed
            ),
            M::SlotConfirmedLagBytes => format!("{slot} is {shown} of WAL behind the server"),
            M::SlotLagSeconds if self.slot.unsent_events.is_some() => {
                format!("the oldest unpublished row was written {shown} ago")
            }
            M::SlotLagSeconds => format!("{slot} is {shown} behind the server"),
            M::LagSeconds => format!("{slot} is {shown} behind, not counting its delay"),
            M::UnsentEvents => format!("the polled tables have {shown} unpublished rows"),
            M::SlotUnreadWalBytes => format!("{shown} of WAL for {slot} has not been read"),
            M::WindowFull if self.relay.window_full => "the window is full".to_owned(),
            _ => return None,
        })
    }

    fn retention(&self, metric: M, shown: &str, slot: &str) -> Option<Explanation> {
        let (headline, remedy) = match metric {
            M::SlotRetainedWalBytes => {
                (format!("the server retains {shown} of WAL for {slot}"), None)
            }
            M::SlotUnlimitedWalBytes => (
                format!("the server retains {shown} of WAL for {slot}, with no retention limit"),
                Some(limit_wal()),
            ),
            M::SlotSafeWalBytes => (
                format!("{slot} may be lost after another {shown} of WAL"),
                Some(retain_more_wal()),
            ),
            M::SlotSecondsToExhaustion => (
                format!("{slot} may be lost in {shown}, when `safe_wal_size` reaches zero"),
                Some(retain_more_wal()),
            ),
            M::SlotSecondsToFullDisk => (
                format!("the server's WAL volume will be full in {shown}"),
                Some(Remedy::Text("to gain time, enlarge the volume")),
            ),
            M::SlotCatalogXminAge => (
                format!(
                    "{slot} has held back vacuum of the system catalogs for {shown} transactions"
                ),
                None,
            ),
            M::SlotWalStatus => {
                let (danger, left) =
                    (self.slot.of_wal_status()?, self.slot.slot.as_ref()?.safe_wal_size);
                let left =
                    left.map(|left| format!("; `safe_wal_size` is {}", show_bytes(left as f64)));
                (format!("{danger}{}", left.unwrap_or_default()), Some(danger.remedy))
            }
            _ => return None,
        };
        let budget = self
            .relay
            .wal_budget
            .filter(|it| it.state != BudgetState::Idle)
            .map(|it| it.to_string());
        Some(
            Explanation::new(headline)
                .with_details(budget)
                .with_details(
                    self.slot.missing.iter().filter(|it| it.starts_with(FORECAST_OMITS)).cloned(),
                )
                .with_fix(remedy.map(|it| it.render(self.slot.managed.as_ref()))),
        )
    }

    fn waiting(&self, metric: M, shown: &str) -> Option<Explanation> {
        let parked @ ParkedStatus { events, keys, max_events, obstacles, failure, .. } =
            &self.relay.parked;
        let [bytes, max_bytes] = [parked.bytes, parked.max_bytes].map(|it| show_bytes(it as f64));
        let headline = match metric {
            M::ParkedEvents | M::ParkedBytes | M::ParkedKeys => {
                let are = if *events == 1 { "is" } else { "are" };
                format!(
                    "{} with {} {are} parked ({bytes})",
                    counted(*events, "event"),
                    counted(*keys, "key")
                )
            }
            M::ParkedShare => format!(
                "{} of at most {max_events} events are parked, using {bytes} of at most {max_bytes}",
                parked.stored()
            ),
            M::WaitingEvents => format!("{shown} events are waiting in memory"),
            _ => return None,
        };
        let unwritable = failure.as_ref().map(|it| format!("cannot park events: {it}"));
        Some(
            Explanation::new(headline)
                .with_details(obstacles.iter().map(|it| it.sentence(self.time)))
                .with_details(unwritable)
                .with_fix((metric == M::ParkedShare).then(|| MORE_PARKING.to_owned())),
        )
    }

    fn condition(&self, metric: M, shown: &str, slot: &str) -> Option<Explanation> {
        let (Self { relay, slot: report, .. }, new, check) =
            (self, Explanation::new, format!("`{CHECK}`"));
        Some(match metric {
            M::RelayActive | M::SlotActive | M::MonitorUp if shown == "1" => return None,
            M::RelayActive => new(format!("no relay is reading {slot}")),
            M::SlotActive => match &report.slot {
                Some(SlotFigures { inactive_since: Some(since), .. }) => {
                    new(format!("{slot} has been inactive since {since}"))
                }
                Some(_) => new(format!("{slot} is inactive")),
                None => new(format!("{slot} does not exist")),
            },
            M::MonitorUp => new(format!("{} cannot be monitored", relay.lock_name()))
                .with_details(report.lag.failure.clone())
                .with_fix(check),
            M::FailuresPerMinute => new(format!("{shown} deliveries failed within a minute"))
                .with_details(self.failures.iter().map(failed)),
            M::PartitionsChanged => {
                let topics: Vec<_> =
                    self.changed_topics().take(LISTED).map(|it| format!("`{it}`")).collect();
                topics.first()?;
                new(format!(
                    "the partition count of {} changed, which remaps keys",
                    topics.join(", ")
                ))
            }
            M::MissingPartitions => {
                new(format!("outbox tables without a partition for tomorrow: {shown}"))
                    .with_details([
                        "their rows go to the default partition and must be deleted individually"
                            .to_owned(),
                    ])
                    .with_fix(check)
            }
            M::PublicationGap => {
                let gap = relay.publication_gap.as_ref()?;
                new(gap.reason.clone()).with_fix(gap.fix.clone())
            }
            M::SlotUnsynchronizedStandbys => {
                let standby = Explanation::of_first(report.unsynchronized())?;
                Explanation {
                    headline: format!("{slot} would not survive a promotion: {}", standby.headline),
                    ..standby
                }
            }
            M::OtherPrimaries => Explanation::of_first(report.other_primaries())?,
            M::ScheduleOverdueSeconds => new(format!("scheduled events are {shown} overdue")),
            M::AuditLagSeconds => new(format!("the audit is {shown} behind the published rows"))
                .with_fix(format!(
                    "`{AUDIT}` names a table that cannot be read; otherwise raise `audit_budget`"
                )),
            M::WalsenderSynchronous => {
                let danger = report.synchronous()?;
                new(danger.to_string()).with_fix(danger.remedy.render(report.managed.as_ref()))
            }
            _ => return None,
        })
    }
}

fn failed(FailureCount { sink, reason, total }: &FailureCount) -> String {
    match sink.as_str() {
        "" => format!("{total} without a route: {reason}"),
        sink => format!("{total} in sink `{sink}`: {reason}"),
    }
}

fn oldest_event(HoldsBack { event, sink, destination, .. }: &HoldsBack) -> String {
    let destination = Destination::label(destination);
    match sink.as_str() {
        "" => format!("event `{event}` holds back the confirmed position"),
        sink => format!(
            "event `{event}` to `{destination}` of sink `{sink}` holds back the confirmed position"
        ),
    }
}
