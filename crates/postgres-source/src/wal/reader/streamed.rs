//! Switches the WAL reader between pgoutput's protocols, for `large_transactions: stream`.
//!
//! With protocol 2, the server sends a large transaction before its commit, instead of spilling it
//! to disk. The reader discards such a transaction if it certainly has no outbox events. If the
//! transaction may have events, the reader *falls back* to protocol 1 to read it, and later returns
//! to protocol 2. Each switch needs a reconnect, but the session continues, so no event is sent
//! twice.

use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::info;
use tokio::time::Instant;

use super::super::start;
use super::status::NO_REPLY;
use super::{Reader, TICK};
use crate::progress::{Protocol, StreamState};

/// The SQLSTATE class of a shutdown and of `pg_terminate_backend`.
const OPERATOR_INTERVENTION: &str = "57";

impl Reader {
    /// Handles an error in the stream. Under protocol 1, or after an `OPERATOR_INTERVENTION`, the
    /// error ends the session. Any other error schedules a fallback and never halts the relay,
    /// because some errors occur only with protocol 2. `Ok` means that the session continues after
    /// a reconnect.
    pub(super) fn on_decoding_error(&mut self, failure: Failure) -> Result<(), Failure> {
        let is_terminated =
            failure.error_code().is_some_and(|it| it.starts_with(OPERATOR_INTERVENTION));
        if self.progress.protocol() == Protocol::V1 || is_terminated {
            return Err(self.explain_server_error(failure));
        }
        self.progress.fall_back(&failure.to_string());
        // In two cases, the fallback needs a new session instead of a reconnect:
        // - The core has part of an open transaction, and only a new session can read that
        //   transaction again.
        // - The guard has not checked the catalog yet, so the session is still starting, and relies
        //   on holding the slot throughout.
        if self.transaction.is_some() || !self.progress.permit().has_checked() {
            return Err(Failure::transient("cannot read with pgoutput protocol 2").cause(failure));
        }
        Ok(())
    }

    /// Reports the current protocol, and counts a fallback if there was one. `self.protocol` is the
    /// protocol at the previous call.
    pub(super) fn update_protocol_metrics(&mut self) {
        let before = std::mem::replace(&mut self.protocol, self.progress.protocol());
        if (before, self.protocol) == (Protocol::V2, Protocol::V1) {
            self.metrics.protocol_fallbacks.inc();
        }
        self.metrics.pgoutput_protocol.set(if self.protocol == Protocol::V2 { 2 } else { 1 });
    }

    /// Continues the stream on a new connection with `protocol`. Call this between transactions,
    /// after all buffered changes were sent to the relay.
    pub(super) fn reconnect(&mut self, protocol: Protocol) -> Result<(), Failure> {
        // Report the confirmed position first, because another instance may resume from it if the
        // reconnect fails. The server need not answer this status update, and a failure to
        // send it is ignored.
        drop(self.send_status(NO_REPLY));
        // `start::reconnect` ends the old stream, verifies that it has reached the same server, and
        // resumes at `resume_at`.
        let resume_at = self.progress.received().into();
        let previous = (&mut self.stream, &self.server, resume_at);
        let (server, stream) = start::reconnect(
            &self.subscription,
            previous,
            protocol,
            &self.window,
            &self.channels.runtime,
        )
        // Every failure is transient here. If its cause is lasting, the next session finds and
        // explains it.
        .map_err(|failure| {
            Failure::transient("cannot change the pgoutput protocol").cause(failure)
        })?;
        self.server = server;
        self.stream = stream;

        self.stream.set_read_timeout(TICK)?;
        // The reconnect proves that the server is alive, and that the reader holds the slot.
        self.feedback.on_received(Instant::now());
        *self.channels.link.alive_at.lock() = Some(Now::read());
        self.progress.on_reconnected(protocol);
        if protocol == Protocol::V2 {
            info!("returned to pgoutput protocol 2");
        }

        // The slot was free for a moment, so wait until the guard has verified that no other client
        // used it.
        self.wait_for_permit(StreamState::admit_connection)?;
        // Handle the messages that have already arrived.
        self.read_frames()
    }
}
