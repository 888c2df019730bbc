//! Relates alerts to the problems that cause them, both for the list in `status` and for the text
//! of an alert.
//!
//! If no current problem explains an alert, its text names one of its [`LatentCauses`].
//!
//! Each alert metric has a [`Relation`], which lists the kinds of problem that can cause it, and
//! its latent causes.

use pgoutbox_config::{AlertMetric as M, Severity};
use pgoutbox_postgres::monitor::SlotReport;
use pgoutbox_relay::status::state::{BudgetState, RelayStatus, SinkStatus};

use super::{Problem, ProblemKind as Kind, causes, latent};
use crate::status::AlertStatus;
use crate::status::figures::{LatentCauses, MetricDefinition, Relation};
use crate::status::pauses::{oldest_indefinite_pause, unpaused_sinks};
use crate::status::reload::ReloadStatus;

/// The problems that a relay and its monitor show at one moment.
pub struct Diagnosis<'a> {
    relay: &'a RelayStatus,
    monitor: &'a SlotReport,
    problems: Vec<Problem>,
}

impl<'a> Diagnosis<'a> {
    pub fn of(relay: &'a RelayStatus, monitor: &'a SlotReport, reload: ReloadStatus) -> Self {
        Self { relay, monitor, problems: causes::find(relay, monitor, reload) }
    }

    /// Returns the problems that explain an alert on `metric`, the most likely first.
    pub fn causes_of(&self, metric: M) -> Vec<Problem> {
        let relation = MetricDefinition::of(metric).relation;
        let problems = self.related_problems(metric, relation.causes);
        if !problems.is_empty() {
            return problems;
        }
        match relation.latent {
            LatentCauses::None => Vec::new(),
            LatentCauses::Sinks => self.failing_or_paused_sinks(metric),
            LatentCauses::StandbyAndSinks => {
                // The walsender may be waiting for a standby server in
                // `synchronized_standby_slots`.
                let standby = latent::awaited_standby(self.monitor);
                standby.into_iter().chain(self.failing_or_paused_sinks(metric)).collect()
            }
            LatentCauses::Transactions => {
                self.monitor.holding.iter().map(latent::open_transaction).collect()
            }
            LatentCauses::SlotHolders => self.slot_holders(metric),
            // If another slot or the archiver is filling the disk, the relay's own slot is not to
            // blame.
            LatentCauses::WalHolders => match latent::other_wal_holder(self.monitor) {
                Some(holder) => vec![holder],
                None => self.slot_holders(metric),
            },
        }
    }

    /// Returns all problems, with each alert listed under its most likely cause. An alert without
    /// one becomes a problem itself.
    pub(super) fn group_alerts(mut self, alerts: &[AlertStatus]) -> Vec<Problem> {
        for alert in alerts {
            self.add_alert(alert);
        }
        self.problems
    }

    fn add_alert(&mut self, alert: &AlertStatus) {
        // `condition` describes how the threshold is exceeded. A firing alert lacks it if its
        // metric has recovered or is unknown, and is then not listed.
        let Some(condition) = &alert.condition else { return };
        let Some(metric) = M::from_name(&alert.metric) else { return };
        let relation = MetricDefinition::of(metric).relation;
        let subject = Some(metric.name().to_owned());
        let severity = [Severity::Critical, Severity::Info]
            .into_iter()
            .find(|severity| severity.name() == alert.severity)
            .unwrap_or(Severity::Warning);

        // List the alert under its cause or, failing that, under an earlier alert on the same
        // metric.
        let cause_index = self.related_indexes(metric, relation.causes).first().copied();
        let same_metric_index = self
            .problems
            .iter()
            .position(|problem| problem.kind == Kind::Alert && problem.subject == subject);
        if let Some(index) = cause_index.or(same_metric_index)
            && let Some(problem) = self.problems.get_mut(index)
        {
            problem.severity = problem.severity.max(severity);
            problem.alerts.push(alert.name.clone());
            return;
        }

        let runbook = alert.runbook_url.as_ref().map(|url| format!("see {url}"));
        let fix = condition.fix.clone().or(runbook);
        // The alert becomes a problem of its own. `relation.effect` is a text that says what it
        // means for delivery.
        let cause = &condition.headline;
        let problem = Problem::new(Kind::Alert, severity, cause, relation.effect).with_fix(fix);
        let detail = Some(condition.details.join("; ")).filter(|detail| !detail.is_empty());
        self.problems.push(Problem {
            subject,
            since: alert.since.unwrap_or(problem.since),
            detail,
            failures: condition.failures.clone(),
            runbook: alert.runbook_url.clone(),
            alerts: vec![alert.name.clone()],
            ..problem
        });
    }

