//! Publishes the state of a relay while its supervisor waits for another instance to release the stream.
//!
//! The state `standby` passes the readiness probe, and in a rolling update an orchestrator such as Kubernetes then stops the
//! active instance. A successor that cannot reach its brokers would thus interrupt delivery. So a relay that has never
//! streamed tests its brokers before it reports `standby`.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::pause::PauseChannel;
use super::report::state::State;
use crate::config::Config;
use crate::primitives::failure::Failure;
use crate::sink::start;

/// How long to wait before a failed broker test is repeated.
const RETEST_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks whether a standby could deliver events if it took over.
#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// The result of the last broker test, or `None` before the first one.
    last_test: Option<Result<(), Failure>>,
}

impl Readiness {
    /// Returns the readiness of a relay that has already streamed, and so needs no broker test.
    pub(super) fn proven() -> Self {
        Self { last_test: Some(Ok(())) }
    }

    /// Publishes each state that the backend reports while it opens the stream. A standby's state is replaced by
    /// `Starting` until its brokers are tested, and by `Blocked` while the test fails. Runs until it is cancelled.
    pub(super) async fn publish_states(
        &mut self,
        config: &Config,
        pauses: &PauseChannel,
        mut backend_states: watch::Receiver<State>,
        publish: impl Fn(State),
    ) -> Infallible {
        // The first test has no delay, but runs only once the relay turns out to be a standby.
        let mut test = pin!(test_brokers(config, pauses, Duration::ZERO));
        // Any state other than `Starting` means that the backend waits for another instance.
        let mut is_waiting = false;
        loop {
            tokio::select! {
                Ok(()) = backend_states.changed() => {
                    is_waiting = !matches!(*backend_states.borrow(), State::Starting { .. });
                }
                result = &mut test, if is_waiting && !matches!(self.last_test, Some(Ok(()))) => {
                    self.last_test = Some(result);
                    test.set(test_brokers(config, pauses, RETEST_INTERVAL));
                }
                // The backend has closed its channel and no test is due, so there is nothing more to publish.
                else => return std::future::pending().await,
            }

            let reported = backend_states.borrow().clone();
            publish(match &self.last_test {
                // The relay is not waiting for another instance, so its readiness to take over does not matter.
                _ if !is_waiting => reported,
                Some(Ok(())) => reported,
                Some(Err(failure)) => not_ready(failure),
                // The default state is `Starting`.
                None => State::default(),
            });
        }
    }
}

/// Waits for `delay`, and then probes every sink that is not paused. Returns the first failure.
async fn test_brokers(
    config: &Config,
    pauses: &PauseChannel,
    delay: Duration,
) -> Result<(), Failure> {
    sleep(delay).await;
    let paused = pauses.paused_names(&config.sinks);
    let faults = start::probe_for_faults(config, &paused).await?;
    match faults.into_iter().next() {
        Some(fault) => Err(fault.failure),
        None => Ok(()),
    }
}

/// Returns the state of a standby whose broker test has failed. `Blocked` fails the readiness probe, so that an orchestrator
/// keeps the active instance. If that instance stops anyway, the standby still takes over, because it may be able to deliver
/// some events.
fn not_ready(failure: &Failure) -> State {
    let fix = failure.known_fix().map(|fix| format!("; fix: {fix}")).unwrap_or_default();
    State::Blocked { reason: format!("not ready to take over: {failure}{fix}") }
}
