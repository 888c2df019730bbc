//! The spans of a table's rows whose receipts were lost, and which therefore need none (docs/audit.md).

use serde::{Deserialize, Serialize};

use super::{Entry, Horizon, State};
use crate::postgres::table::{Progress, Table};
use crate::primitives::timestamp::Timestamp;

/// Per table. Beyond this, the two oldest become one.
const MAX_EXEMPTIONS: usize = 16;
/// Per exemption of parked events. Beyond this, the closest ranges become one.
const MAX_RANGES: usize = 100;
/// How far the application's clock may differ from the server's, in microseconds.
pub const CLOCK_SKEW: i64 = 60_000_000;

/// The oldest and the newest creation time.
pub type CreatedRange = (Timestamp, Timestamp);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LossCause {
    WriteFailure,
    /// The slot may be ahead of the receipts that the promoted standby has.
    Failover,
}

/// One period in which receipts were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReceiptLoss {
    pub cause: LossCause,
    pub since: Timestamp,
    pub until: Timestamp,
}

/// Exempts the rows that are within all three bounds.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Exemption {
    pub loss: ReceiptLoss,
    /// What was published before the loss. `None` for parked events, which count as published before they have a receipt.
    pub after: Option<Progress>,
    /// Follows every event whose receipt was lost. `None` until the session's owner next writes the state.
    pub before: Option<Horizon>,
    /// Those of the lost receipts, in order. `None` if some are unknown.
    pub created: Option<Vec<CreatedRange>>,
}

impl ReceiptLoss {
    pub fn at(cause: LossCause, time: Timestamp) -> Self {
        Self { cause, since: time, until: time }
    }
}

impl Exemption {
    /// An SQL condition for the exempt rows. Never NULL for a row with a creation time.
    pub fn rows(&self, table: &Table) -> String {
        let after = self.after.as_ref().map(|it| it.unpublished(table));
        // An update gives a row a new `xmin`, which leaves only its time.
        let with_skew = |it: Horizon| Horizon { time: it.time.plus_micros(CLOCK_SKEW), ..it };
        let before = self.before.map(|it| if self.created.is_some() { with_skew(it) } else { it });
        let before = before.map(|it| format!("NOT {}", it.later_rows(table)));
        let created = self.created.as_ref().zip(table.creation_time()).map(|(ranges, column)| {
            let ranges: Vec<_> =
                ranges.iter().map(|(oldest, newest)| format!("[{oldest},{newest}]")).collect();
            format!("{}::timestamptz <@ '{{{}}}'::tstzmultirange", column.sql, ranges.join(","))
        });
        let bounds = [created, after, before].map(|it| it.unwrap_or("true".to_owned()));
        format!("({})", bounds.join(" AND "))
    }

    /// Whether it covers a parked event with this creation time.
    pub fn covers_parked(&self, time: Timestamp) -> bool {
        let includes = |(oldest, newest): &CreatedRange| (*oldest..=*newest).contains(&time);
        self.after.is_none() && self.created.as_ref().is_none_or(|it| it.iter().any(includes))
    }

    /// Whether a horizon at `time` makes it redundant.
    pub fn precedes(&self, time: Timestamp) -> bool {
        let newest = self.created.iter().flatten().map(|(_, newest)| *newest).max();
        self.before.is_some_and(|it| it.time < time) && newest < Some(time)
    }

    /// Widens it to the rows of `other` as well.
    fn absorb(&mut self, other: Self) {
        self.loss.until = self.loss.until.max(other.loss.until);
        self.after = self.after.take().zip(other.after).map(|(a, b)| a.min(&b));
        self.before = self.before.zip(other.before).map(|(a, b)| a.max(b));
        let limit = if self.after.is_some() { 1 } else { MAX_RANGES };
        self.created =
            self.created.take().zip(other.created).map(|(a, b)| coalesce([a, b].concat(), limit));
    }
}

