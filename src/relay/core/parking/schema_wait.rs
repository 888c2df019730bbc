//! An event that no loaded schema accepts waits for one refresh, so that no policy judges it by outdated versions.
//!
//! It blocks its key like a rejected event, but is not reported, counted or stored.

use std::time::Duration;

use tokio::time::Instant;

use super::Parker;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::sabotage::{self, Fault};
use crate::relay::core::context::Context;
use crate::relay::core::queues::{Cause, SCHEMA_REFRESH};
use crate::relay::parked::Refusal;
use crate::routing::{SCHEMA_CODES, Undeliverable};

/// A key that is busy when its refresh ends is retried after this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The cause of the wait, if the event must wait. It was first read at `read_at` or earlier.
pub(super) fn cause(
    cx: &Context<'_>,
    event: &Undeliverable,
    read_at: Instant,
    earlier: Option<&Refusal>,
) -> Option<Cause> {
    let must_wait = event.provisional.as_ref()?.request_refresh(read_at);
    let has_waited = earlier.is_some_and(|it| it.failure.peer_code() == Some(event.word));
    (must_wait && !has_waited && !sabotage::active(Fault::SkipSchemaRefresh)).then(|| Cause {
        sink: event.sink,
        destination: event.destination.clone(),
        // This class keeps the destination from counting as blocked.
        failure: Failure::new(
            Class::Poison,
            format!("{}; waiting for the schema registry", event.reason),
        )
        .code(SCHEMA_REFRESH)
        .fix("no action is needed: the relay decides once the registry answers"),
        event: event.id.clone(),
        since: cx.now.wall,
        age: None,
    })
}

impl Parker {
    /// Retries the events whose wait may have ended, even in a draining session, and the parked events of new versions.
    pub(super) fn apply_schema_updates(&mut self, cx: &mut Context<'_>) {
        if self.has_request() || !cx.shutdown.is_connected() {
            return;
        }
        let updates = cx.pipeline.router.take_schema_updates();
        let now = cx.now.instant;
        if updates.has_new_version() {
            self.queues.retry_groups(|cause| {
                cause.failure.peer_code().is_some_and(|it| SCHEMA_CODES.contains(&it))
                    && cause.sink.is_some_and(|sink| updates.extends(sink, &cause.destination))
            });
        }
        if updates.ends_wait || now >= self.schemas_retried_at + RETRY_INTERVAL {
            self.schemas_retried_at = now;
            for (retry, event) in self.queues.end_schema_waits() {
                self.retry_held(cx, retry, event);
            }
        }
    }
}
