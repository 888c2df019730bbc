//! Represents PostgreSQL's `pg_snapshot` type (see "pg_snapshot Components" in its manual), without
//! I/O.
//!
//! The relay stores snapshots to record which transactions it has processed. A snapshot *sees* a
//! transaction that had ended when the snapshot was taken. Transaction IDs have 64 bits here, so
//! they do not wrap around.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The lowest ID that PostgreSQL assigns to a transaction. The IDs below it are reserved.
const FIRST_NORMAL_XID: u64 = 3;

/// A snapshot, whose text form is `xmin:xmax:running,…`. It sees every transaction before `xmax`,
/// except those that were running. The default sees none.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct PgSnapshot {
    pub xmax: u64,
    /// The transactions before `xmax` that were in progress, in ascending order.
    running: Vec<u64>,
}

impl PgSnapshot {
    /// Returns the snapshot that sees exactly the transactions before `xid`.
    pub fn before(xid: u64) -> Self {
        Self { xmax: xid, running: Vec::new() }
    }

    /// Whether the snapshot sees no normal transaction.
    pub fn is_empty(&self) -> bool {
        self.xmax <= FIRST_NORMAL_XID
    }

    pub fn xmin(&self) -> u64 {
        self.running.first().copied().unwrap_or(self.xmax)
    }

    /// Widens a 32-bit transaction ID to 64 bits. The transaction must be from about the time of
    /// this snapshot.
    pub fn widen_xid(&self, xid: u32) -> u64 {
        // IDs that are in use at the same time differ by less than 2^31, so the signed difference
        // is their distance.
        let xmax_low_bits = u32::try_from(self.xmax & u64::from(u32::MAX)).unwrap_or_default();
        let distance = xid.wrapping_sub(xmax_low_bits).cast_signed();
        self.xmax.saturating_add_signed(distance.into())
    }

    pub fn sees(&self, xid: u64) -> bool {
        xid < self.xmax && !self.running.contains(&xid)
    }

    /// Returns the transactions that this snapshot lists as running, and that have ended according
    /// to `later`.
    pub fn running_ended_by(&self, later: &Self) -> Vec<u64> {
        self.running.iter().copied().filter(|xid| later.sees(*xid)).collect()
    }

    /// Whether it sees everything that `other` does.
    pub fn covers(&self, other: &Self) -> bool {
        self.newly_visible_in(other).next().is_none()
    }

    /// Returns the snapshot that sees only the transactions that both see.
    pub fn intersection(&self, other: &Self) -> Self {
        let xmax = self.xmax.min(other.xmax);
        let running = self.running.iter().chain(&other.running).copied().filter(|xid| *xid < xmax);
        Self { xmax, running: running.collect::<BTreeSet<_>>().into_iter().collect() }
    }

    /// Returns SQL conditions that together select the rows whose transaction, in the quoted column
    /// `xid_column`, this snapshot does not see. No row meets two of them, and each can use an
    /// index.
    pub fn unseen_conditions(&self, xid_column: &str) -> Vec<String> {
        let mut conditions = vec![format!("{xid_column} >= '{}'", self.xmax)];
        if !self.running.is_empty() {
            let running: Vec<_> = self.running.iter().map(u64::to_string).collect();
            conditions.push(format!("{xid_column} = ANY ('{{{}}}')", running.join(",")));
        }
        conditions
    }

    /// Returns the transactions that `later` sees and this snapshot does not.
    pub fn newly_visible_in(&self, later: &Self) -> impl Iterator<Item = u64> {
        let unseen = self.running.iter().copied().chain(self.xmax..later.xmax);
        unseen.filter(|xid| later.sees(*xid))
    }
}

impl Default for PgSnapshot {
    fn default() -> Self {
        Self::before(FIRST_NORMAL_XID)
    }
}

impl FromStr for PgSnapshot {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = || {
            let mut parts = text.split(':');
            // `xmin` is not kept, because `Self::xmin` derives it from the other two parts.
            let _xmin = parts.next()?;
            let xmax = parts.next()?;
            let running = parts.next()?;
            let running = running.split(',').filter(|xid| !xid.is_empty()).map(str::parse);
            let running = running.collect::<Result<_, _>>().ok()?;
            Some(Self { xmax: xmax.parse().ok()?, running })
        };
        parsed().ok_or_else(|| format!("`{text}` is not a snapshot"))
    }
}

impl fmt::Display for PgSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let running: Vec<_> = self.running.iter().map(u64::to_string).collect();
        write!(f, "{}:{}:{}", self.xmin(), self.xmax, running.join(","))
    }
}

impl TryFrom<String> for PgSnapshot {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<PgSnapshot> for String {
    fn from(snapshot: PgSnapshot) -> Self {
        snapshot.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(text: &str) -> PgSnapshot {
        text.parse().unwrap()
    }

    #[test]
    fn a_transaction_is_seen_once_it_has_ended() {
        let early = snapshot("7:10:7,9");
        assert_eq!([6, 7, 8, 9, 10].map(|xid| early.sees(xid)), [true, false, true, false, false]);
        assert_eq!(early.running_ended_by(&snapshot("9:12:9,11")), [7]);
        assert_eq!(early.to_string(), "7:10:7,9");
    }

    #[test]
    fn a_snapshot_covers_another_only_if_it_sees_every_transaction_that_the_other_sees() {
        let other = snapshot("7:10:7");
        assert!(!snapshot("7:10:7,8").covers(&other));
        assert!(!snapshot("7:9:7").covers(&other));
        assert!(snapshot("7:10:7").covers(&other));
        assert!(snapshot("7:12:7,10").covers(&other));
    }

    #[test]
    fn an_intersection_sees_only_what_both_see() {
        assert_eq!(snapshot("7:10:7").intersection(&snapshot("8:12:8,11")), snapshot("7:10:7,8"));
    }

    #[test]
    fn malformed_snapshots_are_rejected() {
        for text in ["", "1", "1:2", "1:x:", "1:2:x"] {
            assert!(text.parse::<PgSnapshot>().is_err(), "{text}");
        }
    }
}