impl Entry {
    pub(super) fn exempt(&mut self, new: Exemption) {
        let identity = |it: &Exemption| (it.loss.cause, it.loss.since, it.after.is_some());
        match self.exemptions.iter_mut().find(|it| identity(it) == identity(&new)) {
            Some(known) => known.absorb(new),
            None => self.exemptions.push(new),
        }
        if self.exemptions.len() > MAX_EXEMPTIONS {
            let second = self.exemptions.remove(1);
            if let Some(first) = self.exemptions.first_mut() {
                first.absorb(second);
            }
        }
    }
}

impl State {
    /// Exempts the rows that are unpublished now, for a loss of which no details are known.
    pub fn exempt_unpublished(&mut self, loss: ReceiptLoss) {
        for oid in self.oids() {
            let after = Some(self.least_progress(oid));
            self.exempt(oid, Exemption { loss, after, before: None, created: None });
        }
    }

    /// Exempts the rows of parked events, given their creation times.
    pub fn exempt_parked(
        &mut self,
        oid: u32,
        loss: ReceiptLoss,
        now: Horizon,
        times: &[Timestamp],
    ) {
        let created = Some(coalesce(times.iter().map(|time| (*time, *time)).collect(), MAX_RANGES));
        self.exempt(oid, Exemption { loss, after: None, before: Some(now), created });
    }

    pub fn exempt(&mut self, oid: u32, exemption: Exemption) {
        if self.entry(oid).is_some_and(|it| it.horizon.is_some()) {
            self.edit(oid, |entry| entry.exempt(exemption));
        }
    }

    pub fn exemptions(&self) -> impl Iterator<Item = &Exemption> {
        self.registry.tables.values().flat_map(|it| &it.exemptions)
    }

    /// Sets the missing upper bounds.
    pub fn close_exemptions(&mut self, now: Horizon) {
        for exemption in self.registry_mut().tables.values_mut().flat_map(|it| &mut it.exemptions) {
            exemption.before.get_or_insert(now);
        }
    }

    /// What is published of every partition of the table.
    pub fn least_progress(&self, oid: u32) -> Progress {
        let inherited = self.pin_of(oid).into_iter().flat_map(|pin| &pin.inherited);
        inherited.fold(self.progress(oid), |least, it| least.min(&it.progress))
    }
}

/// At most `limit` ranges that cover `ranges`. The widest gaps remain.
fn coalesce(mut ranges: Vec<CreatedRange>, limit: usize) -> Vec<CreatedRange> {
    let gap =
        |earlier: &CreatedRange, later: &CreatedRange| later.0.as_micros() - earlier.1.as_micros();
    let close_gaps = |ranges: &mut Vec<CreatedRange>, up_to: i64| {
        ranges.dedup_by(|later, earlier| {
            let is_close = gap(earlier, later) <= up_to;
            if is_close {
                earlier.1 = earlier.1.max(later.1);
            }
            is_close
        });
    };
    ranges.sort_unstable();
    close_gaps(&mut ranges, 0);
    let mut gaps: Vec<_> =
        ranges.iter().zip(ranges.iter().skip(1)).map(|(a, b)| gap(a, b)).collect();
    gaps.sort_unstable();
    close_gaps(&mut ranges, gaps.into_iter().nth_back(limit - 1).unwrap_or(0));
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coalescing_covers_every_range_and_keeps_the_widest_gaps() {
        let ranges = |pairs: &[(i64, i64)]| -> Vec<_> {
            pairs
                .iter()
                .map(|(a, b)| (Timestamp::from_micros(*a), Timestamp::from_micros(*b)))
                .collect()
        };
        let given = ranges(&[(90, 90), (1, 9), (2, 3), (11, 11), (30, 31)]);
        assert_eq!(coalesce(given.clone(), 4), ranges(&[(1, 9), (11, 11), (30, 31), (90, 90)]));
        assert_eq!(coalesce(given.clone(), 2), ranges(&[(1, 31), (90, 90)]));
        assert_eq!(coalesce(given, 1), ranges(&[(1, 90)]));
    }
}
