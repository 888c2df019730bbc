//! The right to write: the relay that took the slot last has it.
//!
//! A relay that has lost the slot may not know it yet. So each write locks the relay's row in `pgoutbox.relay` and looks
//! at its epoch, which whoever takes the slot raises first.

use tokio_postgres::types::ToSql;

use super::Place;
use super::text::TextColumn;
use crate::failure::Failure;
use crate::postgres::SqlSession;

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
    pub(super) column: TextColumn,
}

impl ParkingHolder {
    /// Takes the right from whoever had it, and forgets copies of events that the slot sends again.
    pub async fn take(session: &SqlSession, slot: &str) -> Result<Self, Failure> {
        let doing = "taking over `pgoutbox.parked`";
        let Some(row) = session.query_opt(doing, TAKE, &[&slot]).await? else {
            return Err(Failure::definite(format!("{doing}: slot `{slot}` has no relay state"))
                .fix("`pgoutbox init`"));
        };
        let column = TextColumn::of(row.get(1));
        let holder = Self { slot: slot.to_owned(), epoch: row.get(0), column };
        let copies = "DELETE FROM pgoutbox.parked AS kept USING holder \
                      WHERE kept.slot = holder.slot AND kept.fate = 'halted'";
        holder.change(session, doing, copies, &[]).await?;
        Ok(holder)
    }

    /// Forgets events from `place` on that a table brings again, as a condition in SQL says: at another place, and with
    /// earlier events of their keys, which must not wait for them.
    pub async fn forget_from(
        &self,
        session: &SqlSession,
        place: Place,
        comes_again: &str,
    ) -> Result<(), Failure> {
        let copies = format!(
            "DELETE FROM pgoutbox.parked AS kept USING holder
             WHERE kept.slot = holder.slot AND kept.fate IN ('parked', 'dead')
               AND (kept.commit_lsn, kept.ordinal) >= ($3::text::pg_lsn, $4::bigint) AND {comes_again}"
        );
        let (position, ordinal) = (place.commit_lsn.to_string(), i64::from(place.ordinal));
        let doing = "removing events that will be redelivered from `pgoutbox.parked`";
        self.change(session, doing, &copies, &[&position, &ordinal]).await.map(drop)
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
        let sql = format!(
            "WITH holder AS MATERIALIZED (
                 SELECT slot, set_config('synchronous_commit', 'local', true)
                 FROM pgoutbox.relay WHERE slot = $1 AND epoch = $2 FOR SHARE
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
