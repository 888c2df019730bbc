//! Writes a relay's two rows in `pgoutbox.relay`, for the running relay and for commands such as
//! `init` and `recover`.
//!
//! The relay row holds the epoch and the lease.
//!
//! The state row holds the state in the current format. It reuses the columns, so that an upgrade
//! needs no DDL: `polled` is the checkpoint, `resend` is the registry, and `epoch` is the ID of the
//! transaction that wrote the row.
//!
//! Every write of the state is [fenced](super).

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, Recurring, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::{Checkpoint, State};
use pgoutbox_postgres_table::{Catalog, PgSnapshot, ServerRun};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use serde::Serialize;

use super::salt;
use super::stored::{StoredState, is_original_sql};
use crate::extra_row::{ExtraRowKind, orphans};
use crate::format::NEWEST_FORMAT;
use crate::parked;
use crate::parked::EpochClaim;
use crate::process::ThisProcess;

/// Describes the operation in error messages.
pub(crate) const WRITING: &str = "writing `pgoutbox.relay`";

/// The timeouts of a [`StateTransaction`]. They keep a frozen process from holding the row lock.
const TRANSACTION_LIMITS: Limits = Limits::INHERITED
    .with_idle_in_transaction(Duration::from_secs(10))
    .with_lock(Duration::from_secs(15));
/// Keeps the commit from waiting for a synchronous standby, which may be down.
const LOCAL_COMMIT: &str = "SET LOCAL synchronous_commit = local";

const LOCK_RELAY_ROW: &str = "SELECT FROM pgoutbox.relay WHERE slot = $1 FOR NO KEY UPDATE";

/// Inserts the relay row. The timeline is informational, and is 1 until [`set_timeline`] updates
/// it. `created_at` is set only if the relay created the slot (`$3`).
const CREATE_RELAY: &str = "\
INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, created_at)
SELECT $1, system_identifier::text, 1, $2::text::pg_lsn, CASE WHEN $3 THEN now() END FROM pg_control_system()
ON CONFLICT DO NOTHING RETURNING slot";

/// Inserts the state row, with placeholders in the columns that describe a relay row's server.
const CREATE_STATE: &str = "\
INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, home)
VALUES ($1 || '/state', '', 0, '0/0', NULL) ON CONFLICT DO NOTHING";

/// Records the server's identifier and, in `home`, the OID of `pgoutbox.relay`, so that a restored
/// dump is recognized. A restore creates the table again, with another OID.
const BIND_TO_SERVER: &str = "\
UPDATE pgoutbox.relay
SET system_identifier = (SELECT system_identifier::text FROM pg_control_system()), home = tableoid
WHERE slot = $1";

/// Clears the progress of format 1, which the state row replaces. Nothing updates these columns, so
/// their values would become wrong, and would be imported if the state row were ever lost.
const CLEAR_FORMAT_1: &str = "\
UPDATE pgoutbox.relay
SET published_to = NULL, published_at = NULL, published_of = NULL, polled = NULL, slot_limit = NULL
WHERE slot = $1";

/// The preconditions and options for one write of the state.
pub(crate) struct StateWrite<'a> {
    pub(crate) slot: &'a str,
    /// The epoch that the relay row must still have.
    pub(crate) epoch: i64,
    /// The run of the server from which the state was read. Nothing is written after a restart or
    /// failover.
    pub(crate) server_run: &'a ServerRun,
    /// The ID of the transaction that must have written the state row last. `None` skips this
    /// check, for a caller that holds the row lock.
    pub(crate) last_writer_xid: Option<i64>,
    /// Whether to write the registry as well as the checkpoint.
    pub(crate) has_new_registry: bool,
    /// Whether the caller has taken ownership of the relay. Only the owner writes the lease.
    pub(crate) owns_epoch: bool,
    /// How long this process holds the lease from now on. Zero releases the lease, and `None`
    /// leaves it unchanged.
    ///
    /// Commands pass `None`, so that the next relay still waits for the existing lease. Even after
    /// a command has taken ownership, a polling relay may keep sending until its lease expires.
    pub(crate) lease: Option<Duration>,
}

