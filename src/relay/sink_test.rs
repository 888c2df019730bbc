//! Tests this instance's sinks in the background whenever its [`Standing`] needs that. A lone
//! relay runs no test.

use std::convert::Infallible;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::debug;

use super::instances::{InstanceChannel, Presence, Standing, TestedFault};
use super::pause::PauseChannel;
use crate::config::Config;
use crate::primitives::sabotage;
use crate::sink::SinkFault;
use crate::sink::start;

/// How long to wait before a test is repeated.
const RETEST_INTERVAL: Duration = Duration::from_secs(5);

/// Starts a task that keeps the standing up to date, until the returned set is dropped.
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
    let mut presences = instances.presence.subscribe();
    loop {
        let before = rosters.borrow_and_update().others.clone();
        let is_waiting = *presences.borrow_and_update() == Presence::Waiting;
        if !instances.standing().needs_test(&before, is_waiting) {
            instances.update_standing(Standing::stop_testing);
            // Neither wait can fail, because `instances` keeps the senders alive.
            tokio::select! {
                _ = rosters.changed() => {}
                _ = presences.changed() => {}
            }
            continue;
        }

        let paused = pauses.paused_names(&config.sinks);
        match start::probe_for_faults(config, &paused).await {
            Ok(faults) => {
                let faults = faults.iter().map(describe_fault).collect();
                let after = instances.roster().others;
                instances.update_standing(|standing| standing.record_test(faults, &before, &after));
            }
            Err(failure) => debug!(%failure, "cannot test the sinks"),
        }
        if instances.standing().needs_test(&instances.roster().others, is_waiting) {
            sleep(RETEST_INTERVAL.min(sabotage::max_wait())).await;
        }
    }
}

/// Compares the latest result with each new result of the other instances, even during a test.
async fn follow_references(instances: &InstanceChannel) -> Infallible {
    let mut rosters = instances.roster.subscribe();
    loop {
        let others = rosters.borrow_and_update().others.clone();
        instances.update_standing(|standing| standing.reconsider(&others));
        // The wait cannot fail, because `instances` keeps the sender alive.
        rosters.changed().await.ok();
    }
}
