//! Decides whether a stream may start later than its slot.
//!
//! PostgreSQL saves a slot's position only occasionally, so a crash moves the slot back. The
//! checkpoint is written through the WAL and survives. Its field `streamed` has a position that a
//! stream was entitled to confirm, so starting there equals starting at a slot that has not moved
//! back.
//!
//! The server accepts any requested position, and silently skips all events before it. A session
//! therefore takes three steps:
//!
//! 1. [`Checkpoint::resume_point`] proposes a position, before the slot is acquired.
//! 2. [`StreamPosition::start_on`] rejects it if the walsender runs in another cluster.
//! 3. [`Checkpoint::begin_stream`] verifies it against the state that the session takes over.
//!
//! A stored position stays valid across a failover. It precedes its own write in the WAL, so a
//! promoted standby that has that write also has the same events before the position.

use pgoutbox_postgres_replication::Identity;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use serde::{Deserialize, Serialize};

use super::Checkpoint;

/// A position before which a stream has settled all events, with the server in whose WAL it lies.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StreamPosition {
    system_identifier: String,
    timeline: u32,
    position: Lsn,
}

/// Where a walsender that has acquired the slot was asked to start.
#[derive(Clone, Copy, Debug)]
pub struct StreamStart<'a> {
    pub server: &'a Identity,
    /// Zero stands for the slot's own position.
    pub requested: Lsn,
}

impl StreamPosition {
    pub fn new(server: &Identity, position: Lsn) -> Self {
        let system_identifier = server.system_identifier.clone();
        Self { system_identifier, timeline: server.timeline, position }
    }

    pub fn position(&self) -> Lsn {
        self.position
    }

    /// Returns the position if `server` can have it, or else zero, which selects the slot's own
    /// position. Another cluster has other events before the same LSN, and so will a server whose
    /// WAL has yet to reach it.
    pub fn start_on(&self, server: &Identity) -> Lsn {
        let is_same_cluster = self.system_identifier == server.system_identifier;
        if is_same_cluster && self.position <= server.xlogpos { self.position } else { Lsn::ZERO }
    }

    /// Returns whether `server` writes the timeline on which the position was reached. A position
    /// that was only kept in memory needs this check, because a failover may have lost its WAL.
    pub fn is_on_timeline_of(&self, server: &Identity) -> bool {
        self.timeline == server.timeline
    }
}

impl Checkpoint {
    /// Returns where a session may start. There is no such position
    /// during an overlap, which is left to the rules for repeating a backfill.
    pub fn resume_point(&self) -> Option<StreamPosition> {
        self.streamed.clone().filter(|streamed| self.overlap_until <= streamed.position)
    }

    /// Records that a stream begins. Call this in the transaction that takes over the state, before
    /// any event is sent.
    ///
    /// Fails if the requested position came from a state that was ahead of this one. The server may
    /// have been restored in between, and then has other events before that position.
    pub fn begin_stream(&mut self, start: StreamStart<'_>) -> Result<(), Failure> {
        let StreamStart { server, requested } = start;
        let stored = self.streamed.as_ref().map_or(Lsn::ZERO, |it| it.start_on(server));
        if stored < requested && !sabotage::active(Fault::SkipResumeCheck) {
            return Err(Failure::transient(
                "the stored position moved back while the session started",
            ));
        }

        // A stream that starts before the stored position repeats old events. If it is interrupted,
        // the next one must repeat the rest, or keys would end on those old events.
        let position = if sabotage::active(Fault::KeepStreamedPosition) {
            self.streamed.as_ref().map_or(Lsn::ZERO, |it| it.position)
        } else {
            stored.min(requested)
        };
        self.streamed = Some(StreamPosition::new(server, position));
        Ok(())
    }

    /// Records that the running stream may confirm `position`. This has no effect if a command has
    /// removed the record of the stream's server.
    pub fn advance_stream(&mut self, position: Lsn) {
        if let Some(streamed) = &mut self.streamed {
            streamed.position = streamed.position.max(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(system_identifier: &str, timeline: u32, wal_end: u64) -> Identity {
        Identity {
            system_identifier: system_identifier.to_owned(),
            timeline,
            xlogpos: Lsn::new(wal_end),
            ..Identity::default()
        }
    }

    #[test]
    fn a_position_of_another_cluster_or_beyond_its_wal_is_not_used() {
        let streamed = StreamPosition::new(&server("7", 1, 60), Lsn::new(50));
        assert_eq!(streamed.start_on(&server("7", 1, 60)), Lsn::new(50));
        assert_eq!(streamed.start_on(&server("8", 1, 60)), Lsn::ZERO);
        assert_eq!(streamed.start_on(&server("7", 1, 40)), Lsn::ZERO);
    }

    #[test]
    fn a_promoted_standby_is_read_from_a_position_only_if_its_own_state_has_it() {
        let promoted = server("7", 2, 60);
        let stored_at = |position| Checkpoint {
            streamed: Some(StreamPosition::new(&server("7", 1, 60), Lsn::new(position))),
            ..Checkpoint::default()
        };
        let requested = stored_at(50).resume_point().unwrap().start_on(&promoted);
        assert_eq!(requested, Lsn::new(50));

        let start = StreamStart { server: &promoted, requested };
        assert!(stored_at(50).begin_stream(start).is_ok());
        assert!(stored_at(40).begin_stream(start).is_err());
    }
}