impl StateWrite<'_> {
    /// Writes `state`, and returns the ID of the writing transaction. Returns `None` if a
    /// precondition does not hold.
    pub(crate) async fn run(
        self,
        session: &SqlSession,
        state: &State,
    ) -> Result<Option<i64>, Failure> {
        // Only the writes outside a `StateTransaction` are frequent.
        let mut statement = match self.last_writer_xid {
            Some(_) => Recurring::new(session, "write_state"),
            None => Recurring::default(),
        };
        let sql = self.sql(state, &mut statement)?;
        let row = Box::pin(statement.query_one(session, WRITING, sql)).await?;
        Ok(row.get(0))
    }

    /// Returns a statement that writes `state` in three steps, each of which runs only if the one
    /// before it found its row:
    ///
    /// 1. `owner` locks the relay row, if the epoch and the [`ServerRun`] match. It is always
    ///    locked before the state row.
    /// 2. `state` updates the state row. With a `last_writer_xid`, that transaction must have
    ///    written the row last, and the row must not have been restored from a dump.
    /// 3. `lease` updates the lease in the relay row, if the caller owns the epoch. It also sets
    ///    `updated_at`, which shows when a stopped relay was last active.
    ///
    /// The result is the ID of the transaction, or NULL if it wrote nothing. The final `set_config`
    /// has the same effect as [`LOCAL_COMMIT`].
    fn sql(&self, state: &State, statement: &mut Recurring) -> Result<String, Failure> {
        let checkpoint = Checkpoint { version: NEWEST_FORMAT, ..state.checkpoint.clone() };
        let checkpoint = statement.argument(literal(&to_json(&checkpoint)?), "text");
        let registry = if self.has_new_registry {
            literal(&to_json(&*state.registry)?)
        } else {
            "NULL".to_owned()
        };
        let registry = statement.argument(registry, "text");
        let is_last_written_by_caller = match self.last_writer_xid {
            Some(xid) => {
                let writer = statement.argument(format!("'{xid}'"), "bigint");
                format!("epoch = {writer} AND {}", is_original_sql("state", &writer))
            }
            None => "true".to_owned(),
        };

        let Self { epoch, owns_epoch, .. } = self;
        let slot = literal(self.slot);
        let is_same_run = self.server_run.condition();
        let lease = self.lease.map_or_default(lease_assignments_sql);
        Ok(format!(
            "WITH owner AS MATERIALIZED (
                 SELECT FROM pgoutbox.relay WHERE slot = {slot} AND epoch = {epoch} AND {is_same_run} FOR NO KEY UPDATE
             ), state AS (
                 UPDATE pgoutbox.relay AS state
                 SET polled = {checkpoint}, resend = coalesce({registry}::jsonb, resend),
                     epoch = pg_current_xact_id()::text::bigint, updated_at = now()
                 WHERE slot = {slot} || '/state' AND EXISTS (SELECT FROM owner) AND {is_last_written_by_caller}
                 RETURNING epoch
             ), lease AS (
                 UPDATE pgoutbox.relay SET {lease}updated_at = now()
                 WHERE slot = {slot} AND {owns_epoch} AND EXISTS (SELECT FROM state)
             )
             SELECT (SELECT epoch FROM state), set_config('synchronous_commit', 'local', true)"
        ))
    }
}

/// Returns the assignments that give this process the lease for `duration`, or release it if that
/// is zero. Each is followed by a comma.
fn lease_assignments_sql(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let holder = if seconds > 0 { literal(&ThisProcess::new().name) } else { "NULL".to_owned() };
    format!("held_by = {holder}, held_until = clock_timestamp() + interval '{seconds} seconds', ")
}

/// A transaction that has locked the relay row. After a failure, drop the SQL session to roll it
/// back.
pub struct StateTransaction<'a> {
    session: &'a SqlSession,
    slot: &'a str,
    server_run: ServerRun,
    /// This is `None` until [`Self::take_ownership`] has raised the epoch.
    claim: Option<EpochClaim>,
}

impl<'a> StateTransaction<'a> {
    #[boxed]
    pub async fn begin(session: &'a SqlSession, slot: &'a str) -> Result<Self, Failure> {
        let server_run = ServerRun::read(session).await?;
        session.begin(WRITING, TRANSACTION_LIMITS, LOCAL_COMMIT).await?;
        session.query(WRITING, LOCK_RELAY_ROW, &[&slot]).await?;
        Ok(Self { session, slot, server_run, claim: None })
    }

