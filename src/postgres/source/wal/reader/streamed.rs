//! Switches the WAL reader between pgoutput's protocols, for `large_transactions: stream`.
//!
//! Protocol 2 lets the reader discard large transactions without events. For anything doubtful, it *falls back* to
//! protocol 1, and returns later. Each switch needs a reconnect, but the session continues, so no event is sent twice.

use tokio::time::Instant;
use tracing::info;

use super::super::start;
use super::status::NO_REPLY;
use super::{Reader, TICK};
use crate::postgres::source::progress::{Protocol, StreamState};
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;

/// The SQLSTATE class of a shutdown and of `pg_terminate_backend`.
const OPERATOR_INTERVENTION: &str = "57";

impl Reader {
    /// Handles an error in the stream. Some errors occur only with protocol 2, so there it schedules a fallback, and only an
    /// error on protocol 1 may halt the relay. `Ok` means that the session continues after a reconnect.
    pub(super) fn on_decoding_error(&mut self, failure: Failure) -> Result<(), Failure> {
        let is_terminated =
            failure.error_code().is_some_and(|it| it.starts_with(OPERATOR_INTERVENTION));
        if self.progress.protocol() == Protocol::V1 || is_terminated {
            return Err(self.explain_server_error(failure));
        }
        self.progress.fall_back(&failure.to_string());
        // A reconnect is not enough in two cases. Only a new session can reread a transaction that the core has begun. And until
        // the guard's first check, the session is still starting, and relies on its walsender to hold the slot.
        if self.transaction.is_some() || !self.progress.permit().has_checked() {
            return Err(Failure::transient("cannot read with pgoutput protocol 2").cause(failure));
        }
        Ok(())
    }

    pub(super) fn update_protocol_metrics(&mut self) {
        let before = std::mem::replace(&mut self.protocol, self.progress.protocol());
        if (before, self.protocol) == (Protocol::V2, Protocol::V1) {
            self.metrics.protocol_fallbacks.inc();
        }
        self.metrics.pgoutput_protocol.set(if self.protocol == Protocol::V2 { 2 } else { 1 });
    }

    /// Continues the stream on a new connection with `protocol`. Call this between transactions, after all buffered changes
    /// were sent to the relay.
    pub(super) fn reconnect(&mut self, protocol: Protocol) -> Result<(), Failure> {
        // Report the confirmed position first, because another instance may resume from it if the reconnect fails.
        drop(self.send_status(NO_REPLY));
        // The new connection replaces this stream from this server, and resumes at the last received position.
        let previous = (&mut self.stream, &self.server, self.progress.received().into());
        let (server, stream) = start::reconnect(
            &self.subscription,
            previous,
            protocol,
            &self.window,
            &self.channels.runtime,
        )
        // Every failure is transient here. If its cause is lasting, the next session finds and explains it.
        .map_err(|failure| {
            Failure::transient("cannot change the pgoutput protocol").cause(failure)
        })?;
        self.server = server;
        self.stream = stream;

        // Restore the short read timeout, restart the wait for the server's next message, and record that the slot is held.
        self.stream.set_read_timeout(TICK)?;
        self.feedback.on_received(Instant::now());
        *self.channels.link.alive_at.lock() = Some(Now::read());
        self.progress.on_reconnected(protocol);
        if protocol == Protocol::V2 {
            info!("returned to pgoutput protocol 2");
        }

        // The slot was free for a moment, so wait until the guard has verified that no other client used it.
        self.wait_for_permit(StreamState::admit_connection)?;
        self.read_frames()
    }
}
