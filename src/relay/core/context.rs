//! The lower parts of the core, bundled for intake, parking and resend, which all use them.

use super::ack::Marks;
use super::interface::Now;
use super::pipeline::Pipeline;
use super::recorder::Recorder;
use super::resending::Resending;
use super::shutdown::Shutdown;
use super::unsettled::Unsettled;
use crate::outbox::Position;

#[derive(Debug)]
pub(super) struct Context<'a> {
    /// The time of the current step.
    pub(super) now: Now,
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
            pipeline,
            marks: Marks::new(start),
            receipts: Recorder::new(takes_receipts, start, now.instant),
            resending: Resending::default(),
            shutdown: Shutdown::default(),
        }
    }

    /// Queues an event for its sink.
    pub(super) fn send(&mut self, event: Unsettled) {
        self.pipeline.dispatch.sink_mut(event.event.sink).push(event, self.now.instant);
    }
}
