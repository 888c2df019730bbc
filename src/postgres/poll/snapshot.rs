//! Which transactions a snapshot of the server's sees (PostgreSQL manual, "pg_snapshot Components"). Pure.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use crate::primitives::failure::Failure;

/// `xmin:xmax:running,…`: it sees every transaction before `xmax` but those that ran.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PgSnapshot {
    text: String,
    pub(super) xmax: u64,
    running: Vec<u64>,
}

impl PgSnapshot {
    /// The same without these transactions, of whose numbers only the lower 32 bits are known.
    pub(super) fn without(&self, xids: impl IntoIterator<Item = u32>) -> Self {
        let others = xids.into_iter().map(|xid| self.whole(xid)).filter(|xid| self.sees(*xid));
        let running: BTreeSet<u64> = others.chain(self.running.iter().copied()).collect();
        let texts: Vec<_> = running.iter().map(u64::to_string).collect();
        let (xmin, xmax) = (running.first().copied().unwrap_or(self.xmax), self.xmax);
        let text = format!("{xmin}:{xmax}:{}", texts.join(","));
        Self { text, xmax, running: running.into_iter().collect() }
    }

    /// The whole number of a transaction that is in question now.
    pub(super) fn whole(&self, xid: u32) -> u64 {
        // Those that are given out at one time differ by less than half of what 32 bits hold.
        let low = u32::try_from(self.xmax & u64::from(u32::MAX)).unwrap_or_default();
        let ahead = xid.wrapping_sub(low).cast_signed();
        self.xmax.saturating_add_signed(ahead.into())
    }

    pub(super) fn sees(&self, xid: u64) -> bool {
        xid < self.xmax && !self.running.contains(&xid)
    }

    /// The same as if every transaction since the oldest that ran were running: subtransactions have numbers that a snapshot
    /// does not list.
    pub(super) fn coarse(&self) -> Self {
        let xmin = self.running.first().copied().unwrap_or(self.xmax);
        Self { text: format!("{xmin}:{xmin}:"), xmax: xmin, running: Vec::new() }
    }

    /// What ran here, and has ended according to a later snapshot.
    pub(super) fn ended_by(&self, later: &Self) -> Vec<u64> {
        self.running.iter().copied().filter(|xid| later.sees(*xid)).collect()
    }

    /// Whether it sees everything that `other` does. A slot's snapshot may see a transaction that is in the WAL already and
    /// not yet visible to anybody.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let late = self.running.iter().copied().chain(self.xmax..other.xmax);
        !late.into_iter().any(|xid| other.sees(xid))
    }

    /// Conditions in SQL for rows that it does not see, by their column `xid`. No row meets two of them, and each can use an
    /// index.
    pub(super) fn unseen(&self, xid: &str) -> Vec<String> {
        let mut conditions = vec![format!("{xid} >= '{}'", self.xmax)];
        if !self.running.is_empty() {
            let running: Vec<_> = self.running.iter().map(u64::to_string).collect();
            conditions.push(format!("{xid} = ANY ('{{{}}}')", running.join(",")));
        }
        conditions
    }

    /// Whether a later snapshot sees any transaction that this one does not.
    pub(super) fn is_behind(&self, later: &Self) -> bool {
        (self.xmax..later.xmax).any(|xid| later.sees(xid)) || !self.ended_by(later).is_empty()
    }
}

impl FromStr for PgSnapshot {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = || {
            let mut parts = text.split(':');
            let (_xmin, xmax, running) = (parts.next()?, parts.next()?, parts.next()?);
            let running = running.split(',').filter(|xid| !xid.is_empty()).map(str::parse);
            let running = running.collect::<Result<_, _>>().ok()?;
            Some(Self { text: text.to_owned(), xmax: xmax.parse().ok()?, running })
        };
        parsed().ok_or_else(|| format!("`{text}` is not a snapshot"))
    }
}

impl fmt::Display for PgSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

pub(super) fn snapshot(text: &str) -> Result<PgSnapshot, Failure> {
    text.parse().map_err(|error: String| Failure::definite(format!("`pgoutbox.relay`: {error}")))
}

/// A transaction's whole number, in SQL. Its lower half is `xid`, and the upper one follows from a transaction that is `near`:
/// most that are in question are older, and few are newer.
pub(super) fn whole_xid(xid: &str, near: u64) -> String {
    const OLDER: u64 = (1 << 32) - (1 << 28);
    format!(
        "greatest((({xid} - {near} + {OLDER}) & {}) - {OLDER} + {near}, 0)::text::xid8",
        u32::MAX
    )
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
        assert_eq!(early.ended_by(&snapshot("9:12:9,11")), [7]);
        assert_eq!(early.to_string(), "7:10:7,9");
    }

    #[test]
    fn transactions_can_be_taken_out() {
        assert_eq!(snapshot("7:10:7").without([8, 8, 7]), snapshot("7:10:7,8"));
        assert_eq!(snapshot("10:10:").without([]), snapshot("10:10:"));
        assert_eq!(snapshot("7:10:7").without([10, 12]), snapshot("7:10:7"), "newer ones");
        let epoch = 1_u64 << 32;
        let late = snapshot(&format!("{0}:{0}:", epoch + 2)).without([1, u32::MAX]);
        assert!(!late.sees(epoch + 1) && !late.sees(epoch - 1) && late.sees(epoch));
    }

    #[test]
    fn a_coarse_snapshot_sees_what_had_ended_before_the_oldest_that_ran() {
        assert_eq!(snapshot("7:10:7,9").coarse(), snapshot("7:7:"));
        assert_eq!(snapshot("10:10:").coarse(), snapshot("10:10:"));
    }

    #[test]
    fn there_is_news_only_where_something_has_ended() {
        let early = snapshot("7:10:7,9");
        assert!(!early.is_behind(&early));
        assert!(!early.is_behind(&snapshot("7:12:7,9,10,11")));
        assert!(early.is_behind(&snapshot("7:12:7,9,10")));
        assert!(early.is_behind(&snapshot("9:10:9")));
        assert!(!snapshot("10:10:").is_behind(&snapshot("10:10:")));
    }

    #[test]
    fn a_snapshot_covers_another_once_all_that_it_sees_has_ended() {
        let slot = snapshot("7:10:7");
        assert!(!snapshot("7:10:7,8").covers(&slot));
        assert!(!snapshot("7:9:7").covers(&slot));
        assert!(snapshot("7:10:7").covers(&slot));
        assert!(snapshot("7:12:7,10").covers(&slot));
    }

    #[test]
    fn other_texts_are_refused() {
        for text in ["", "1", "1:2", "1:x:", "1:2:x"] {
            assert!(text.parse::<PgSnapshot>().is_err(), "{text}");
        }
    }
}