    /// Returns everything that keeps the slot from advancing, the most likely first.
    fn slot_holders(&self, metric: M) -> Vec<Problem> {
        // Any problem that delays delivery, such as a halt or a sink's outage, also holds back the
        // confirmed position.
        let delays = self.related_problems(metric, Relation::DELAY.causes);
        // A `Stalled` problem already names any standby server that the walsender waits for.
        let is_stalled = delays.iter().any(|problem| problem.kind == Kind::Stalled);
        let standby = if is_stalled { None } else { latent::awaited_standby(self.monitor) };
        let mut on_server = Vec::from_iter(standby);
        // The oldest transaction explains the slot's lag only if it is at least as old as that lag.
        if let Some(oldest) = self.monitor.holding.first()
            && self.monitor.lag.lag_seconds.is_none_or(|lag| oldest.age_seconds >= lag)
        {
            on_server.push(latent::open_transaction(oldest));
        }
        let sinks = self.failing_or_paused_sinks(metric);

        // Once the WAL budget makes the relay park events, the slot advances despite a sink's
        // outage. A cause on the server is then the more likely one.
        let is_parking =
            self.relay.wal_budget.is_some_and(|budget| budget.state == BudgetState::Parking);
        if is_parking {
            [on_server, delays, sinks].concat()
        } else {
            [delays, on_server, sinks].concat()
        }
    }

    /// Returns the sinks that have begun to fail, and then the paused ones.
    ///
    /// A pause can explain an alert, such as one about lag, but must not hide it. `status` lists an
    /// alert under any problem in `Relation::causes`, so pauses are added here instead, and the
    /// alert remains a problem of its own.
    fn failing_or_paused_sinks(&self, metric: M) -> Vec<Problem> {
        let sinks = unpaused_sinks(self.relay).filter(|sink| concerns_sink(metric, sink));
        let pauses = self.related_problems(metric, &[Kind::Paused]);
        sinks.filter_map(latent::failing_sink).chain(pauses).collect()
    }

    fn related_problems(&self, metric: M, kinds: &[Kind]) -> Vec<Problem> {
        let indexes = self.related_indexes(metric, kinds);
        indexes.into_iter().filter_map(|index| self.problems.get(index).cloned()).collect()
    }

    /// Returns the indexes of the problems of these kinds that concern `metric`, in the order of
    /// `kinds`.
    fn related_indexes(&self, metric: M, kinds: &[Kind]) -> Vec<usize> {
        let mut indexes = Vec::new();
        for kind in kinds {
            for (index, problem) in self.problems.iter().enumerate() {
                if problem.kind == *kind && self.concerns_problem(metric, problem) {
                    indexes.push(index);
                }
            }
        }
        indexes
    }

    /// Returns `false` for the outage or pause of a sink that does not contribute to `metric`. The
    /// `subject` of such a problem is the sink's name. A column hold without waiting events, which
    /// is only a warning, contributes to no metric. A halt explains failed deliveries only if
    /// undeliverable events have caused it.
    fn concerns_problem(&self, metric: M, problem: &Problem) -> bool {
        let name = problem.subject.as_deref().unwrap_or_default();
        match problem.kind {
            Kind::SinkDown => {
                self.relay.sinks.iter().any(|sink| sink.name == name && concerns_sink(metric, sink))
            }
            Kind::Paused => self.concerns_pause(metric, name),
            Kind::Halted if metric == M::FailuresPerMinute => self.relay.has_halted_events,
            Kind::MissingColumn => problem.severity == Severity::Critical,
            _ => true,
        }
    }

    /// Whether the pause of `sink` can contribute to `metric`.
    fn concerns_pause(&self, metric: M, sink: &str) -> bool {
        let relay = self.relay;
        match metric {
            M::IndefinitePauseSeconds => {
                oldest_indefinite_pause(relay).is_some_and(|pause| pause.sink == sink)
            }
            M::ParkedShare | M::ParkedBytes => {
                relay.paused.iter().any(|pause| pause.sink == sink && pause.events > 0)
            }
            // The rules on these metrics ignore a paused sink.
            M::SinksDisconnected
            | M::SinksBlocked
            | M::FailuresPerMinute
            | M::ParkedEvents
            | M::ParkedKeys
            | M::WaitingEvents => false,
            // A pause causes lag only while its events hold back the confirmed position, which
            // parked events do not.
            _ => {
                relay.is_every_sink_paused()
                    || relay.blocked_by.as_ref().is_some_and(|event| event.sink == sink)
            }
        }
    }
}

/// Whether `sink` can contribute to `metric`. A sink counts as disconnected or as blocked, but
/// never as both.
fn concerns_sink(metric: M, sink: &SinkStatus) -> bool {
    match metric {
        M::SinksDisconnected => !sink.connected,
        M::SinksBlocked => sink.connected,
        _ => true,
    }
}
