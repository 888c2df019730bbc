//! Records which rows of a table are exempt from the audit because their receipts were lost
//! (docs/audit.md).
//!
//! An exemption describes its rows by bounds rather than by IDs. To limit the size of the stored
//! state, exemptions and their ranges are merged, which can exempt more rows but never fewer. A
//! [`ReceiptHorizon`] serves as an upper bound here: it is a transaction ID and a time, and a row
//! precedes it if its `xmin` or its creation time does.

use pgoutbox_postgres_table::{Progress, Table};
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::{ReceiptHorizon, State, TableEntry};

/// Beyond this number, a table's two oldest exemptions are merged.
const MAX_EXEMPTIONS_PER_TABLE: usize = 16;
/// The most ranges in [`Exemption::created`]. Beyond this, the closest ones are merged.
const MAX_RANGES: usize = 100;
/// How far the application's clock may differ from the server's, in microseconds.
pub const MAX_CLOCK_SKEW_MICROS: i64 = 60_000_000;

/// The oldest and the newest creation time of some rows, both inclusive.
pub type CreatedRange = (Timestamp, Timestamp);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LossCause {
    /// The relay could not store receipts, and discarded them.
    WriteFailure,
    /// A standby was promoted. It may lack the latest receipts, although the slot has passed their
    /// events and will not send them again.
    Failover,
}

/// One period in which receipts were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReceiptLoss {
    pub cause: LossCause,
    pub since: Timestamp,
    pub until: Timestamp,
}

/// Exempts the rows that satisfy all of the bounds `after`, `before` and `created`. A bound that is
/// `None` excludes no row.
///
/// An *ordinary* exemption has the bound `after`. An exemption *for parked events* lacks it: their
/// rows count as processed once parked, but get a receipt only later, so the bound would exclude
/// them.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Exemption {
    pub loss: ReceiptLoss,
    /// The table's progress before the loss. Only rows that were unprocessed at that time are
    /// exempt.
    pub after: Option<Progress>,
    /// A point after every event whose receipt was lost. Only rows that precede it are exempt.
    /// [`State::close_exemptions`] sets it when the running relay next writes the state.
    pub before: Option<ReceiptHorizon>,
    /// The creation times of the rows whose receipts were lost, as sorted ranges, or `None` if
    /// some are unknown.
    pub created: Option<Vec<CreatedRange>>,
}

impl ReceiptLoss {
    pub fn at(cause: LossCause, time: Timestamp) -> Self {
        Self { cause, since: time, until: time }
    }
}

impl Exemption {
    /// Returns an SQL condition for the exempt rows. It is never NULL for a row with a creation
    /// time.
    pub fn exempt_rows_sql(&self, table: &Table) -> String {
        let after = self.after.as_ref().map(|progress| progress.unprocessed_sql(table));

        // An update gives a row a new `xmin`, so an updated row stays exempt only if its creation
        // time precedes the bound. That time may come from the application's clock, which
        // can be ahead of the server's, so the bound gets a margin. The margin is added
        // only if `created` limits the rows too, because it would otherwise exempt all rows of the
        // following minute.
        let before = self.before.map(|mut bound| {
            if self.created.is_some() {
                bound.time = bound.time.plus_micros(MAX_CLOCK_SKEW_MICROS);
            }
            format!("NOT {}", bound.later_rows_sql(table))
        });

        let created = self.created.as_ref().zip(table.creation_time()).map(|(ranges, column)| {
            let ranges: Vec<_> =
                ranges.iter().map(|(oldest, newest)| format!("[{oldest},{newest}]")).collect();
            format!("{}::timestamptz <@ '{{{}}}'::tstzmultirange", column.sql, ranges.join(","))
        });
        let bounds = [created, after, before].map(|it| it.unwrap_or("true".to_owned()));
        format!("({})", bounds.join(" AND "))
    }

    /// Whether this is an exemption for parked events, and covers one with this creation time.
    pub fn covers_parked(&self, time: Timestamp) -> bool {
        let includes = |(oldest, newest): &CreatedRange| (*oldest..=*newest).contains(&time);
        self.after.is_none()
            && self.created.as_ref().is_none_or(|ranges| ranges.iter().any(includes))
    }

    /// Whether all exempt rows precede `time`, so that a receipt horizon at that time makes this
    /// exemption redundant.
    pub fn precedes(&self, time: Timestamp) -> bool {
        let newest = self.created.iter().flatten().map(|(_, newest)| *newest).max();
        self.before.is_some_and(|bound| bound.time < time)
            && newest.is_none_or(|newest| newest < time)
    }

