//! Tracks for the core whether its session is running or draining, and decides when it ends.
//!
//! ```text
//! running ── begin ──▶ draining ── drained, or deadline passed ──▶ ended
//! ```

use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::interface::SessionEnd;

/// Why a session drains.
#[derive(Debug)]
pub(super) enum Drain {
    /// The relay was asked to stop or to reload.
    Stop,
    /// The relay stops its session for a better standby. The value is the reason, for the status.
    MakeWay(String),
    /// The relay needs a new session, which starts immediately.
    Reopen,
    /// The connection to the source has failed or must be closed.
    SourceLost(Failure),
}

#[derive(Debug, Default)]
pub(super) struct Shutdown {
    /// The reason and the deadline of the drain, or `None` while the session is running.
    draining: Option<(Drain, Instant)>,
}

impl Shutdown {
    /// Starts to drain. This replaces the reason and the deadline of a drain in progress.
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
        matches!(self.reason(), Some(Drain::Stop | Drain::MakeWay(_)))
    }

    /// Whether the session still has its source.
    pub(super) fn is_connected(&self) -> bool {
        !matches!(self.reason(), Some(Drain::SourceLost(_)))
    }

    /// Returns how the session ends once it has drained or its deadline has passed, and `None`
    /// until then.
    pub(super) fn end(
        &self,
        now: Instant,
        is_drained: impl FnOnce() -> bool,
    ) -> Option<SessionEnd> {
        let (reason, deadline) = self.draining.as_ref()?;
        (now >= *deadline || is_drained()).then(|| match reason {
            Drain::Stop => SessionEnd::Stopped,
            Drain::MakeWay(_) => SessionEnd::MadeWay,
            Drain::Reopen => SessionEnd::Reopen,
            Drain::SourceLost(failure) => SessionEnd::SourceLost(failure.clone()),
        })
    }
}
