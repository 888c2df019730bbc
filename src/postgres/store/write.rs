//! The statements that write a relay's rows.

use std::time::Duration;

use serde::Serialize;
use tokio_postgres::types::ToSql;

use super::format::NEWEST;
use super::incomplete;
use super::mirror::{mirrored_fingerprints, mirrored_polling, mirrored_snapshot};
use super::parked::{self, ParkingHolder};
use super::process::ThisProcess;
use super::state::{Checkpoint, State};
use super::stored::{Stored, is_original};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::table::{Catalog, Incarnation, PgSnapshot};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

pub(super) const WRITING: &str = "writing `pgoutbox.relay`";

/// A frozen process must not keep the row locked.
const EDIT_LIMITS: Limits = Limits::INHERITED
    .with_idle_in_transaction(Duration::from_secs(10))
    .with_lock(Duration::from_secs(15));
/// No write waits for a standby that may be down.
const LOCAL_COMMIT: &str = "SET LOCAL synchronous_commit = local";

const LOCK: &str = "SELECT FROM pgoutbox.relay WHERE slot = $1 FOR NO KEY UPDATE";

// Only columns of format 0. The timeline is informational; the first stream corrects it.
const CREATE_RELAY: &str = "\
INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, created_at)
SELECT $1, system_identifier::text, 1, $2::text::pg_lsn, CASE WHEN $3 THEN now() END FROM pg_control_system()
ON CONFLICT DO NOTHING RETURNING slot";

// Format 1 binaries take this row for a relay of another server, and so clean nothing.
const CREATE_STATE: &str = "\
INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, home)
VALUES ($1 || '/state', '', 0, '0/0', NULL) ON CONFLICT DO NOTHING";

const CLAIM: &str = "\
UPDATE pgoutbox.relay
SET system_identifier = (SELECT system_identifier::text FROM pg_control_system()), home = tableoid
WHERE slot = $1";

// The first row is always locked before the second.
const SAVE: &str = "\
WITH owner AS MATERIALIZED (
    SELECT FROM pgoutbox.relay WHERE slot = $1 AND epoch = $2 AND $incarnation$ FOR NO KEY UPDATE
), state AS (
    UPDATE pgoutbox.relay AS state
    SET polled = $4, resend = coalesce($5::text::jsonb, resend), epoch = pg_current_xact_id()::text::bigint, updated_at = now()
    WHERE slot = $1 || '/state' AND EXISTS (SELECT FROM owner)
      AND ($3::bigint IS NULL OR epoch = $3 AND $is_original$)
    RETURNING epoch
), mirror AS (
    UPDATE pgoutbox.relay
    SET published_to = $7::text::pg_snapshot, published_at = coalesce($8::text::timestamptz, created_at, 'epoch'),
        published_of = coalesce($9, published_of), polled = $10, slot_limit = NULL, updated_at = now(),
        held_by = CASE WHEN $12::bigint IS NULL THEN held_by ELSE $11 END,
        held_until = coalesce(clock_timestamp() + $12::bigint * interval '1 second', held_until)
    WHERE slot = $1 AND $6 AND EXISTS (SELECT FROM state)
)
SELECT epoch, set_config('synchronous_commit', 'local', true) FROM state";

/// One write of the state.
pub(super) struct Save<'a> {
    pub(super) slot: &'a str,
    pub(super) epoch: i64,
    pub(super) incarnation: &'a Incarnation,
    /// The last write that the caller knows; `None` if it has locked the row.
    pub(super) writer: Option<i64>,
    pub(super) has_new_registry: bool,
    /// The epoch's owner also writes the mirror.
    pub(super) has_epoch: bool,
    /// How long it holds the lease from now on. A command leaves the lease alone, because a fenced poller may still be sending.
    pub(super) lease: Option<Duration>,
}

