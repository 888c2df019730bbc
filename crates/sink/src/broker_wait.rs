//! Says how long the start of a sink waits for its broker, and whether the start fails without one.

use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use tokio::time::timeout;

/// How long a [`BrokerWait::Brief`] start waits. A healthy broker usually answers within this time.
const BRIEF_WAIT: Duration = Duration::from_secs(1);

/// How a starting sink waits for its first connection. Unless the start fails, the sink keeps
/// connecting in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokerWait {
    /// The start fails if the first attempt to connect does.
    Required,
    /// The start waits for the end of the first attempt, and succeeds whatever its result.
    FirstAttempt,
    /// The start is like `FirstAttempt`, but abandons an attempt after `BRIEF_WAIT`.
    Brief,
}

impl BrokerWait {
    pub fn is_required(self) -> bool {
        self == Self::Required
    }

    /// Returns the time after which the first attempt is abandoned, or `None` if only the client's
    /// own timeout applies.
    pub fn limit(self) -> Option<Duration> {
        (self == Self::Brief).then_some(BRIEF_WAIT)
    }

    /// Awaits the first attempt to connect, within [`Self::limit`].
    pub async fn attempt<T>(
        self,
        connecting: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let Some(limit) = self.limit() else { return connecting.await };
        match timeout(limit, connecting).await {
            Ok(connected) => connected,
            Err(_) => Err(Failure::transient("the broker has not answered yet").code("connection")),
        }
    }
}
