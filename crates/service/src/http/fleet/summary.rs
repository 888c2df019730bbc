//! Builds `/status` from the supervisor's view and from a summary of each relay's own status.
//!
//! The relays are polled in the background, so a request never waits for one, and the number of
//! open overviews does not change their load.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use pgoutbox_config::Severity;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::children::{ChildEndpoints, parse_status};
use crate::fleet_status::{
    FleetProblem, FleetStatus, FleetView, MemberState, MemberStatus, MemberView,
};
use crate::status::{Section, StatusSnapshot};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A rate over a shorter time would be erratic.
const MIN_RATE_INTERVAL: Duration = Duration::from_millis(500);

/// Identifies one process of a relay, whose successor must not inherit its summary.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct PolledProcess {
    pid: Option<u32>,
    address: SocketAddr,
}

impl PolledProcess {
    fn of(member: &MemberView) -> Option<Self> {
        Some(Self { pid: member.pid, address: member.address? })
    }
}

/// The result of the latest poll of each process. It is `None` if that got no answer.
#[derive(Default)]
pub(super) struct SummaryCache(Mutex<HashMap<PolledProcess, Option<RelaySummary>>>);

/// What the overview shows of a relay's status.
struct RelaySummary {
    read_at: Instant,
    state: &'static str,
    problem: Option<FleetProblem>,
    lag_seconds: Option<f64>,
    lag_bytes: Option<u64>,
    /// The events delivered since the process started. It is `None` if delivery is another
    /// instance's job.
    delivered: Option<u64>,
    events_per_second: Option<f64>,
    /// This is `None` for a standby that has no report of the active instance.
    parked: Option<u64>,
}

impl SummaryCache {
    /// Polls all relays at intervals, and a new process immediately, until the supervisor ends.
    pub(super) async fn keep_current(
        &self,
        mut view: watch::Receiver<FleetView>,
        children: &ChildEndpoints,
    ) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_tick = tokio::select! {
                _ = ticks.tick() => true,
                change = view.changed() => match change {
                    Ok(()) => false,
                    Err(_) => return,
                },
            };
            let processes = listening_processes(&view.borrow_and_update());
            if is_tick {
                self.0.lock().retain(|process, _| processes.contains(process));
            }

            let mut polls = Vec::new();
            for process in processes {
                if is_tick || !self.0.lock().contains_key(&process) {
                    polls.push(self.poll(process, children));
                }
            }
            join_all(polls).await;
        }
    }

    async fn poll(&self, process: PolledProcess, children: &ChildEndpoints) {
        let answer = children.read(Some(process.address), "/status").await;
        let status = parse_status(answer);

        let mut summaries = self.0.lock();
        let previous = summaries.remove(&process).flatten();
        let summary = status.map(|it| RelaySummary::of(&it, Instant::now(), previous.as_ref()));
        summaries.insert(process, summary);
    }

    /// Returns the body of `/status`.
    pub(super) fn status(&self, view: &FleetView) -> FleetStatus {
        let summaries = self.0.lock();
        let mut relays = Vec::new();
        for member in &view.members {
            let latest_poll = PolledProcess::of(member).and_then(|it| summaries.get(&it));
            let is_silent = matches!(latest_poll, Some(None));
            relays.push(member_status(member, latest_poll.and_then(Option::as_ref), is_silent));
        }
        drop(summaries);

        relays.sort_by_cached_key(|relay| {
            let severity = relay.problem.as_ref().map(|problem| problem.severity);
            let has_parked_events = relay.parked.is_some_and(|events| events > 0);
            (Reverse(severity), Reverse(has_parked_events), relay.name.clone())
        });
        FleetStatus {
            fleet: true,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            directory: view.directory.display().to_string(),
            scan: view.scan,
            problem: view.problem.clone(),
            relays,
        }
    }
}

fn listening_processes(view: &FleetView) -> HashSet<PolledProcess> {
    view.members.iter().filter_map(PolledProcess::of).collect()
}

