//! The lower parts of the core, bundled for intake, parking and resend, which all use them.

use super::ack::Marks;
use super::interface::Now;
use super::pipeline::Pipeline;
use super::recorder::Recorder;
use super::resending::Resending;
use super::shutdown::Shutdown;
use super::unsettled::Unsettled;
use crate::outbox::Position;
use crate::primitives::sabotage::{self, Fault};

#[derive(Debug)]
pub(super) struct Context<'a> {
    /// The time of the current step.
    pub(super) now: Now,
    pub(super) owned_until: Option<Now>,
    pub(super) pipeline: &'a mut Pipeline,
    pub(super) marks: Marks,
    pub(super) receipts: Recorder,
    pub(super) resending: Resending,
    pub(super) shutdown: Shutdown,
}

impl<'a> Context<'a> {
    pub(super) fn new(
        pipeline: &'a mut Pipeline,
        start: Position,
        takes_receipts: bool,
        now: Now,
    ) -> Self {
        Self {
            now,
            owned_until: None,
            pipeline,
            marks: Marks::new(start),
            receipts: Recorder::new(takes_receipts, start, now.instant),
            resending: Resending::default(),
            shutdown: Shutdown::default(),
        }
    }

    /// Whether events may be handed to a sink. They could otherwise follow the newer events of a successor.
    pub(super) fn may_send(&self) -> bool {
        let has_expired = self.owned_until.is_some_and(|it| self.now.has_reached(it));
        self.shutdown.is_connected() && (!has_expired || sabotage::active(Fault::SendWithoutLease))
    }

    /// Queues an event for its sink.
    pub(super) fn send(&mut self, event: Unsettled) {
        self.pipeline.dispatch.sink_mut(event.event.sink).push(event, self.now.instant);
    }
}
