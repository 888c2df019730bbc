//! Table gaps in words and figures, shared by `status`, the web UI, gauges and alerts.

use std::cmp::Reverse;

use serde::Serialize;

use super::Tone;
use crate::postgres::monitor::SlotReport;
use crate::postgres::store::gap::TableGap;
use crate::primitives::advice::STATUS;
use crate::primitives::unit::counted;

/// The monitor stops counting a gap's rows at this number.
const COUNT_LIMIT: u64 = 100_000;

/// Gaps by urgency: those that need an operator first, then the slot's own, then the largest.
#[derive(Debug)]
pub struct RankedGaps<'a>(Vec<&'a TableGap>);

impl<'a> RankedGaps<'a> {
    pub fn all(gaps: &'a [TableGap]) -> Self {
        let mut gaps = Vec::from_iter(gaps);
        gaps.sort_by_key(|gap| {
            (gap.fix.is_none(), gap.table.is_some(), Reverse(gap.rows.unwrap_or(u64::MAX)))
        });
        Self(gaps)
    }

    /// The gaps that the relay cannot repair automatically.
    pub fn manual(gaps: &'a [TableGap]) -> Self {
        let mut ranked = Self::all(gaps);
        ranked.0.retain(|gap| gap.fix.is_some());
        ranked
    }

    /// Omits the gaps that a running backfill closes.
    pub fn outside_backfill(monitor: &'a SlotReport) -> Self {
        if monitor.backfill.is_some() {
            Self::manual(&monitor.gaps)
        } else {
            Self::all(&monitor.gaps)
        }
    }

    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }

    /// A lower bound of the unpublished rows; `None` if there are gaps and none could be counted.
    pub fn rows(&self) -> Option<u64> {
        let sum = self.0.iter().filter_map(|gap| gap.rows).reduce(u64::saturating_add);
        sum.or(self.0.is_empty().then_some(0))
    }

    /// The `limit` most urgent gaps.
    pub fn top(&self, limit: usize) -> impl Iterator<Item = GapSummary> {
        self.0.iter().take(limit).map(|gap| GapSummary::of(gap))
    }

    /// What follows [`Self::headline`]: its gap's reason, then the rest of the `limit` most urgent gaps.
    pub fn causes(&self, limit: usize) -> impl Iterator<Item = String> {
        let reason = self.0.first().map(|gap| gap.reason.clone());
        reason.into_iter().chain(self.top(limit).skip(1).map(|gap| gap.text))
    }

    /// Counts the gaps that [`Self::top`] omits.
    pub fn omitted(&self, limit: usize) -> Option<String> {
        let rest = self.0.get(limit..).filter(|rest| !rest.is_empty())?;
        let manual = rest.iter().filter(|gap| gap.fix.is_some()).count();
        Some(format!(
            "and {} ({manual} needing an operator); `{STATUS} --json` lists all",
            counted(rest.len() as u64, "more gap")
        ))
    }

    /// The most urgent gap and the number of others; `None` without gaps.
    pub fn headline(&self) -> Option<GapSummary> {
        let (first, rest) = self.0.split_first()?;
        let text = match rest.len() as u64 {
            0 => extent(first),
            more => format!("{} (and {})", extent(first), counted(more, "more gap")),
        };
        Some(GapSummary { text, ..GapSummary::of(first) })
    }
}

/// One gap as an operator reads it.
#[derive(Debug, Serialize)]
pub struct GapSummary {
    pub text: String,
    pub tone: Tone,
    pub fix: Option<String>,
}

impl GapSummary {
    fn of(gap: &TableGap) -> Self {
        let (tone, repair) = match gap.fix {
            Some(_) => (Tone::Bad, ""),
            None => (Tone::Warning, " (the relay repairs this automatically)"),
        };
        Self {
            text: format!("{}: {}{repair}", extent(gap), gap.reason),
            tone,
            fix: gap.fix.clone(),
        }
    }
}

fn extent(gap: &TableGap) -> String {
    let subject = gap.table.as_ref().map_or("the slot".to_owned(), |it| format!("table `{it}`"));
    let size = match gap.rows {
        None => "unknown size".to_owned(),
        Some(rows @ COUNT_LIMIT..) => format!("at least {rows} unpublished rows"),
        Some(rows) => counted(rows, "unpublished row"),
    };
    format!("{subject} has a gap of {size}")
}

#[cfg(test)]
mod tests;
