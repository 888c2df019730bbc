//! Defines which rows of a table are processed, in SQL that the relay and all commands share.
//!
//! A [`Progress`] *covers* a row, which makes it processed, if one of these holds:
//!
//! - Its snapshot sees the row's `xid` column.
//! - The row's `xmin` precedes the *progress horizon*, a transaction ID before which all writes
//!   have been read.
//! - The row is within the [`Baseline`], which describes old rows whose `xid` the snapshot cannot
//!   judge.
//!
//! docs/internals/design.md has examples.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::sabotage::{self, Fault};
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::{Baseline, PgSnapshot, Table};

/// The rows of a table that a completed read has covered. The default covers none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Progress {
    /// Covers the rows whose `xid` column is visible in it.
    pub snapshot: PgSnapshot,
    /// The progress horizon, which covers every row with an earlier `xmin`, whatever its `xid`
    /// column says. A horizon of 0 covers nothing. Polling never advances the horizon: a poll
    /// finds rows only by their `xid` column, and so misses rows that the horizon would cover,
    /// such as those where the column is NULL.
    pub horizon: u64,
    /// Keeps processed rows with a NULL or restored `xid` covered after an update has moved their
    /// `xmin` past the horizon. A baseline is valid for one table only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline: Option<Box<Baseline>>,
}

impl Progress {
    /// An SQL expression for the progress of the statement's own snapshot, as JSON.
    ///
    /// The horizon is the oldest running transaction, or else the snapshot's `xmax`. Transactions
    /// of other databases cannot write to an outbox table, so the query finds them with
    /// `pg_stat_get_activity` and ignores them.
    pub const CURRENT_SQL: &str = "\
(SELECT json_build_object('snapshot', now::text, 'horizon', coalesce(
     (SELECT min(running::text::bigint) FROM pg_snapshot_xip(now) AS running
      WHERE running::xid <> ALL (ARRAY(
          SELECT backend_xid FROM pg_stat_get_activity(NULL)
          WHERE backend_xid IS NOT NULL AND datid <> (SELECT oid FROM pg_database WHERE datname = current_database())))),
     pg_snapshot_xmax(now)::text::bigint))
 FROM pg_current_snapshot() AS now)";

    /// Reads the progress of the server's current snapshot, which sees everything committed so far.
    pub async fn now(session: &SqlSession) -> Result<Self, Failure> {
        let doing = "reading a snapshot";
        let row =
            session.query_one(doing, &format!("SELECT {}::text", Self::CURRENT_SQL), &[]).await?;
        serde_json::from_str(row.get(0)).map_err(|error| Failure::definite(doing).cause(error))
    }

    /// Returns the progress of a read of all rows that `snapshot` sees. Its horizon is the
    /// snapshot's `xmin`.
    pub fn from_snapshot(snapshot: PgSnapshot) -> Self {
        let horizon = if snapshot.is_empty() { 0 } else { snapshot.xmin() };
        Self { horizon, ..Self::polled(snapshot) }
    }

    /// Returns a progress without a horizon, which covers only the rows whose `xid` column is
    /// visible in `snapshot`.
    pub fn polled(snapshot: PgSnapshot) -> Self {
        Self { snapshot, ..Self::default() }
    }

    /// Combines two valid progress values by taking the later snapshot, the later horizon and the
    /// larger baseline.
    pub fn max(&self, other: &Self) -> Self {
        let later = if other.snapshot.covers(&self.snapshot) { other } else { self };
        let baselines = self.baseline.iter().chain(&other.baseline);
        let baseline = baselines.max_by_key(|baseline| baseline.extent());
        Self {
            snapshot: later.snapshot.clone(),
            horizon: self.horizon.max(other.horizon),
            baseline: baseline.cloned(),
        }
    }

    /// Returns a progress that covers only rows that both cover.
    pub fn min(&self, other: &Self) -> Self {
        let snapshot = self.snapshot.intersection(&other.snapshot);
        let baseline = if self.baseline == other.baseline { self.baseline.clone() } else { None };
        Self { snapshot, horizon: self.horizon.min(other.horizon), baseline }
    }

    /// Returns an SQL condition for the rows that are not covered. It is never NULL, and can use an
    /// index on the `xid` column.
    pub fn unprocessed_sql(&self, table: &Table) -> String {
        let xid = match &table.xid_column {
            Some(xid) if !self.snapshot.is_empty() => xid,
            _ => return self.past_horizon_and_baseline_sql(table),
        };
        let xid = escape_identifier(xid);
        // The snapshot does not see a transaction that began later, or was still running.
        format!(
            "(({} OR {xid} IS NULL) AND {})",
            self.snapshot.unseen_conditions(&xid).join(" OR "),
            self.past_horizon_and_baseline_sql(table)
        )
    }

    /// Returns an SQL condition for the rows that neither the horizon nor the baseline covers.
    pub fn past_horizon_and_baseline_sql(&self, table: &Table) -> String {
        match self.baseline.as_ref().and_then(|baseline| baseline.covered_rows_sql(table)) {
            Some(is_old) => format!("({} AND ({is_old}) IS NOT TRUE)", self.past_horizon_sql()),
            None => self.past_horizon_sql(),
        }
    }

    /// Returns the horizon, unless a test's sabotage disables it.
    pub fn effective_horizon(&self) -> u64 {
        if sabotage::active(Fault::IgnoreHorizon) { 0 } else { self.horizon }
    }

    /// Returns an SQL condition for the rows whose `xmin` is between the horizon and the server's
    /// next transaction ID. After a wraparound, it also holds for some very old rows.
    pub fn past_horizon_sql(&self) -> String {
        match self.effective_horizon() {
            0 => "true".to_owned(),
            // `xmin` has 32 bits and wraps around, so compare distances: `(xmin - horizon) mod 2^32
            // < next transaction ID - horizon`.
            horizon => format!(
                "({} < (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint - {horizon}))",
                self.xmin_distance_sql()
            ),
        }
    }

    /// Returns an SQL expression for the number of transactions from the horizon to a row's `xmin`,
    /// modulo 2^32.
    pub fn xmin_distance_sql(&self) -> String {
        format!("((xmin::text::bigint - {}) & {})", self.horizon, u32::MAX)
    }
}
