//! Fences the writes to `pgoutbox.parked`, so that only the session that took the relay over last
//! can change it.
//!
//! A process that has lost the slot may not know that yet. So a takeover begins by incrementing the
//! epoch in the relay's row of `pgoutbox.relay`, and each write locks that row and checks that the
//! epoch is still its own.

use std::sync::Arc;

use pgoutbox_outbox::Place;
use pgoutbox_postgres_client::{Limits, SqlSession, functions};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_table::{Catalog, ServerRun};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use tokio_postgres::types::ToSql;

use super::text::TextEncoding;

/// The failure code of a write that was rejected because another session has raised the epoch.
pub const EPOCH_LOST: &str = "epoch";

/// Increments the epoch of the slot `$1`, and returns it with the database's encoding. The call of
/// `set_config` keeps the commit from waiting for a synchronous standby, which may be unavailable.
const RAISE_EPOCH_SQL: &str = "\
UPDATE pgoutbox.relay SET epoch = epoch + 1, updated_at = now()
WHERE slot = $1
RETURNING epoch, current_setting('server_encoding'), set_config('synchronous_commit', 'local', true)";

/// A session's claim to own a relay. It may be outdated, so every write checks it against the
/// database.
#[derive(Clone, Debug)]
pub struct EpochClaim {
    pub slot: String,
    /// The epoch that this session set when it took over.
    pub epoch: i64,
    /// The run of the server, from its start to its shutdown, in which the epoch was taken. A
    /// restart or failover fences this claim too.
    pub server_run: ServerRun,
    /// Whether the session confirms positions to a slot. A session that only polls must not call
    /// PostgreSQL's WAL functions, because polling has to work on servers that do not offer
    /// them.
    pub is_streaming: bool,
    /// Whether the session's events come from a poll or a backfill, and not from the slot.
    pub reads_tables: bool,
    /// The tables as of the takeover, by which the columns of stored events are interpreted.
    pub catalog: Arc<Catalog>,
    /// Determines which bytes must be escaped in this database's text columns.
    pub(super) encoding: TextEncoding,
}

impl EpochClaim {
    /// Takes ownership of the parked events alone, without reading or writing the rest of the
    /// relay's state. Only tests need this.
    #[cfg(feature = "internals")]
    pub async fn take(session: &SqlSession, slot: &str) -> Result<Self, Failure> {
        Self::raise_epoch(session, slot, ServerRun::read(session).await?).await
    }

    /// Raises the epoch, which fences the previous claim. It also deletes the rows of `halted`
    /// events: those were never confirmed, so the source delivers them again.
    pub(crate) async fn raise_epoch(
        session: &SqlSession,
        slot: &str,
        server_run: ServerRun,
    ) -> Result<Self, Failure> {
        let context = "taking over `pgoutbox.parked`";
        let Some(row) = session.query_opt(context, RAISE_EPOCH_SQL, &[&slot]).await? else {
            return Err(Failure::definite(format!("{context}: slot `{slot}` has no relay state"))
                .fix(format!("`{INIT}`")));
        };
        let encoding = TextEncoding::from_server_encoding(row.get(1));
        let claim = Self {
            slot: slot.to_owned(),
            epoch: row.get(0),
            server_run,
            // A session fills in the next three fields after this call.
            is_streaming: true,
            reads_tables: false,
            catalog: Arc::new(Catalog::of([])),
            encoding,
        };

        let delete_halted = "DELETE FROM pgoutbox.parked AS kept USING claim \
                      WHERE kept.slot = claim.slot AND kept.fate = 'halted'";
        claim.execute_fenced(session, context, delete_halted, &[]).await?;
        Ok(claim)
    }

    /// Returns an SQL condition that holds while this session has the epoch, in the server run in
    /// which it took it.
    pub fn has_epoch_sql(&self) -> String {
        format!("EXISTS ({})", self.select_owned_row_sql())
    }

    /// Like [`Self::has_epoch_sql`], but the condition also keeps others from raising the epoch
    /// until the transaction ends.
    pub fn lock_epoch_sql(&self) -> String {
        format!("EXISTS ({} FOR SHARE)", self.select_owned_row_sql())
    }

    /// Waits until no other transaction has locked the relay's row. Another instance holds such a
    /// lock while it tries to take over.
    pub async fn wait_for_unlocked_row(&self, session: &SqlSession) -> Result<(), Failure> {
        // Locking a row makes this a writing transaction, whose commit would normally wait for a
        // synchronous standby. That wait is turned off, because the standby may be
        // unavailable.
        let sql = format!("SET LOCAL synchronous_commit = local; SELECT {}", self.lock_epoch_sql());
        session.execute("waiting for the row in `pgoutbox.relay`", Limits::INHERITED, &sql).await
    }

    fn select_owned_row_sql(&self) -> String {
        let Self { slot, epoch, server_run, .. } = self;
        format!(
            "SELECT FROM pgoutbox.relay WHERE slot = {} AND epoch = {epoch} AND {}",
            literal(slot),
            server_run.condition()
        )
    }

    /// Returns the barrier of the session's writes so far, which is the current end of the WAL.
    /// Once the replication stream has reached that position, the writes are on every standby
    /// server to which the slot can fail over.
    pub async fn barrier(&self, session: &SqlSession) -> Result<Lsn, Failure> {
        if !self.is_streaming {
            // Polling needs no barrier. Its progress is written after these writes, to the same
            // WAL, so any standby server that has the progress has the parked events
            // too.
            return Ok(Lsn::ZERO);
        }
        // The caller assumes that a failure with an SQLSTATE has rolled its write back. Here the
        // write has already committed, so the failure is rebuilt from its text alone.
        functions::wal_end(session).await.map_err(|failure| Failure::transient(failure.to_string()))
    }

    /// Runs an `INSERT`, `UPDATE` or `DELETE`, and returns the places of the changed rows in order.
    /// Fails with [`EPOCH_LOST`] if this claim is fenced. `context` describes the operation in
    /// error messages.
    ///
    /// `sql` must refer to the table as `pgoutbox.parked AS kept`, and join it with the relation
    /// `claim`, which is empty if this claim is fenced. `$1` is the slot and `$2` the epoch,
    /// so `parameters` start at `$3`.
    ///
    /// The commit waits for this server's disk, because it settles events, but not for a standby,
    /// which may be unavailable.
    pub(super) async fn execute_fenced(
        &self,
        session: &SqlSession,
        context: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Place>, Failure> {
        let same_server = self.server_run.condition();
        let sql = format!(
            "WITH claim AS MATERIALIZED (
                 SELECT slot, set_config('synchronous_commit', 'local', true)
                 FROM pgoutbox.relay WHERE slot = $1 AND epoch = $2 AND {same_server} FOR SHARE
             ), changed AS ({sql} RETURNING kept.commit_lsn, kept.ordinal)
             SELECT EXISTS (SELECT FROM claim),
                    ARRAY(SELECT concat(commit_lsn, ':', ordinal) FROM changed
                          ORDER BY commit_lsn, ordinal)"
        );
        let fence_parameters: [&(dyn ToSql + Sync); 2] = [&self.slot, &self.epoch];
        let row =
            session.query_one(context, &sql, &[&fence_parameters, parameters].concat()).await?;

        let has_epoch: bool = row.get(0);
        if !has_epoch {
            let message = format!("{context}: another relay holds the slot");
            return Err(Failure::definite(message).code(EPOCH_LOST));
        }
        let places: Vec<&str> = row.get(1);
        Ok(places.iter().filter_map(|place| place.parse().ok()).collect())
    }
}