impl Save<'_> {
    /// Returns the writing transaction, or `None` if the epoch, the server or the row is not the expected one.
    pub(super) async fn run(
        self,
        session: &SqlSession,
        state: &State,
    ) -> Result<Option<i64>, Failure> {
        let checkpoint = to_json(&Checkpoint { version: NEWEST, ..state.checkpoint.clone() })?;
        let registry = self.has_new_registry.then(|| to_json(&*state.registry)).transpose()?;
        let fingerprints =
            self.has_new_registry.then(|| to_json(&mirrored_fingerprints(state))).transpose()?;
        let lease = self.lease.map(|it| it.as_secs().cast_signed());
        let parameters: [&(dyn ToSql + Sync); 12] = [
            &self.slot,
            &self.epoch,
            &self.writer,
            &checkpoint,
            &registry,
            &self.has_epoch,
            &mirrored_snapshot(state).map(ToString::to_string),
            &state.checkpoint.at,
            &fingerprints,
            &mirrored_polling(state),
            &(lease > Some(0)).then(|| ThisProcess::new().name),
            &lease,
        ];
        let sql = SAVE
            .replace("$incarnation$", self.incarnation.condition())
            .replace("$is_original$", &is_original("state", "$3"));
        Ok(session.query_opt(WRITING, &sql, &parameters).await?.map(|row| row.get(0)))
    }
}

/// A transaction that has locked the relay's row. After a failure, drop the session to roll it back.
pub struct Edit<'a> {
    session: &'a SqlSession,
    slot: &'a str,
    incarnation: Incarnation,
    /// Set once the epoch was raised.
    holder: Option<ParkingHolder>,
}

impl<'a> Edit<'a> {
    pub async fn begin(session: &'a SqlSession, slot: &'a str) -> Result<Self, Failure> {
        let incarnation = Incarnation::read(session).await?;
        session.begin(WRITING, EDIT_LIMITS, LOCAL_COMMIT).await?;
        session.query(WRITING, LOCK, &[&slot]).await?;
        Ok(Self { session, slot, incarnation, holder: None })
    }

    /// Locks another relay's row in the same transaction.
    pub async fn also<'b>(&self, slot: &'b str) -> Result<Edit<'b>, Failure>
    where
        'a: 'b,
    {
        let session = self.session;
        let incarnation = self.incarnation.clone();
        session.query(WRITING, LOCK, &[&slot]).await?;
        Ok(Edit { session, slot, incarnation, holder: None })
    }

    /// Raises the epoch, which fences any running session, binds the state to this server, and applies table renames.
    pub async fn take(
        &mut self,
        state: &mut State,
        catalog: &Catalog,
    ) -> Result<ParkingHolder, Failure> {
        let holder =
            ParkingHolder::take_on(self.session, self.slot, self.incarnation.clone()).await?;
        self.session.query(WRITING, CLAIM, &[&self.slot]).await?;
        state.checkpoint.epoch = Some(holder.epoch);
        let mut renames = Vec::new();
        for (oid, old, new) in state.renames(catalog) {
            state.edit(oid, |entry| entry.name = new.clone());
            renames.push((old, new));
        }
        parked::rename_tables(self.session, &holder, &renames).await?;
        Ok(self.holder.insert(holder).clone())
    }

    /// Records that the rows visible in `snapshot` were never meant to be sent.
    pub async fn set_origin(&self, snapshot: Option<&PgSnapshot>) -> Result<(), Failure> {
        let sql =
            "UPDATE pgoutbox.relay SET published_from = $2::text::pg_snapshot WHERE slot = $1";
        self.session
            .query(WRITING, sql, &[&self.slot, &snapshot.map(ToString::to_string)])
            .await
            .map(drop)
    }

    pub async fn commit(self, state: &State) -> Result<(), Failure> {
        self.commit_with_lease(state, None).await.map(drop)
    }

    /// Commits without writing the state.
    pub async fn end(self) -> Result<(), Failure> {
        self.session.commit(WRITING).await
    }

    pub(super) async fn commit_with_lease(
        self,
        state: &State,
        lease: Option<Duration>,
    ) -> Result<i64, Failure> {
        let writer = self.write(state, lease).await?;
        self.end().await.map(|()| writer)
    }

    /// Writes the state without committing.
    pub async fn save(&self, state: &State) -> Result<(), Failure> {
        self.write(state, None).await.map(drop)
    }

    /// Starts a new row's epoch above any that an earlier relay of this name had, so that a frozen process stays fenced.
    /// Each increment takes a transaction, so no epoch exceeds the current transaction ID.
    pub async fn skip_earlier_epochs(&self) -> Result<(), Failure> {
        let sql =
            "UPDATE pgoutbox.relay SET epoch = pg_current_xact_id()::text::bigint WHERE slot = $1";
        self.session.query(WRITING, sql, &[&self.slot]).await.map(drop)
    }

    /// Deletes the relay's rows without committing.
    pub async fn delete(&self) -> Result<(), Failure> {
        let sql = "DELETE FROM pgoutbox.relay WHERE slot IN ($1, $1 || '/state')";
        self.session.query(WRITING, sql, &[&self.slot]).await.map(drop)
    }

    async fn write(&self, state: &State, lease: Option<Duration>) -> Result<i64, Failure> {
        let Self { session, slot, incarnation, holder } = self;
        session.query(WRITING, CREATE_STATE, &[&slot]).await?;
        let epoch = session
            .query_one(WRITING, "SELECT epoch FROM pgoutbox.relay WHERE slot = $1", &[&slot])
            .await?
            .get(0);
        let save = Save {
            slot,
            epoch,
            incarnation,
            writer: None,
            has_new_registry: true,
            has_epoch: holder.is_some(),
            lease,
        };
        let writer = save.run(session, state).await?;
        Incarnation::check(writer.is_some())?;
        Ok(writer.unwrap_or_default())
    }
}

