//! How a session lost its source, and what the next one makes of that.

use tracing::info;

use crate::config::PostgresConfig;
use crate::outbox::Position;
use crate::postgres::client::Settings;
use crate::postgres::replication::slot::SlotInfo;
use crate::postgres::replication::{Connection, Identity};
use crate::postgres::source::wal::Remains;
use crate::postgres::store::View;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

#[derive(Clone, Debug)]
pub struct Lost {
    pub failure: Failure,
    /// Everything before it is settled.
    pub position: Position,
    pub left: Remains,
}

impl Lost {
    /// Where to continue, if the slot has had no other reader since, and the server was not put back to an
    /// earlier state. Otherwise only the slot knows; format 0 cannot tell.
    pub fn resume(
        &self,
        source: &PostgresConfig,
        view: Option<&View>,
    ) -> Option<(Identity, Position)> {
        if let Some(slot) = &source.slot {
            let (epoch, stored) = self.left.written?;
            let checkpoint =
                view.and_then(|view| view.stored.current()).map(|state| &state.checkpoint);
            if checkpoint.is_none_or(|it| it.epoch != Some(epoch) || it.position < stored) {
                info!(
                    slot,
                    "the relay state changed since this relay last wrote it; resuming from the slot's position"
                );
                return None;
            }
        }
        Some((self.left.server.clone(), self.position))
    }

    /// What the primary lacks after a failover to a standby that was behind: events of transactions that are gone with
    /// the old primary may have been sent. `now` is the primary, if it is known. Blocks.
    pub fn overtook(
        &self,
        settings: &Settings,
        now: Option<Identity>,
    ) -> Result<Option<String>, Failure> {
        let Remains { server: old, eventful, .. } = &self.left;
        let is_promoted = |now: &Identity| {
            old.system_identifier == now.system_identifier && old.timeline != now.timeline
        };
        if *eventful == Lsn::ZERO || now.is_some_and(|now| !is_promoted(&now)) {
            return Ok(None);
        }
        let mut connection = Connection::connect(settings, "pgoutbox timeline", None)?;
        let now = connection.identify()?;
        if !is_promoted(&now) {
            return Ok(None);
        }
        let end = connection.end_of_timeline(old.timeline, now.timeline)?;
        Ok(end.filter(|end| eventful > end).map(|end| {
            format!(
                "the failover has lost transactions whose events may have been published: this \
                 server has timeline {} up to {end}, but the relay had read events up to \
                 {eventful}",
                old.timeline
            )
        }))
    }

    /// Whether another try is useless: it would only send the events before a row again that the server cannot
    /// send, until an operator has moved the slot past it.
    pub fn is_final(&self, slot: Option<&SlotInfo>) -> bool {
        // A temporary slot is made again, and begins after it.
        let Some(slot) = slot else { return false };
        self.left.unsendable.is_some_and(|commit| slot.confirmed_flush_lsn <= Some(commit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_cannot_be_sent_is_waited_for_until_the_slot_is_past_it() {
        let lost = |unsendable| Lost {
            failure: Failure::definite("no"),
            position: Position::default(),
            left: Remains { unsendable, ..Remains::default() },
        };
        let slot = |position| SlotInfo {
            confirmed_flush_lsn: Some(Lsn::new(position)),
            ..SlotInfo::default()
        };
        let at_a_row = lost(Some(Lsn::new(10)));
        assert!(at_a_row.is_final(Some(&slot(10))));
        assert!(!at_a_row.is_final(Some(&slot(11))));
        assert!(!at_a_row.is_final(None));
        assert!(!lost(None).is_final(Some(&slot(1))));
    }
}
