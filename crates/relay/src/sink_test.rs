//! Tests this instance's sinks in the background whenever its
//! [`FitnessTracker`](super::instances::FitnessTracker) needs that. A relay that has never known
//! another instance runs no test.

use std::convert::Infallible;
use std::time::Duration;

use pgoutbox_config::Config;
use pgoutbox_primitives::log::debug;
use pgoutbox_primitives::sabotage;
use pgoutbox_sink::SinkFault;
use pgoutbox_sink::start::{self, StartSink};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::instances::{FaultId, InstanceChannel, TestedFault};
use super::pause::PauseChannel;

/// How long to wait before a test is repeated.
const RETEST_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the task that runs the tests, until the returned set is dropped.
pub(super) fn spawn(
    start_sink: StartSink,
    config: Config,
    pauses: PauseChannel,
    instances: InstanceChannel,
) -> JoinSet<Infallible> {
    let mut task = JoinSet::new();
    task.spawn(Box::pin(async move {
        let mut views = instances.subscribe();
        loop {
            // The wait cannot fail, because `instances` keeps the sender alive.
            drop(views.wait_for(|view| view.fitness_tracker.needs_test).await);

            let paused = pauses.paused_names(&config.sinks);
            match start::test_for_faults(start_sink, &config, &paused).await {
                Ok(faults) => instances.record_test(faults.iter().map(describe_fault).collect()),
                Err(failure) => debug!(%failure, "cannot test the sinks"),
            }
            sleep(RETEST_INTERVAL.min(sabotage::max_wait())).await;
        }
    }));
    task
}

pub(super) fn describe_fault(fault: &SinkFault<'_>) -> TestedFault {
    TestedFault {
        id: FaultId {
            digest: fault.digest(),
            sink: fault.sink_name.clone(),
            is_whole_sink: fault.is_whole_sink(),
        },
        error: fault.failure.to_string(),
        fix: fault.failure.known_fix().map(str::to_owned),
    }
}
