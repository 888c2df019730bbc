//! Computes the progress, rate and remaining time of a backfill, for the monitor's report. The row
//! counts come from the stored state, so standby instances see them and they survive a restart.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use pgoutbox_primitives::unit::{counted, show_seconds};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The rate is averaged over this many of the monitor's samples. A sample is kept only if the
/// number of sent rows has grown.
const MAX_RATE_SAMPLES: usize = 30;

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct BackfillProgress {
    pub rows_done: u64,
    /// `None` until every table is counted.
    pub rows_total: Option<u64>,
    pub rows_per_second: Option<f64>,
    pub seconds_left: Option<f64>,
}

/// A table's number of sent rows, and its total. The total is `None` until the rows are counted.
pub(super) type TableProgress = (u64, Option<u64>);

/// Follows one backfill across its tables.
#[derive(Debug, Default)]
pub(super) struct BackfillMeter {
    /// The progress by table OID. Finished tables stay, so that the total does not shrink.
    tables: BTreeMap<u32, TableProgress>,
    /// When each number of sent rows was first seen.
    samples: VecDeque<(Instant, u64)>,
}

impl BackfillMeter {
    /// Records the progress of the tables whose backfill is `running`, which is keyed by OID.
    /// Returns the overall progress, or `None` without a backfill.
    pub(super) fn update(
        &mut self,
        running: BTreeMap<u32, TableProgress>,
        now: Instant,
    ) -> Option<BackfillProgress> {
        if running.is_empty() {
            *self = Self::default();
            return None;
        }

        // Every known table is first treated as finished. Those that are still running are then
        // overwritten.
        for (done, total) in self.tables.values_mut() {
            let final_count = total.unwrap_or(*done);
            *done = final_count;
            *total = Some(final_count);
        }
        self.tables.extend(running);

        let rows_done = self.tables.values().map(|(done, _)| done).sum();
        // A table can send more rows than were counted. The sum is `None` while any table is not
        // counted.
        let rows_total =
            self.tables.values().map(|(done, total)| total.map(|it| it.max(*done))).sum();
        let rows_per_second = self.rate(rows_done, now);
        let progress =
            BackfillProgress { rows_done, rows_total, rows_per_second, seconds_left: None };
        let seconds_left =
            progress.rows_left().zip(rows_per_second).map(|(rows, rate)| rows as f64 / rate);
        Some(BackfillProgress { seconds_left, ..progress })
    }

    /// Records that `done` rows have been sent, and returns the rows per second, or `None` if no
    /// progress was seen yet.
    fn rate(&mut self, done: u64, now: Instant) -> Option<f64> {
        // The number falls if a table's backfill starts again from zero. The earlier samples are
        // then useless.
        if self.samples.back().is_some_and(|(_, before)| *before > done) {
            self.samples.clear();
        }
        if self.samples.back().is_none_or(|(_, before)| *before < done) {
            self.samples.push_back((now, done));
        }
        self.samples.drain(..self.samples.len().saturating_sub(MAX_RATE_SAMPLES));

        let (since, before) = self.samples.front().filter(|(_, before)| *before < done)?;
        Some((done - before) as f64 / now.duration_since(*since).as_secs_f64())
    }
}

impl BackfillProgress {
    pub fn rows_left(&self) -> Option<u64> {
        Some(self.rows_total?.saturating_sub(self.rows_done))
    }
}

impl fmt::Display for BackfillProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let done = self.rows_done;
        match self.rows_total {
            None => write!(f, "{} done, total not known yet", counted(done, "row"))?,
            Some(total) if total <= done => {
                return write!(f, "{} done, catching up with newer rows", counted(done, "row"));
            }
            Some(total) => write!(f, "{done} of {} done", counted(total, "row"))?,
        }
        if let Some(rate) = self.rows_per_second {
            write!(f, ", {rate:.0} rows/s")?;
        }
        if let Some(seconds) = self.seconds_left {
            write!(f, ", about {} left", show_seconds(seconds.ceil()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn progress_spans_all_tables() {
        let mut meter = BackfillMeter::default();
        let start = Instant::now();
        let mut progress_at = |seconds, tables: &[(u32, TableProgress)]| {
            let now = start + Duration::from_secs(seconds);
            meter.update(tables.iter().copied().collect(), now).map(|it| it.to_string())
        };

        assert_eq!(progress_at(0, &[]), None);

        // Each entry is `(OID, (rows sent, total rows))`. Table 1 has 100 rows to send, and table 2
        // is not counted yet.
        assert_eq!(
            progress_at(0, &[(1, (0, Some(100))), (2, (0, None))]).unwrap(),
            "0 rows done, total not known yet"
        );
        // Table 1 has finished, and table 2 has sent 50 of 300 rows. That makes 150 rows in 15 s,
        // with 250 to go.
        assert_eq!(
            progress_at(15, &[(2, (50, Some(300)))]).unwrap(),
            "150 of 400 rows done, 10 rows/s, about 25s left"
        );
        assert_eq!(
            progress_at(40, &[(2, (300, Some(300)))]).unwrap(),
            "400 rows done, catching up with newer rows"
        );
        assert_eq!(progress_at(41, &[]), None);
    }
}
