//! Ranks, counts and describes the monitor's gaps for `pgoutbox status`, the web UI, the gauges and
//! the alerts.

use std::cmp::Reverse;

use pgoutbox_postgres::monitor::SlotReport;
use pgoutbox_postgres_store::TableGap;
use pgoutbox_primitives::advice::STATUS;
use pgoutbox_primitives::unit::counted;
use serde::Serialize;

use super::Tone;

/// The monitor stops counting a gap's rows at this number.
const MAX_COUNTED_ROWS: u64 = 100_000;

/// A list of gaps in order of urgency: first those that need an operator, then those of the slot,
/// then those whose rows still wait, then the largest.
#[derive(Debug)]
pub struct RankedGaps<'a>(Vec<&'a TableGap>);

impl<'a> RankedGaps<'a> {
    pub fn all(gaps: &'a [TableGap]) -> Self {
        let mut gaps = Vec::from_iter(gaps);
        gaps.sort_by_key(|gap| {
            let is_automatic = gap.fix.is_none();
            let concerns_one_table = gap.table.is_some();
            // A gap of unknown size ranks as the largest.
            let rows = gap.rows.unwrap_or(u64::MAX);
            (is_automatic, concerns_one_table, gap.is_loss, Reverse(rows))
        });
        Self(gaps)
    }

    /// Ranks only the gaps that the relay cannot repair automatically.
    pub fn needing_operator(gaps: &'a [TableGap]) -> Self {
        let mut ranked = Self::all(gaps);
        ranked.0.retain(|gap| gap.fix.is_some());
        ranked
    }

    /// Ranks the gaps, without those that a running backfill is closing. A backfill is taken to
    /// close every gap that needs no operator.
    pub fn outside_backfill(monitor: &'a SlotReport) -> Self {
        if monitor.backfill.is_some() {
            Self::needing_operator(&monitor.gaps)
        } else {
            Self::all(&monitor.gaps)
        }
    }

    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }

    /// Returns a lower bound of the unprocessed rows, or `None` if there are gaps and none could be
    /// counted.
    pub fn rows(&self) -> Option<u64> {
        if self.0.is_empty() {
            return Some(0);
        }
        self.0.iter().filter_map(|gap| gap.rows).reduce(u64::saturating_add)
    }

    pub fn iter(&self) -> impl Iterator<Item = &'a TableGap> {
        self.0.iter().copied()
    }

    /// Returns a sentence that counts the gaps after the first `limit`, if there are any.
    pub fn describe_omitted(&self, limit: usize) -> Option<String> {
        let rest = self.0.get(limit..).filter(|rest| !rest.is_empty())?;
        let manual = rest.iter().filter(|gap| gap.fix.is_some()).count();
        Some(format!(
            "and {} ({manual} needing an operator); `{STATUS} --json` lists all",
            counted(rest.len() as u64, "more gap")
        ))
    }

    /// Returns the most urgent gap, and a text with its size and the number of other gaps.
    pub fn most_urgent(&self) -> Option<(&'a TableGap, String)> {
        let (first, rest) = self.0.split_first()?;
        // A held table's gap is shown in that table's entry, where the others would seem to be its
        // own.
        let is_held = first.failure.as_ref().is_some_and(|it| it.origin.held_column().is_some());
        let mut text = describe_size(first);
        if !is_held && !rest.is_empty() {
            text.push_str(&format!(" (and {})", counted(rest.len() as u64, "more gap")));
        }
        Some((*first, text))
    }
}

/// The description of one gap in `/page.json`.
#[derive(Debug, Serialize)]
pub struct GapSummary {
    text: String,
    tone: Tone,
    fix: Option<String>,
}

impl GapSummary {
    pub fn of(gap: &TableGap) -> Self {
        let tone = if gap.fix.is_some() { Tone::Bad } else { Tone::Warning };
        Self { text: describe_gap(gap), tone, fix: gap.fix.clone() }
    }
}

/// Describes a gap with its size and its reason.
pub(super) fn describe_gap(gap: &TableGap) -> String {
    let repair = if gap.fix.is_some() { "" } else { " (the relay repairs this automatically)" };
    format!("{}: {}{repair}", describe_size(gap), gap.reason)
}

pub(super) fn describe_size(gap: &TableGap) -> String {
    let subject = gap.table.as_ref().map_or("the slot".to_owned(), |it| format!("table `{it}`"));
    if gap.is_table_loss() {
        return format!("{subject} may have lost events");
    }
    let size = match gap.rows {
        None => "unknown size".to_owned(),
        Some(rows @ MAX_COUNTED_ROWS..) => format!("at least {rows} unprocessed rows"),
        Some(rows) => counted(rows, "unprocessed row"),
    };
    format!("{subject} has a gap of {size}")
}

#[cfg(test)]
mod tests;