    /// Locks another relay's row in the same transaction.
    pub async fn lock_other_relay<'b>(&self, slot: &'b str) -> Result<StateTransaction<'b>, Failure>
    where
        'a: 'b,
    {
        let session = self.session;
        let server_run = self.server_run.clone();
        session.query(WRITING, LOCK_RELAY_ROW, &[&slot]).await?;
        Ok(StateTransaction { session, slot, server_run, claim: None })
    }

    /// Raises the epoch, which fences any running session, binds the state to this server, and
    /// applies table renames. Returns the proof of ownership, which is required to write parked
    /// events. The caller must write `state` before it commits.
    #[boxed]
    pub async fn take_ownership(
        &mut self,
        state: &mut State,
        catalog: &Catalog,
    ) -> Result<EpochClaim, Failure> {
        let mut claim =
            EpochClaim::raise_epoch(self.session, self.slot, self.server_run.clone()).await?;
        let mut session_catalog = catalog.clone();
        session_catalog.remembered_messages = state.registry.remembered_messages();
        claim.catalog = Arc::new(session_catalog);
        self.session.query(WRITING, BIND_TO_SERVER, &[&self.slot]).await?;
        self.session.query(WRITING, CLEAR_FORMAT_1, &[&self.slot]).await?;
        state.checkpoint.epoch = Some(claim.epoch);

        let mut renames = Vec::new();
        for (oid, old, new) in state.renames(catalog) {
            state.edit_entry(oid, |entry| entry.name = new.clone());
            renames.push((old, new));
        }
        parked::rename_tables(self.session, &claim, &renames).await?;
        Ok(self.claim.insert(claim).clone())
    }

    /// Records that the rows visible in `snapshot` predate the relay, and were never meant to be
    /// sent. `None` clears that record.
    pub async fn set_start_snapshot(&self, snapshot: Option<&PgSnapshot>) -> Result<(), Failure> {
        let sql =
            "UPDATE pgoutbox.relay SET published_from = $2::text::pg_snapshot WHERE slot = $1";
        self.session
            .query(WRITING, sql, &[&self.slot, &snapshot.map(ToString::to_string)])
            .await
            .map(drop)
    }

    /// Writes `state` and commits, leaving the lease unchanged.
    pub async fn commit(self, state: &State) -> Result<(), Failure> {
        self.commit_with_lease(state, None).await.map(drop)
    }

    /// Commits the statements that have run in this transaction, without writing the state.
    pub async fn commit_without_saving(self) -> Result<(), Failure> {
        self.session.commit(WRITING).await
    }

    /// Writes `state` and the lease (see [`StateWrite::lease`]), commits, and returns the ID of
    /// this transaction.
    pub(crate) async fn commit_with_lease(
        self,
        state: &State,
        lease: Option<Duration>,
    ) -> Result<i64, Failure> {
        let writer_xid = self.write(state, lease).await?;
        self.commit_without_saving().await?;
        Ok(writer_xid)
    }

    /// Writes the state without committing.
    #[boxed]
    pub async fn save(&self, state: &State) -> Result<(), Failure> {
        self.write(state, None).await.map(drop)
    }

    /// Sets the epoch of a new relay row above any that a dropped relay of this name had.
    /// Otherwise, a suspended process of that relay could wake up, find that the row has the epoch
    /// that it remembers, and write again. The current transaction ID is high enough, because each
    /// increment of an epoch has used up a transaction ID.
    pub async fn skip_earlier_epochs(&self) -> Result<(), Failure> {
        let sql =
            "UPDATE pgoutbox.relay SET epoch = pg_current_xact_id()::text::bigint WHERE slot = $1";
        self.session.query(WRITING, sql, &[&self.slot]).await.map(drop)
    }

    /// Deletes the relay's rows without committing.
    pub async fn delete(&self) -> Result<(), Failure> {
        let extra_rows = ExtraRowKind::PER_RELAY.map(|kind| format!("$1 || '{}'", kind.suffix()));
        let sql = format!(
            "DELETE FROM pgoutbox.relay WHERE slot IN ($1, $1 || '/state', {})",
            extra_rows.join(", ")
        );
        self.session.query(WRITING, &sql, &[&self.slot]).await.map(drop)
    }

    /// Writes `state`, creating the state row if necessary, and returns the ID of this transaction.
    async fn write(&self, state: &State, lease: Option<Duration>) -> Result<i64, Failure> {
        let Self { session, slot, server_run, claim } = self;
        session.query(WRITING, CREATE_STATE, &[&slot]).await?;
        let epoch = session
            .query_one(WRITING, "SELECT epoch FROM pgoutbox.relay WHERE slot = $1", &[&slot])
            .await?
            .get(0);

        let save = StateWrite {
            slot,
            epoch,
            server_run,
            last_writer_xid: None,
            has_new_registry: true,
            owns_epoch: claim.is_some(),
            lease,
        };
        let writer_xid = save.run(session, state).await?;
        // The row is locked, so its epoch cannot have changed. If nothing was written, the server
        // must have restarted or failed over, which `require_same` reports as an error.
        ServerRun::require_same(writer_xid.is_some())?;
        Ok(writer_xid.unwrap_or_default())
    }
}

