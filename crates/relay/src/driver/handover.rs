//! Makes sure that the sinks' clients have no events when another instance gets the stream.
//!
//! A session that ends for good recalls its events, and releases the stream only afterwards. One
//! that reopens leaves them in the clients, which keeps the connections and so the order. They are
//! recalled if the reopening fails, or takes so long that the stream may be lost.

use std::pin::pin;
use std::time::Duration;

use pgoutbox_primitives::log::warn;
use tokio::time::{Instant, timeout_at};

use crate::core::Dispatch;

/// How long a handover waits for the recall. A stuck client must not keep the stream from a
/// standby.
pub(super) const RECALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the clients keep their events while the old stream closes, and again while the next one
/// opens. They get as long after a lost source.
pub(crate) const REOPEN_PATIENCE: Duration = Duration::from_secs(2);

/// Recalls all events, and waits for a limited time until no client will transmit any of them.
pub(crate) async fn recall_and_wait(dispatch: &mut Dispatch) {
    dispatch.abort_deliveries();
    let deadline = Instant::now() + RECALL_TIMEOUT;
    for (sink, mailbox) in dispatch.mailboxes() {
        if timeout_at(deadline, mailbox.wait_until_recalled()).await.is_err() {
            warn!(sink, "the sink has not given up its events in time; they may arrive late");
        }
    }
}

/// Awaits `work`, and recalls all events if that is still running at `deadline`.
pub(super) async fn recall_if_slow<T>(
    work: impl Future<Output = T>,
    deadline: Instant,
    dispatch: &mut Dispatch,
) -> T {
    let mut work = pin!(work);
    if let Ok(result) = timeout_at(deadline, &mut work).await {
        return result;
    }
    dispatch.abort_deliveries();
    work.await
}
