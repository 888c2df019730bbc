//! Tells a [resend](crate::core::resend_orders) which blocked keys are worth waiting for.
//!
//! A resent event never overtakes the waiting events of its key. If those need an operator, the
//! resend omits the key. If only an outage has delayed them, the resend waits, because an outage
//! can block every active key, and the relay then delivers their events without help.

use std::collections::HashSet;

use pgoutbox_primitives::failure::{BEHIND_EARLIER_EVENT, FailureScope};

use super::Parker;
use crate::core::context::Context;
use crate::core::queues::{Cause, GroupId, QueueId, Queues};
use crate::core::unsettled::Unsettled;

impl Parker {
    /// Returns the hashes of the ordering keys that are blocked for a reason other than an outage.
    pub(in crate::core) fn keys_to_omit(&self, cx: &Context<'_>) -> HashSet<u64> {
        let blocked = self.queues.blocked_keys();
        let is_down = |cause: &Cause| is_destination_down(cx, cause);
        let omitted = blocked
            .filter(|(queue, group)| !is_blocked_by_outage(&self.queues, *queue, *group, is_down));
        omitted.map(|(queue, _)| queue.ordering_key()).collect()
    }

    /// Whether the earlier events of this event's key wait only because of an outage.
    pub(in crate::core) fn waits_behind_outage(&self, cx: &Context<'_>, event: &Unsettled) -> bool {
        let group = self.group_of_key(&event.event, event.place);
        let is_down = |cause: &Cause| is_destination_down(cx, cause);
        group.is_some_and(|group| is_blocked_by_outage(&self.queues, event.queue(), group, is_down))
    }
}

/// Whether the key of `queue` only waits for an outage to end, or for its turn in the catch-up.
/// `is_down` says whether the destination of a cause accepts no events at all.
fn is_blocked_by_outage(
    queues: &Queues,
    queue: QueueId,
    group: GroupId,
    is_down: impl Fn(&Cause) -> bool,
) -> bool {
    // A deferred key stays blocked even if its destination recovers.
    if queues.deferred.contains(&queue) {
        return false;
    }
    let Some(cause) = queues.groups.cause(group) else { return false };
    // An event without a sink has no route, which only an operator can fix.
    if cause.sink.is_none() {
        return false;
    }
    // This error code means that the key's first parked event was never attempted: it only waited
    // behind an earlier event, which has since left the queue. A session that starts during a
    // catch-up finds such keys, and nothing suggests that they need an operator.
    let is_untried = cause.failure.error_code() == Some(BEHIND_EARLIER_EVENT);
    if is_untried || queues.groups.is_catching_up(group) {
        return true;
    }
    // An outage means that the receiver is unavailable for all keys. The failure's scope normally
    // says so, by blaming the destination or the sink. If the scope is unknown, as for a webhook's
    // 503, a single key may be failing, so the destination must also be down.
    let affects_all_keys = cause.failure.scope() != FailureScope::Unknown || is_down(cause);
    cause.failure.is_unavailability() && affects_all_keys
}

/// Whether the failing destination's broker is unreachable, or its circuit breaker is open.
fn is_destination_down(cx: &Context<'_>, cause: &Cause) -> bool {
    let sink = cx.pipeline.dispatch.sinks().find(|sink| Some(sink.index) == cause.sink);
    sink.is_some_and(|sink| sink.is_down_for(&cause.destination))
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::failure::Failure;
    use tokio::time::Instant;

    use super::*;
    use crate::core::queues::fixture::ParkedKey;

    #[test]
    fn a_resend_does_not_wait_for_a_deferred_key() {
        let now = Instant::now();
        // Each fixture has one parked key. Its destination is still failing in the first, and has
        // recovered in the second.
        let during_outage = ParkedKey::failing(Failure::transient("connection refused"), now);
        for ParkedKey { mut queues, queue, group } in [during_outage, ParkedKey::after_outage(now)]
        {
            // Neither fixture has a failure of unknown scope, so the answer of `is_down` does not
            // matter.
            let is_down = |_: &Cause| false;
            assert!(is_blocked_by_outage(&queues, queue, group, is_down));
            queues.deferred.insert(queue);
            assert!(!is_blocked_by_outage(&queues, queue, group, is_down));
        }
    }

    #[test]
    fn a_resend_waits_behind_a_503_only_if_the_destination_is_down() {
        let failure = Failure::transient("503").with_scope(FailureScope::Unknown);
        let ParkedKey { queues, queue, group } = ParkedKey::failing(failure, Instant::now());
        let destination_is_down = |_: &Cause| true;
        let destination_is_up = |_: &Cause| false;
        assert!(is_blocked_by_outage(&queues, queue, group, destination_is_down));
        assert!(!is_blocked_by_outage(&queues, queue, group, destination_is_up));
    }
}
