//! The definition of "published" that every command shares (docs/internals/design.md).

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::{Baseline, PgSnapshot, Table};
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage::{self, Fault};

/// The rows of a table that a completed read has covered. The default covers none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Progress {
    /// Covers the rows whose `xid` column is visible in it.
    pub snapshot: PgSnapshot,
    /// Covers the row versions of all earlier transactions, whatever their `xid` column says. Polling never advances it,
    /// because it finds rows by that column alone. 0 covers none.
    pub horizon: u64,
    /// Covers the rows that only the horizon covered, even after their `xmin` has changed. It belongs to one table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline: Option<Box<Baseline>>,
}

impl Progress {
    /// An SQL expression for everything that the statement sees, as JSON. Transactions of other databases cannot write
    /// to an outbox table, so they do not hold the horizon back.
    pub const NOW: &str = "\
(SELECT json_build_object('snapshot', now::text, 'horizon', coalesce(
     (SELECT min(running::text::bigint) FROM pg_snapshot_xip(now) AS running
      WHERE running::xid <> ALL (ARRAY(
          SELECT backend_xid FROM pg_stat_get_activity(NULL)
          WHERE backend_xid IS NOT NULL AND datid <> (SELECT oid FROM pg_database WHERE datname = current_database())))),
     pg_snapshot_xmax(now)::text::bigint))
 FROM pg_current_snapshot() AS now)";

    /// Everything committed so far.
    pub async fn now(session: &SqlSession) -> Result<Self, Failure> {
        let doing = "reading a snapshot";
        let row = session.query_one(doing, &format!("SELECT {}::text", Self::NOW), &[]).await?;
        serde_json::from_str(row.get(0)).map_err(|error| Failure::definite(doing).cause(error))
    }

    /// Everything that `snapshot` sees.
    pub fn of(snapshot: PgSnapshot) -> Self {
        let horizon = if snapshot.is_empty() { 0 } else { snapshot.xmin() };
        Self { horizon, ..Self::polled(snapshot) }
    }

    /// The rows whose `xid` column is visible in `snapshot`.
    pub fn polled(snapshot: PgSnapshot) -> Self {
        Self { snapshot, ..Self::default() }
    }

    /// The later of two results, both of which hold.
    pub fn max(&self, other: &Self) -> Self {
        let later = if other.snapshot.covers(&self.snapshot) { other } else { self };
        let baseline = self.baseline.iter().chain(&other.baseline).max_by_key(|it| it.extent());
        Self {
            snapshot: later.snapshot.clone(),
            horizon: self.horizon.max(other.horizon),
            baseline: baseline.cloned(),
        }
    }

    /// What both cover.
    pub fn min(&self, other: &Self) -> Self {
        let snapshot = self.snapshot.intersection(&other.snapshot);
        let baseline = self.baseline.clone().filter(|_| self.baseline == other.baseline);
        Self { snapshot, horizon: self.horizon.min(other.horizon), baseline }
    }

    /// An SQL condition for the rows that are not covered. It is never NULL, and can use an index on the `xid` column.
    pub fn unpublished(&self, table: &Table) -> String {
        let Some(xid) = table.xid.as_deref().filter(|_| !self.snapshot.is_empty()) else {
            return self.is_new(table);
        };
        let xid = escape_identifier(xid);
        format!(
            "(({} OR {xid} IS NULL) AND {})",
            self.snapshot.unseen(&xid).join(" OR "),
            self.is_new(table)
        )
    }

    /// An SQL condition for the rows that neither the horizon nor the baseline covers.
    pub fn is_new(&self, table: &Table) -> String {
        match self.baseline.as_ref().and_then(|baseline| baseline.covers(table)) {
            Some(is_old) => format!("({} AND ({is_old}) IS NOT TRUE)", self.is_recent()),
            None => self.is_recent(),
        }
    }

    /// The horizon by which rows are judged.
    pub fn effective_horizon(&self) -> u64 {
        if sabotage::active(Fault::IgnoreHorizon) { 0 } else { self.horizon }
    }

    /// An SQL condition for row versions from the horizon on. After a wraparound it also holds for some ancient rows.
    pub fn is_recent(&self) -> String {
        match self.effective_horizon() {
            0 => "true".to_owned(),
            horizon => format!(
                "({} < (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint - {horizon}))",
                self.version()
            ),
        }
    }

    /// An SQL expression for the distance of a recent row version from the horizon, in transactions.
    pub fn version(&self) -> String {
        format!("((xmin::text::bigint - {}) & {})", self.horizon, u32::MAX)
    }
}
