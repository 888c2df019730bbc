//! Tells a [resend](crate::relay::core::resend) which blocked keys are worth waiting for.
//!
//! A resent event never overtakes the waiting events of its key. If those need an operator, the resend omits the key. After an
//! outage, however, every active key can have parked events, and the relay delivers them without help.

use std::collections::HashSet;

use super::Parker;
use crate::primitives::failure::{BEHIND, FailureScope};
use crate::relay::core::context::Context;
use crate::relay::core::queues::{GroupId, QueueId};
use crate::relay::core::unsettled::Unsettled;

impl Parker {
    /// The ordering keys that are blocked for a reason other than an outage.
    pub(in crate::relay::core) fn keys_to_omit(&self, cx: &Context<'_>) -> HashSet<u64> {
        let blocked = self.queues.blocked_keys();
        let omitted =
            blocked.filter(|(queue, group)| !self.is_blocked_by_outage(cx, *queue, *group));
        omitted.map(|(queue, _)| queue.ordering_key()).collect()
    }

    /// Whether the earlier events of this event's key wait only because of an outage.
    pub(in crate::relay::core) fn waits_behind_outage(
        &self,
        cx: &Context<'_>,
        event: &Unsettled,
    ) -> bool {
        let group = self.group_of_key(&event.event, event.place);
        group.is_some_and(|group| self.is_blocked_by_outage(cx, event.queue(), group))
    }

    /// Whether a key in this group waits for an outage to end, or for its turn afterwards.
    fn is_blocked_by_outage(&self, cx: &Context<'_>, queue: QueueId, group: GroupId) -> bool {
        // This session does not retry the key, whatever becomes of its destination.
        if self.queues.deferred.contains(&queue) {
            return false;
        }
        let Some(cause) = self.queues.groups.cause(group) else { return false };
        // Events without a sink need an operator.
        let Some(sink) = cx.pipeline.dispatch.sinks().find(|it| Some(it.index) == cause.sink)
        else {
            return false;
        };
        // A session that starts during a catch-up finds keys whose first parked event has never been attempted.
        let is_untried = cause.failure.peer_code() == Some(BEHIND);
        if is_untried || self.queues.groups.is_catching_up(group) {
            return true;
        }
        // A webhook's 503 can concern a single key. It counts as an outage only once a circuit breaker has opened.
        let affects_all_keys =
            cause.failure.scope() != FailureScope::Unknown || sink.is_down_for(&cause.destination);
        cause.failure.is_unavailability() && affects_all_keys
    }
}
