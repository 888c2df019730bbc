//! Whether a session is running or draining, and when it ends.

use tokio::time::Instant;

use super::interface::End;
use crate::primitives::failure::Failure;

/// Why a session drains.
#[derive(Debug)]
pub(super) enum Drain {
    Stop,
    Reopen,
    SourceLost(Failure),
}

#[derive(Debug, Default)]
pub(super) struct Shutdown {
    /// With the deadline.
    draining: Option<(Drain, Instant)>,
}

impl Shutdown {
    /// Replaces any earlier reason and deadline.
    pub(super) fn begin(&mut self, reason: Drain, deadline: Instant) {
        self.draining = Some((reason, deadline));
    }

    pub(super) fn reason(&self) -> Option<&Drain> {
        self.draining.as_ref().map(|(reason, _)| reason)
    }

    pub(super) fn is_running(&self) -> bool {
        self.draining.is_none()
    }

    pub(super) fn is_stopping(&self) -> bool {
        matches!(self.reason(), Some(Drain::Stop))
    }

    pub(super) fn is_connected(&self) -> bool {
        !matches!(self.reason(), Some(Drain::SourceLost(_)))
    }

    /// The session's end, once it has drained or its deadline has passed.
    pub(super) fn end(&self, now: Instant, is_drained: impl FnOnce() -> bool) -> Option<End> {
        let (reason, deadline) = self.draining.as_ref()?;
        (now >= *deadline || is_drained()).then(|| match reason {
            Drain::Stop => End::Stopped,
            Drain::Reopen => End::Reopen,
            Drain::SourceLost(failure) => End::SourceLost(failure.clone()),
        })
    }
}
