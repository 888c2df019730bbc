//! Changes between pgoutput's protocols. The session continues across the reconnect, so no event is sent twice.

use tokio::time::Instant;
use tracing::info;

use super::super::start;
use super::{Reader, TICK};
use crate::postgres::source::progress::{Protocol, StreamState};
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;

/// The SQLSTATE class of a shutdown and of `pg_terminate_backend`.
const OPERATOR_INTERVENTION: &str = "57";

impl Reader {
    /// Protocol 2 has decoding errors of its own, so only protocol 1 may halt the relay.
    pub(super) fn on_decoding_error(&mut self, failure: Failure) -> Result<(), Failure> {
        let is_terminated =
            failure.peer_code().is_some_and(|it| it.starts_with(OPERATOR_INTERVENTION));
        if self.progress.protocol() == Protocol::V1 || is_terminated {
            return Err(self.explain(failure));
        }
        self.progress.fall_back(&failure.to_string());
        // Only a new session can reread a transaction that the core has begun, and one that is starting relies on its walsender.
        if self.transaction.is_some() || !self.progress.permit().has_checked() {
            return Err(Failure::transient("cannot read with pgoutput protocol 2").cause(failure));
        }
        Ok(())
    }

    pub(super) fn publish_protocol(&mut self) {
        let before = std::mem::replace(&mut self.protocol, self.progress.protocol());
        if (before, self.protocol) == (Protocol::V2, Protocol::V1) {
            self.metrics.protocol_fallbacks.inc();
        }
        self.metrics.pgoutput_protocol.set(if self.protocol == Protocol::V2 { 2 } else { 1 });
    }

    /// Call this between transactions, with all changes handed over.
    pub(super) fn reconnect(&mut self, protocol: Protocol) -> Result<(), Failure> {
        // If the reconnect fails, another process may resume from this position.
        drop(self.report(false));
        let previous = (&mut self.stream, &self.server, self.progress.received().into());
        (self.server, self.stream) = start::reconnect(
            &self.subscription,
            previous,
            protocol,
            &self.window,
            &self.channels.runtime,
        )
        // The next session finds and explains a lasting cause.
        .map_err(|failure| {
            Failure::transient("cannot change the pgoutput protocol").cause(failure)
        })?;
        self.stream.set_read_timeout(TICK)?;
        self.feedback.heard(Instant::now());
        *self.channels.link.alive_at.lock() = Some(Now::read());
        self.progress.on_reconnected(protocol);
        if protocol == Protocol::V2 {
            info!("returned to pgoutput protocol 2");
        }
        self.wait_for_permit(StreamState::admit_connection)?;
        self.read_frames()
    }
}
