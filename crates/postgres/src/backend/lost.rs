//! Records how a session failed. The backend uses this to decide whether a retry can succeed, and
//! whether a failover has lost transactions that were already read.

use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_replication::slot::SlotInfo;
use pgoutbox_postgres_replication::{Connection, Identity};
use pgoutbox_postgres_source::wal::EndedSession;
use pgoutbox_postgres_state::StreamPosition;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;

/// A session whose source has failed.
#[derive(Clone, Debug)]
pub struct FailedSession {
    pub failure: Failure,
    /// All events before this position are settled.
    pub position: Position,
    /// What the source knew when it ended: its server, and how far it had read.
    pub source_state: EndedSession,
}

impl FailedSession {
    /// Returns the position before which the session has settled all events, with its server.
    pub fn settled_position(&self) -> StreamPosition {
        StreamPosition::new(&self.source_state.server, self.position.lsn())
    }

    /// Returns a warning if a lagging standby was promoted, and lacks transactions whose events
    /// this session has read and may have delivered. `primary` is the current primary, if the
    /// caller knows it.
    ///
    /// This blocks while it reads the timeline history over a replication connection.
    pub fn describe_failover_loss(
        &self,
        settings: &Settings,
        primary: Option<Identity>,
    ) -> Result<Option<String>, Failure> {
        let EndedSession { server: old_primary, last_event_end: last_event_lsn, .. } =
            &self.source_state;
        let is_promoted = |primary: &Identity| {
            old_primary.system_identifier == primary.system_identifier
                && old_primary.timeline != primary.timeline
        };
        let has_read_events = *last_event_lsn != Lsn::ZERO;
        if !has_read_events || primary.is_some_and(|primary| !is_promoted(&primary)) {
            return Ok(None);
        }

        // Connect under the application name `pgoutbox timeline`, with the server's own timeout.
        let wal_sender_timeout = None;
        let mut connection =
            Connection::connect(settings, "pgoutbox timeline", wal_sender_timeout)?;
        let primary = connection.identify()?;
        if !is_promoted(&primary) {
            return Ok(None);
        }

        // This is where the new primary left the old timeline. Whatever the old primary wrote after
        // that LSN is lost.
        let end = connection.end_of_timeline(old_primary.timeline, primary.timeline)?;
        Ok(end.filter(|end| last_event_lsn > end).map(|end| {
            format!(
                "the failover has lost transactions whose events may have been delivered: this \
                 server has timeline {} up to {end}, but the relay had read events up to \
                 {last_event_lsn}",
                old_primary.timeline
            )
        }))
    }

    /// Returns whether the session failed at an unsendable row, and `slot` has not moved past that
    /// row's commit. Until an operator moves the slot, a retry would only redeliver the events
    /// before the row.
    pub fn is_retry_futile(&self, slot: Option<&SlotInfo>) -> bool {
        // Without a permanent slot, the retry creates a temporary one, which starts after the row.
        let Some(slot) = slot else { return false };
        let Some(unsendable_commit) = self.source_state.unsendable else { return false };
        slot.confirmed_flush_lsn.is_none_or(|confirmed| confirmed <= unsendable_commit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_is_futile_until_the_slot_is_past_the_unsendable_row() {
        let failed_session = |unsendable| FailedSession {
            failure: Failure::definite("no"),
            position: Position::default(),
            source_state: EndedSession { unsendable, ..EndedSession::default() },
        };
        let slot_at = |position| SlotInfo {
            confirmed_flush_lsn: Some(Lsn::new(position)),
            ..SlotInfo::default()
        };
        let failed_at_row = failed_session(Some(Lsn::new(10)));
        assert!(failed_at_row.is_retry_futile(Some(&slot_at(10))));
        assert!(!failed_at_row.is_retry_futile(Some(&slot_at(11))));
        assert!(!failed_at_row.is_retry_futile(None));
        assert!(!failed_session(None).is_retry_futile(Some(&slot_at(1))));
    }
}
