//! How a session lost its source, and what the next one makes of that.

use tracing::{debug, info};

use crate::check::Preflight;
use crate::config::SourceConfig;
use crate::failure::Failure;
use crate::postgres::{self, Settings};
use crate::replication::marker::{self, Marker, Mismatch};
use crate::replication::slot::SlotInfo;
use crate::replication::{Connection, Identity};
use crate::source::Position;
use crate::source::wal::Remains;

#[derive(Clone, Debug)]
pub(super) struct Lost {
    pub(super) failure: Failure,
    /// Everything before it is settled.
    pub(super) position: Position,
    pub(super) left: Remains,
}

impl Lost {
    /// A session that could not write its limit has confirmed more than the marker allows, and the check would
    /// take its slot for another one. If this fails, the check fails too, and says why.
    pub(super) async fn raise_limit(&self, settings: &Settings, slot: &str) {
        if self.left.written.has_limit() {
            return;
        }
        let raised = async {
            let session = postgres::connect(settings, "pgoutbox check").await?;
            marker::raise_limit(&session, slot, self.position.lsn()).await
        };
        if let Err(failure) = raised.await {
            debug!(%failure, "cannot raise the slot's position limit in the relay state");
        }
    }

    /// Where to continue, if the slot has had no other reader since, and the server was not put back to an
    /// earlier state. Otherwise only the slot knows.
    pub(super) async fn resume(
        &self,
        source: &SourceConfig,
        report: &Preflight,
        session: &postgres::SqlSession,
    ) -> Result<Option<(Identity, Position)>, Failure> {
        let Self { position, left, .. } = self;
        if let (Some(name), Some(slot)) = (&source.slot, &report.slot) {
            let marker = report.marker.as_ref().filter(|marker| left.written.is_in(marker));
            let Some(marker) = marker else {
                info!(slot = %name, "the relay state changed since this relay last wrote it; resuming from the \
                 slot's position");
                return Ok(None);
            };
            if slot.confirmed_flush_lsn > Some(position.lsn()) {
                marker::close(session, name).await?;
                let marker = Marker { limit: Some(position.lsn()), ..marker.clone() };
                let strange = Mismatch::Strange;
                let slot = Some(slot);
                return Err(marker::refusal(session, name, source, strange, &marker, slot).await?);
            }
        }
        Ok(Some((left.server.clone(), *position)))
    }

    /// What the server `now` lacks after a failover to a standby that was behind: events of transactions that are
    /// gone with the old primary may have been sent.
    pub(super) fn overtook(
        &self,
        settings: &Settings,
        now: &Identity,
    ) -> Result<Option<String>, Failure> {
        let Remains { server: old, eventful, .. } = &self.left;
        if old.system_identifier != now.system_identifier || old.timeline == now.timeline {
            return Ok(None);
        }
        let mut connection = Connection::connect(settings, "pgoutbox timeline", None)?;
        let end = connection.end_of_timeline(old.timeline, now.timeline)?;
        Ok(end.filter(|end| eventful > end).map(|end| {
            format!(
                "the failover lost transactions whose events may have been published: this \
                 server has timeline {} up to {end}, but the relay had read events up to \
                 {eventful}",
                old.timeline
            )
        }))
    }

    /// Whether another try is useless: it would only send the events before a row again that the server cannot
    /// send, until an operator has moved the slot past it.
    pub(super) fn is_final(&self, slot: Option<&SlotInfo>) -> bool {
        // A temporary slot is made again, and begins after it.
        let Some(slot) = slot else { return false };
        self.left.unsendable.is_some_and(|commit| slot.confirmed_flush_lsn <= Some(commit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;
    use crate::source::wal::Written;

    #[test]
    fn a_row_that_cannot_be_sent_is_waited_for_until_the_slot_is_past_it() {
        let (server, written, heard) = (Identity::default(), Written::default(), Lsn::ZERO);
        let left = Remains { server, written, heard, eventful: Lsn::ZERO, unsendable: None };
        let lost = |unsendable| Lost {
            failure: Failure::definite("no"),
            position: Position::default(),
            left: Remains { unsendable, ..left.clone() },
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
