//! Tests this instance's sinks in the background whenever its [`SinkTestHistory`] needs that. A
//! relay without other instances runs no test.

use std::convert::Infallible;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::instances::{InstanceChannel, SinkTestHistory, StreamRole, TestedFault};
use super::pause::PauseChannel;
use crate::config::Config;
use crate::primitives::sabotage;
use crate::sink::SinkFault;
use crate::sink::start;

/// How long to wait before a test is repeated.
const RETEST_INTERVAL: Duration = Duration::from_secs(5);
/// The longest wait between *reference* tests, which run only so that another instance can compare
/// its faults. They back off, because that instance may have crashed.
const MAX_REFERENCE_INTERVAL: Duration = Duration::from_secs(300);

/// Starts a task that keeps the test history up to date, until the returned set is dropped.
pub(super) fn spawn(
    config: Config,
    pauses: PauseChannel,
    instances: InstanceChannel,
) -> JoinSet<Infallible> {
    let mut task = JoinSet::new();
    task.spawn(async move {
        tokio::select! {
            never = Box::pin(test_when_needed(&config, &pauses, &instances)) => never,
            never = follow_references(&instances) => never,
        }
    });
    task
}

pub(super) fn describe_fault(fault: &SinkFault<'_>) -> TestedFault {
    TestedFault {
        sink: fault.sink_name.clone(),
        digest: fault.digest(),
        error: fault.failure.to_string(),
        fix: fault.failure.known_fix().map(str::to_owned),
    }
}

async fn test_when_needed(
    config: &Config,
    pauses: &PauseChannel,
    instances: &InstanceChannel,
) -> Infallible {
    let mut rosters = instances.roster.subscribe();
    let mut roles = instances.role.subscribe();
    let interval = RETEST_INTERVAL.min(sabotage::max_wait());
    let mut reference_interval = interval;
    loop {
        // The other instances' entries are read both before and after the test. When an outage ends
        // during the test, another instance may notice that first, which must not make this
        // instance worse.
        let before = rosters.borrow_and_update().others.clone();
        let is_waiting = *roles.borrow_and_update() == StreamRole::Waiting;
        if !instances.test_history().needs_test(&before, is_waiting) {
            instances.update_test_history(SinkTestHistory::stop_testing);
            reference_interval = interval;
            // Neither wait can fail, because `instances` keeps the senders alive.
            tokio::select! {
                _ = rosters.changed() => {}
                _ = roles.changed() => {}
            }
            continue;
        }

        let paused = pauses.paused_names(&config.sinks);
        match start::probe_for_faults(config, &paused).await {
            Ok(faults) => {
                let faults = faults.iter().map(describe_fault).collect();
                let after = instances.roster().others;
                instances
                    .update_test_history(|history| history.record_test(faults, &before, &after));
            }
            Err(failure) => debug!(%failure, "cannot test the sinks"),
        }
        if !instances.test_history().needs_test(&instances.roster().others, is_waiting) {
            continue;
        }

        sleep(interval).await;
        if instances.test_history().has_passed {
            // This instance has had a test without faults, so further ones are reference tests.
            // They back off until the other instances' entries change.
            let change = rosters.wait_for(|roster| roster.others != before);
            let time_left = reference_interval.saturating_sub(interval);
            let has_changed = timeout(time_left, change).await.is_ok();
            let doubled = (reference_interval * 2).min(MAX_REFERENCE_INTERVAL);
            reference_interval = if has_changed { interval } else { doubled };
        }
    }
}

/// Compares this instance's latest result with each new result of its references, the other
/// instances that `instances::fitness` chooses for comparison. This continues during a test.
async fn follow_references(instances: &InstanceChannel) -> Infallible {
    let mut rosters = instances.roster.subscribe();
    loop {
        let others = rosters.borrow_and_update().others.clone();
        instances.update_test_history(|history| history.reconsider(&others));
        // The wait cannot fail, because `instances` keeps the sender alive.
        rosters.changed().await.ok();
    }
}