/// Applies `change` to the stored state, without fencing the relay session that owns `epoch`. That
/// session merges the change at its next write. Fails if the epoch has changed. After a failure,
/// drop the SQL session to roll back.
pub async fn amend_state(
    session: &SqlSession,
    slot: &str,
    epoch: i64,
    change: impl FnOnce(&mut State),
) -> Result<(), Failure> {
    let transaction = StateTransaction::begin(session, slot).await?;
    let stored = StoredState::read(session, slot).await?;
    let stored = stored.filter(|it| it.is_trusted && it.row.epoch == epoch);
    let mut state = stored.and_then(|it| it.current_state().cloned()).ok_or_else(|| {
        Failure::transient("another session has taken over the relay").code(parked::EPOCH_LOST)
    })?;
    change(&mut state);
    transaction.commit(&state).await
}

/// Creates the relay row and the relay's salt, and returns whether the row was missing. `position`
/// is where the slot starts. `is_own_slot` is false if the relay adopts a slot that something else
/// has created.
#[boxed]
pub async fn create_relay(
    session: &SqlSession,
    source: &PostgresConfig,
    slot: &str,
    position: Lsn,
    is_own_slot: bool,
) -> Result<bool, Failure> {
    // A new relay must not inherit the incomplete keys or the pauses of a removed one.
    orphans::clear(session).await?;
    salt::assign(session, slot, source.sharding.set_name.as_deref().unwrap_or(slot)).await?;
    Ok(session
        .query_opt(WRITING, CREATE_RELAY, &[&slot, &position.to_string(), &is_own_slot])
        .await?
        .is_some())
}

/// Records that the relay has created its slot at `position`.
pub async fn record_slot(session: &SqlSession, slot: &str, position: Lsn) -> Result<(), Failure> {
    // `set_config` has the same effect as `LOCAL_COMMIT`.
    let sql = "UPDATE pgoutbox.relay SET created_lsn = $2::text::pg_lsn, created_at = now() WHERE slot = $1
               RETURNING set_config('synchronous_commit', 'local', true)";
    session.query(WRITING, sql, &[&slot, &position.to_string()]).await.map(drop)
}

/// Records the server's WAL timeline in the relay row.
pub async fn set_timeline(session: &SqlSession, slot: &str, timeline: u32) -> Result<(), Failure> {
    // `set_config` has the same effect as `LOCAL_COMMIT`.
    let sql = "UPDATE pgoutbox.relay SET timeline = $2, updated_at = now() WHERE slot = $1 AND timeline <> $2
               RETURNING set_config('synchronous_commit', 'local', true)";
    session.query(WRITING, sql, &[&slot, &i64::from(timeline)]).await.map(drop)
}

/// Fails unless the session may write relay state. Writes nothing.
pub async fn check_writable(session: &SqlSession) -> Result<(), Failure> {
    // This statement needs the privileges `SELECT`, `INSERT` and `UPDATE`, but affects no row.
    let sql = "INSERT INTO pgoutbox.relay SELECT * FROM pgoutbox.relay WHERE false ON CONFLICT (slot) DO UPDATE SET timeline = 0";
    session.batch(WRITING, sql).await
}

fn to_json(value: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(value).map_err(|error| Failure::definite(WRITING).cause(error))
}
