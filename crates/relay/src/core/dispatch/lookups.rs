//! Decides which events a sink may [find](pgoutbox_sink::SinkClient::find) in its broker, and for
//! how long the sinks are asked.
//!
//! A session reads again whatever its predecessor has not confirmed, and a broker may already have
//! some of that. The dispatchers therefore ask their sinks about each event, until every commit
//! that a predecessor can have read is settled. The session has then *caught up*, and asks no more.

use std::ops::Range;

use pgoutbox_outbox::Position;
use pgoutbox_routing::RouteIndex;
use tokio::time::Instant;

use crate::core::unsettled::{Origin, Unsettled};

/// The state of a session that has not caught up yet.
#[derive(Debug)]
pub(super) struct Lookups {
    candidate_commits: Range<Position>,
    pub(super) session_began_at: Instant,
    /// How many events the sinks have found in this session.
    pub(super) found_count: usize,
}

impl Lookups {
    pub(super) fn new(candidate_commits: Range<Position>, now: Instant) -> Self {
        Self { candidate_commits, session_began_at: now, found_count: 0 }
    }

    /// Whether a record from an earlier session may stand in for this event.
    pub(super) fn is_candidate(&self, unsettled: &Unsettled) -> bool {
        // A parked event can be days old, a resent one is repeated on purpose, and a lookahead
        // probe has to show that its destination accepts events.
        let is_from_stream = matches!(unsettled.origin, Origin::Live { .. } | Origin::Held { .. });
        is_from_stream
            && unsettled.event.route != RouteIndex::DEAD_LETTER
            && self.candidate_commits.contains(&Position::of_commit(unsettled.place))
    }

    /// Whether no candidate remains once all events up to `settled` are settled.
    pub(super) fn is_caught_up(&self, settled: Position) -> bool {
        self.candidate_commits.is_empty() || settled >= self.candidate_commits.end
    }
}

#[cfg(test)]
mod tests;
