//! Bundles the state of a session that intake, parking and resend all use. They pass it around as
//! `cx`.

use pgoutbox_outbox::Position;
use pgoutbox_primitives::sabotage::{self, Fault};

use super::ack::AckTracker;
use super::interface::Now;
use super::pipeline::Pipeline;
use super::recorder::Recorder;
use super::resend_watch::ResendWatch;
use super::shutdown::Shutdown;
use super::unsettled::Unsettled;

#[derive(Debug)]
pub(super) struct Context<'a> {
    /// The time of the current step.
    pub(super) now: Now,
    /// From this time on, another instance may own the stream. `None` means that ownership does
    /// not expire.
    pub(super) owned_until: Option<Now>,
    pub(super) pipeline: &'a mut Pipeline,
    pub(super) acks: AckTracker,
    pub(super) receipts: Recorder,
    pub(super) resend_watch: ResendWatch,
    pub(super) shutdown: Shutdown,
}

impl<'a> Context<'a> {
    /// Starts a session in which everything up to `start` is settled. Receipts are kept only if
    /// `stores_receipts` is set.
    pub(super) fn new(
        pipeline: &'a mut Pipeline,
        start: Position,
        stores_receipts: bool,
        now: Now,
    ) -> Self {
        Self {
            now,
            owned_until: None,
            pipeline,
            acks: AckTracker::new(start),
            receipts: Recorder::new(stores_receipts, start, now.instant),
            resend_watch: ResendWatch::default(),
            shutdown: Shutdown::default(),
        }
    }

    /// Whether events may be handed to a sink, which requires that this instance is connected to
    /// the stream and owns it. Otherwise another instance may have taken over, and an event sent
    /// from here could arrive after the newer events that the other instance sends.
    pub(super) fn may_send(&self) -> bool {
        let ownership_expired =
            self.owned_until.is_some_and(|deadline| self.now.has_reached(deadline));
        self.shutdown.is_connected()
            && (!ownership_expired || sabotage::active(Fault::SendWithoutLease))
    }

    /// Queues an event for its sink.
    pub(super) fn send(&mut self, unsettled: Unsettled) {
        let dispatcher = self.pipeline.dispatch.sink_mut(unsettled.event.sink);
        dispatcher.push(unsettled, self.now.instant);
    }
}