/// Changes the state beside the session that has `epoch`, whose next write merges the change. After a failure, drop the session.
pub async fn amend(
    session: &SqlSession,
    slot: &str,
    epoch: i64,
    change: impl FnOnce(&mut State),
) -> Result<(), Failure> {
    let edit = Edit::begin(session, slot).await?;
    let stored = Stored::read(session, slot).await?;
    let stored = stored.filter(|it| it.is_trusted && it.row.epoch == epoch);
    let mut state = stored.and_then(|it| it.current().cloned()).ok_or_else(|| {
        Failure::transient("another session has taken over the relay").code(parked::OTHER_HOLDER)
    })?;
    change(&mut state);
    edit.commit(&state).await
}

/// Creates the relay's first row, and returns whether it was missing. `is_own` unless the slot is adopted.
pub async fn create_relay(
    session: &SqlSession,
    slot: &str,
    position: Lsn,
    is_own: bool,
) -> Result<bool, Failure> {
    incomplete::clear_orphans(session).await?;
    Ok(session
        .query_opt(WRITING, CREATE_RELAY, &[&slot, &position.to_string(), &is_own])
        .await?
        .is_some())
}

/// Records that the relay has created its slot at `position`.
pub async fn record_slot(session: &SqlSession, slot: &str, position: Lsn) -> Result<(), Failure> {
    let sql = "UPDATE pgoutbox.relay SET created_lsn = $2::text::pg_lsn, created_at = now() WHERE slot = $1
               RETURNING set_config('synchronous_commit', 'local', true)";
    session.query(WRITING, sql, &[&slot, &position.to_string()]).await.map(drop)
}

pub async fn set_timeline(session: &SqlSession, slot: &str, timeline: u32) -> Result<(), Failure> {
    let sql = "UPDATE pgoutbox.relay SET timeline = $2, updated_at = now() WHERE slot = $1 AND timeline <> $2
               RETURNING set_config('synchronous_commit', 'local', true)";
    session.query(WRITING, sql, &[&slot, &i64::from(timeline)]).await.map(drop)
}

/// Fails unless the session may write relay state. Writes nothing.
pub async fn check_writable(session: &SqlSession) -> Result<(), Failure> {
    let sql = "INSERT INTO pgoutbox.relay SELECT * FROM pgoutbox.relay WHERE false ON CONFLICT (slot) DO UPDATE SET timeline = 0";
    session.batch(WRITING, sql).await
}

fn to_json(value: &impl Serialize) -> Result<String, Failure> {
    serde_json::to_string(value).map_err(|error| Failure::definite(WRITING).cause(error))
}
