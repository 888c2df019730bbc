//! The right to write: the relay that took the slot last has it.
//!
//! A relay that has lost the slot may not know it yet. So each write locks the relay's row in `pgoutbox.relay` and looks
//! at its epoch, which whoever takes the slot raises first.

use tokio_postgres::types::ToSql;

use super::text::TextColumn;
use crate::outbox::Place;
use crate::postgres::client::{SqlSession, functions};
use crate::postgres::replication::quote::literal;
use crate::postgres::table::Incarnation;
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// The code of the failure of a write after another relay took the slot.
pub const OTHER_HOLDER: &str = "epoch";

const TAKE: &str = "\
UPDATE pgoutbox.relay SET epoch = epoch + 1, updated_at = now()
WHERE slot = $1
RETURNING epoch, current_setting('server_encoding'), set_config('synchronous_commit', 'local', true)";

/// The relay that has the slot, as far as it knows.
#[derive(Clone, Debug)]
pub struct ParkingHolder {
    pub slot: String,
    /// One more each time that a session gets the slot.
    pub epoch: i64,
    pub incarnation: Incarnation,
    /// The session confirms a slot. Otherwise it must call no WAL function.
    pub streams: bool,
    pub(super) column: TextColumn,
}

impl ParkingHolder {
    /// Raises the epoch without reading the relay's progress.
    #[cfg(feature = "internals")]
    pub async fn take(session: &SqlSession, slot: &str) -> Result<Self, Failure> {
        Self::take_on(session, slot, Incarnation::read(session).await?).await
    }

    /// Takes the right from whoever had it, and forgets copies of events that the slot sends again.
    pub(in crate::postgres::store) async fn take_on(
        session: &SqlSession,
        slot: &str,
        incarnation: Incarnation,
    ) -> Result<Self, Failure> {
        let doing = "taking over `pgoutbox.parked`";
        let Some(row) = session.query_opt(doing, TAKE, &[&slot]).await? else {
            return Err(Failure::definite(format!("{doing}: slot `{slot}` has no relay state"))
                .fix(format!("`{INIT}`")));
        };
        let column = TextColumn::of(row.get(1));
        let holder =
            Self { slot: slot.to_owned(), epoch: row.get(0), incarnation, streams: true, column };
        let copies = "DELETE FROM pgoutbox.parked AS kept USING holder \
                      WHERE kept.slot = holder.slot AND kept.fate = 'halted'";
        holder.change(session, doing, copies, &[]).await?;
        Ok(holder)
    }

    /// An SQL condition that holds while this session has the epoch, on the server where it took it.
    pub fn has_epoch(&self) -> String {
        format!("EXISTS ({})", self.own_row())
    }

    /// The same, and no other session can take the epoch until the transaction ends.
    pub fn locks_epoch(&self) -> String {
        format!("EXISTS ({} FOR SHARE)", self.own_row())
    }

    fn own_row(&self) -> String {
        let Self { slot, epoch, incarnation, .. } = self;
        format!(
            "SELECT FROM pgoutbox.relay WHERE slot = {} AND epoch = {epoch} AND {}",
            literal(slot),
            incarnation.condition()
        )
    }

    /// The stream position from which on the session's writes so far are as durable as the slot (guarantee 3).
    pub async fn barrier(&self, session: &SqlSession) -> Result<Lsn, Failure> {
        if !self.streams {
            // The checkpoint follows these writes in the same WAL.
            return Ok(Lsn::ZERO);
        }
        // Without a code, because the write itself has not failed.
        functions::wal_end(session).await.map_err(|failure| Failure::transient(failure.to_string()))
    }

    /// Runs `sql`, which changes rows `AS kept` and is joined with `holder`: that has a row only while the right is ours.
    /// `$1` and `$2` are taken. Gives the places of the changed rows, in order.
    ///
    /// The commit waits for this server's disk, since it settles events, and for no standby, which may be away.
    pub(super) async fn change(
        &self,
        session: &SqlSession,
        doing: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Place>, Failure> {
        let same_server = self.incarnation.condition();
        let sql = format!(
            "WITH holder AS MATERIALIZED (
                 SELECT slot, set_config('synchronous_commit', 'local', true)
                 FROM pgoutbox.relay WHERE slot = $1 AND epoch = $2 AND {same_server} FOR SHARE
             ), changed AS ({sql} RETURNING kept.commit_lsn, kept.ordinal)
             SELECT EXISTS (SELECT FROM holder),
                    ARRAY(SELECT concat(commit_lsn, ':', ordinal) FROM changed
                          ORDER BY commit_lsn, ordinal)"
        );
        let ours: [&(dyn ToSql + Sync); 2] = [&self.slot, &self.epoch];
        let row = session.query_one(doing, &sql, &[&ours, parameters].concat()).await?;
        if !row.get::<_, bool>(0) {
            let message = format!("{doing}: another relay holds the slot");
            return Err(Failure::definite(message).code(OTHER_HOLDER));
        }
        let places: Vec<&str> = row.get(1);
        Ok(places.iter().filter_map(|place| place.parse().ok()).collect())
    }
}