    /// Widens this exemption to cover the rows of `other` as well. A bound that either lacks is
    /// dropped.
    fn merge(&mut self, other: Self) {
        self.loss.until = self.loss.until.max(other.loss.until);
        self.after = self.after.take().zip(other.after).map(|(ours, theirs)| ours.min(&theirs));
        self.before = self.before.zip(other.before).map(|(ours, theirs)| ours.max(theirs));
        // `after` already limits an ordinary exemption to the rows of the loss, so one range is
        // enough. An exemption for parked events has no `after`, and a single range would
        // also exempt every row that was created between two of those events.
        let limit = if self.after.is_some() { 1 } else { MAX_RANGES };
        self.created = self
            .created
            .take()
            .zip(other.created)
            .map(|(ours, theirs)| coalesce([ours, theirs].concat(), limit));
    }
}

impl TableEntry {
    /// Adds an exemption, or merges it into one of the same kind for the same loss.
    pub(super) fn add_exemption(&mut self, new: Exemption) {
        let identity = |exemption: &Exemption| {
            (exemption.loss.cause, exemption.loss.since, exemption.after.is_some())
        };
        match self.exemptions.iter_mut().find(|exemption| identity(exemption) == identity(&new)) {
            Some(known) => known.merge(new),
            None => self.exemptions.push(new),
        }
        if self.exemptions.len() > MAX_EXEMPTIONS_PER_TABLE {
            let second = self.exemptions.remove(1);
            if let Some(first) = self.exemptions.first_mut() {
                first.merge(second);
            }
        }
    }
}

impl State {
    /// Exempts the rows that are unprocessed now, for a loss of which no details are known.
    pub fn exempt_unprocessed(&mut self, loss: ReceiptLoss) {
        for oid in self.table_oids() {
            let after = Some(self.least_progress(oid));
            self.add_exemption(oid, Exemption { loss, after, before: None, created: None });
        }
    }

    /// Exempts the rows of parked events in the table `oid`, given their creation times. `now`
    /// becomes the upper bound.
    pub fn exempt_parked(
        &mut self,
        oid: u32,
        loss: ReceiptLoss,
        now: ReceiptHorizon,
        times: &[Timestamp],
    ) {
        let created = Some(coalesce(times.iter().map(|time| (*time, *time)).collect(), MAX_RANGES));
        self.add_exemption(oid, Exemption { loss, after: None, before: Some(now), created });
    }

    /// Adds an exemption to a table, if the table has a receipt horizon. Without one, none of its
    /// rows needs a receipt anyway.
    pub fn add_exemption(&mut self, oid: u32, exemption: Exemption) {
        if self.entry(oid).is_some_and(|it| it.horizon.is_some()) {
            self.edit_entry(oid, |entry| entry.add_exemption(exemption));
        }
    }

    pub fn exemptions(&self) -> impl Iterator<Item = &Exemption> {
        self.registry.tables.values().flat_map(|it| &it.exemptions)
    }

    /// Sets `now` as the upper bound of every exemption that has none yet.
    pub fn close_exemptions(&mut self, now: ReceiptHorizon) {
        for exemption in self.registry_mut().tables.values_mut().flat_map(|it| &mut it.exemptions) {
            exemption.before.get_or_insert(now);
        }
    }

    /// Returns the progress that holds for all partitions of the table. A partition that used to be
    /// an outbox table of its own may be behind the others. Until the next backfill, its
    /// progress is listed in the `inherited` field of the table's pin.
    pub fn least_progress(&self, oid: u32) -> Progress {
        let inherited = self.pin_of(oid).into_iter().flat_map(|pin| &pin.inherited);
        inherited.fold(self.progress(oid), |least, partition| least.min(&partition.progress))
    }
}

/// Returns at most `limit` sorted ranges that cover `ranges`, by merging those that are closest to
/// each other.
fn coalesce(mut ranges: Vec<CreatedRange>, limit: usize) -> Vec<CreatedRange> {
    let distance_micros = |(_, earlier_end): &CreatedRange, (later_start, _): &CreatedRange| {
        later_start.as_micros() - earlier_end.as_micros()
    };
    let merge_neighbors = |ranges: &mut Vec<CreatedRange>, max_distance: i64| {
        // `dedup_by` removes `later` if the closure returns true, so `earlier` is first extended to
        // its end.
        ranges.dedup_by(|later, earlier| {
            let is_close = distance_micros(earlier, later) <= max_distance;
            if is_close {
                let (_, earlier_end) = earlier;
                let (_, later_end) = *later;
                *earlier_end = later_end.max(*earlier_end);
            }
            is_close
        });
    };

    // First merge the ranges that overlap.
    ranges.sort_unstable();
    merge_neighbors(&mut ranges, /* max_distance */ 0);

    // `limit` ranges have `limit - 1` gaps between them. So keep that many of the widest gaps, and
    // close the next widest one along with all that are no wider.
    let neighbors = ranges.iter().zip(ranges.iter().skip(1));
    let mut distances: Vec<_> =
        neighbors.map(|(earlier, later)| distance_micros(earlier, later)).collect();
    distances.sort_unstable();
    let widest_to_merge = distances.into_iter().nth_back(limit - 1).unwrap_or(0);
    merge_neighbors(&mut ranges, widest_to_merge);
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
