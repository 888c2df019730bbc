//! Makes an event that matches no loaded schema wait until the schemas are refreshed from the
//! registry.
//!
//! The application may have registered a new version moments ago, so the event must not be dropped
//! or dead-lettered because of an outdated schema. The [`Parker`] calls [`request_refresh`] before
//! it applies a route's rejection policy.
//!
//! The event blocks its key like a rejected one, but is not reported, counted or stored, unless the
//! wait is unusually long.

use std::time::Duration;

use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::{SCHEMA_CODES, Undeliverable};
use tokio::time::Instant;

use super::Parker;
use crate::core::context::Context;
use crate::core::queues::{Cause, SCHEMA_REFRESH};
use crate::parked::Refusal;

/// Waiting events are retried when a refresh ends, and also at this interval. A retry skips any key
/// whose events the store is reading or writing at that moment, and without the periodic retry such
/// a key would keep waiting.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Requests a refresh of the event's schemas, unless they were already refreshed after the relay
/// read the event. `read_at` is the time of that read, or any later time. `earlier` is the record
/// of the event's previous rejection.
///
/// Returns the cause with which to block the event's key, or `None` if the event need not wait.
pub(super) fn request_refresh(
    cx: &Context<'_>,
    event: &Undeliverable,
    read_at: Instant,
    earlier: Option<&Refusal>,
) -> Option<Cause> {
    let provisional_verdict = event.provisional.as_ref()?;
    let must_wait = provisional_verdict.request_refresh(read_at);
    // An event that was rejected with the same error before has already had its refresh. With
    // `max_attempts`, it waits again in a new session, because only a refresh shows whether the
    // registry is reachable, and so whether the rejection counts.
    let error_code = event.code;
    let has_waited = cx.pipeline.limits.max_attempts.is_none()
        && earlier.is_some_and(|rejection| rejection.failure.error_code() == Some(error_code));
    if !must_wait || has_waited || sabotage::active(Fault::SkipSchemaRefresh) {
        return None;
    }

    Some(Cause {
        sink: event.sink,
        destination: event.destination.clone(),
        // `Poison` blames the event alone, so that its destination does not count as blocked.
        failure: Failure::new(
            FailureClass::Poison,
            format!("{}; waiting for the schema registry", event.reason),
        )
        .code(SCHEMA_REFRESH)
        .fix("no action is needed: the relay decides once the registry answers"),
        event_id: event.id.clone(),
        since: cx.now.wall,
        // The event has not been sent, so it has not begun to fail.
        age: None,
    })
}

impl Parker {
    /// Retries the events whose wait may have ended, even while the session is draining. If there
    /// is a new schema version for a destination, the events that failed against the older versions
    /// are retried too.
    pub(super) fn apply_schema_updates(&mut self, cx: &mut Context<'_>) {
        // No retry may start while an operator's request is being served, or after the session has
        // lost its source.
        if self.has_request() || !cx.shutdown.is_connected() {
            return;
        }

        let updates = cx.pipeline.router.take_schema_updates();
        let now = cx.now.instant;
        if updates.has_new_version() {
            self.queues.retry_groups(|cause| {
                let is_schema_error =
                    cause.failure.error_code().is_some_and(|code| SCHEMA_CODES.contains(&code));
                let has_new_version = |sink| updates.has_new_version_for(sink, &cause.destination);
                is_schema_error && cause.sink.is_some_and(has_new_version)
            });
        }

        if updates.has_finished_refresh || now >= self.schemas_retried_at + RETRY_INTERVAL {
            self.schemas_retried_at = now;
            // Each event is routed again, and starts another wait if its own refresh has not
            // finished yet.
            for (retry, event) in self.queues.end_schema_waits() {
                self.retry_held(cx, retry, event);
            }
        }
    }
}
