//! The status of a relay that waits for another process to release the stream.
//!
//! An orchestrator stops the active relay as soon as its successor is ready. So a relay that has never streamed tests its
//! brokers before it reports `standby`.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::report::state::State;
use crate::config::Config;
use crate::primitives::failure::Failure;
use crate::sink::start;

/// Between two tests of brokers that reject what the routes name.
const RETEST: Duration = Duration::from_secs(5);

/// The result of the last broker test, if there was one.
#[derive(Debug, Default)]
pub(super) struct Readiness(Option<Result<(), Failure>>);

impl Readiness {
    pub(super) fn proven() -> Self {
        Self(Some(Ok(())))
    }

    /// Publishes each state that the backend reports while it waits, adjusted for readiness. Runs until it is cancelled.
    pub(super) async fn report(
        &mut self,
        config: &Config,
        mut waiting: watch::Receiver<State>,
        publish: impl Fn(State),
    ) -> Infallible {
        let mut test = pin!(test_brokers(config, Duration::ZERO));
        let mut is_waiting = false;
        loop {
            tokio::select! {
                Ok(()) = waiting.changed() => {
                    is_waiting = !matches!(*waiting.borrow(), State::Starting { .. });
                }
                result = &mut test, if is_waiting && !matches!(self.0, Some(Ok(()))) => {
                    self.0 = Some(result);
                    test.set(test_brokers(config, RETEST));
                }
                else => return std::future::pending().await,
            }
            let reported = waiting.borrow().clone();
            publish(match &self.0 {
                // The relay owns the stream, so its readiness to take over no longer matters.
                _ if !is_waiting => reported,
                Some(Ok(())) => reported,
                Some(Err(failure)) => not_ready(failure),
                None => State::default(),
            });
        }
    }
}

async fn test_brokers(config: &Config, delay: Duration) -> Result<(), Failure> {
    sleep(delay).await;
    let trials = start::try_sinks(config).await?;
    trials.into_iter().try_for_each(|trial| trial.outcome.map(drop))
}

/// The relay would still take over, since some events may flow, but nobody should stop the active one for it.
fn not_ready(failure: &Failure) -> State {
    let fix = failure.known_fix().map(|fix| format!("; fix: {fix}")).unwrap_or_default();
    State::Blocked { reason: format!("not ready to take over: {failure}{fix}") }
}