impl RelaySummary {
    fn of(status: &StatusSnapshot, read_at: Instant, previous: Option<&Self>) -> Self {
        let is_standby = status.stands_by();
        let delivered: u64 = status.relay.sinks.iter().map(|sink| sink.delivered).sum();
        let delivered = (!is_standby).then_some(delivered);

        let parked = if is_standby {
            status.other_active().map(|active| active.parked.events)
        } else {
            Some(status.relay.parked.events)
        };

        let problem = status.attention_in(Section::Problems).next().map(|worst| FleetProblem {
            severity: worst.severity,
            cause: worst.cause.clone(),
            fix: worst.fix.clone(),
        });
        let lag = &status.monitor.lag;
        Self {
            read_at,
            state: status.relay.state.name(),
            problem,
            // The last sample of a failing monitor must not pass for the present.
            lag_seconds: if lag.failure.is_none() { lag.lag_seconds } else { None },
            lag_bytes: status.confirmed_lag_bytes,
            delivered,
            events_per_second: previous.and_then(|it| it.rate_until(read_at, delivered)),
            parked,
        }
    }

    /// Returns the events per second from this summary until a later count. The count falls if a
    /// reload removes a sink, and the rate is then unknown.
    fn rate_until(&self, read_at: Instant, delivered: Option<u64>) -> Option<f64> {
        let events = delivered?.checked_sub(self.delivered?)?;
        let events = f64::from(u32::try_from(events).ok()?);
        let time = read_at.duration_since(self.read_at);
        (time >= MIN_RATE_INTERVAL).then(|| events / time.as_secs_f64())
    }
}

/// `is_silent` says that the relay was polled, and did not answer.
fn member_status(
    member: &MemberView,
    summary: Option<&RelaySummary>,
    is_silent: bool,
) -> MemberStatus {
    let relay_problem = if is_silent && member.state == MemberState::Running {
        Some(FleetProblem {
            severity: Severity::Warning,
            cause: "the relay is not responding".to_owned(),
            fix: Some("wait, because it is restarted automatically if this persists".to_owned()),
        })
    } else {
        summary.and_then(|it| it.problem.clone())
    };
    // Of two equally severe problems, this selects the last one, which is the supervisor's.
    let problems = relay_problem.into_iter().chain(member.problem.clone());
    MemberStatus {
        name: member.name.clone(),
        state: member.state,
        relay_state: summary.map(|it| it.state.to_owned()),
        pid: member.pid,
        restarts: member.restarts,
        is_file_refused: member.is_file_refused,
        problem: problems.max_by_key(|problem| problem.severity),
        lag_seconds: summary.and_then(|it| it.lag_seconds),
        lag_bytes: summary.and_then(|it| it.lag_bytes),
        events_per_second: summary.and_then(|it| it.events_per_second),
        parked: summary.and_then(|it| it.parked),
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_relay::status::state::{SinkStatus, State};

    use super::*;

    #[test]
    fn the_rate_is_known_only_from_two_rising_counts_of_an_active_relay() {
        let start = Instant::now();
        let summary = |state, delivered, seconds, previous: Option<&RelaySummary>| {
            let mut status = StatusSnapshot::default();
            status.relay.state = state;
            status.relay.sinks = vec![SinkStatus { delivered, ..SinkStatus::default() }];
            RelaySummary::of(&status, start + Duration::from_secs(seconds), previous)
        };
        let first = summary(State::Streaming, 100, 0, None);
        assert_eq!(first.events_per_second, None);

        let standby = State::Standby { holder: "pid 7".to_owned() };
        for (state, delivered, seconds, expected) in [
            (State::Streaming, 150, 5, Some(10.0)),
            (State::Streaming, 150, 0, None),
            (State::Streaming, 20, 5, None),
            (standby, 100, 5, None),
        ] {
            let second = summary(state, delivered, seconds, Some(&first));
            assert_eq!(second.events_per_second, expected);
        }
    }

    #[test]
    fn the_lag_of_a_failing_monitor_is_unknown() {
        let mut status = StatusSnapshot::default();
        status.monitor.lag.lag_seconds = Some(0.5);
        assert!(RelaySummary::of(&status, Instant::now(), None).lag_seconds.is_some());

        status.monitor.lag.failure = Some("connection refused".to_owned());
        assert!(RelaySummary::of(&status, Instant::now(), None).lag_seconds.is_none());
    }
}
