//! Forecasts when the WAL that a slot or the archiver retains will have used up the remaining
//! space. The monitor supplies the samples and their times, so this module needs no I/O or clock.
//!
//! While `restart_lsn` is stalled, all new WAL is retained. Otherwise it advances in steps of about
//! 15 s, because PostgreSQL logs the running transactions that often, so the WAL of a healthy slot
//! rises and falls all the time. A forecast that followed this would flap. It therefore uses the
//! share of new WAL that stays retained over several steps.

use std::collections::VecDeque;
use std::time::Duration;

use pgoutbox_primitives::lsn::Lsn;

/// A period that lasts for a number of sampling intervals, but at least for `min_duration`.
#[derive(Clone, Copy, Debug)]
struct SamplingPeriod {
    min_duration: Duration,
    intervals: u32,
}

/// The period over which rates and trends are measured.
const TREND_WINDOW: SamplingPeriod =
    SamplingPeriod { min_duration: Duration::from_secs(90), intervals: 18 };
/// A slot that has not advanced for this long counts as stalled.
const STALL_PERIOD: SamplingPeriod =
    SamplingPeriod { min_duration: Duration::from_secs(45), intervals: 9 };
/// How many samples the first forecast needs.
const MIN_SAMPLES: u32 = 6;
/// If the slot may have a reader, the first forecast also waits this long for the first step of
/// `restart_lsn`.
const FIRST_STEP_WAIT: Duration = Duration::from_secs(25);
/// A slot that retains less than this share of new WAL counts as keeping up. Even a healthy slot
/// can appear to retain that much, depending on where the samples fall between the steps of
/// `restart_lsn`.
const MIN_RETAINED_SHARE: f64 = 0.25;
/// A forecast beyond this time is not reported, because the conditions will have changed by then.
pub(super) const MAX_FORECAST_SECONDS: f64 = 30.0 * 86_400.0;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Duration,
    /// The end of the WAL.
    position: Lsn,
    /// The start of the retained WAL, or `None` if none is retained.
    retained_from: Option<Lsn>,
    /// The slot's `confirmed_flush_lsn`, if it is known.
    confirmed: Option<Lsn>,
}

impl Sample {
    fn retained_bytes(&self) -> u64 {
        self.retained_from.map_or(0, |from| self.position.bytes_since(from))
    }
}

/// The recent samples of the WAL's growth, and of how much of it is retained.
#[derive(Debug)]
pub(super) struct WalGrowth {
    interval: Duration,
    samples: VecDeque<Sample>,
}

impl WalGrowth {
    /// Creates an empty history that receives a sample every `interval`.
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, samples: VecDeque::new() }
    }

    /// Records that the WAL has reached `position`. `retained_from` is the slot's `restart_lsn` or
    /// the archiver's position. `confirmed` is the slot's `confirmed_flush_lsn`. It reveals a
    /// reader early, because it moves sooner than `restart_lsn`.
    ///
    /// A position before the previous one comes from another server, so the history is then
    /// discarded. It is also discarded if `now` is not after the previous sample's time.
    pub(super) fn add_sample(
        &mut self,
        now: Duration,
        position: Lsn,
        retained_from: Option<Lsn>,
        confirmed: Option<Lsn>,
    ) {
        if self.samples.back().is_some_and(|last| last.position > position || last.at >= now) {
            self.samples.clear();
        }
        self.samples.push_back(Sample { at: now, position, retained_from, confirmed });
        // Drop the samples that have left `TREND_WINDOW`, except the newest of them, so that the
        // rest still span the whole period.
        let edge = now.saturating_sub(self.duration_of(TREND_WINDOW));
        while self.samples.get(1).is_some_and(|second| second.at <= edge) {
            self.samples.pop_front();
        }
    }

    /// Returns the average rate at which WAL is written, or `None` before the second sample.
    pub(super) fn bytes_per_second(&self) -> Option<f64> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let seconds = last.at.saturating_sub(first.at).as_secs_f64();
        (seconds > 0.0).then(|| last.position.bytes_since(first.position) as f64 / seconds)
    }

    /// Returns the seconds until `room` more bytes are retained, or 0 if there is no room left.
    /// Returns `None` if the WAL does not grow, the slot keeps up, or there are too few
    /// samples.
    pub(super) fn seconds_until_full(&self, room: i64) -> Option<f64> {
        if room <= 0 {
            return Some(0.0);
        }
        let share = self.retained_share()?;
        let seconds = room as f64 / (self.bytes_per_second()? * share);
        (share >= MIN_RETAINED_SHARE && seconds <= MAX_FORECAST_SECONDS).then_some(seconds)
    }

    /// Whether the samples suffice to tell if the retained WAL grows.
    pub(super) fn has_trend(&self) -> bool {
        self.retained_share().is_some()
    }

    /// Returns the share of new WAL that stays retained, from 0 to 1, or `None` if it is too early
    /// to tell.
    fn retained_share(&self) -> Option<f64> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        // Return `None` if no WAL is retained at all, as when the slot does not exist.
        last.retained_from?;
        let span = last.at.saturating_sub(first.at);
        // Only a confirmed position that is known and has not moved shows that no client reads the
        // slot.
        let may_have_reader = last.confirmed.is_none() || last.confirmed != first.confirmed;
        if span < self.interval * (MIN_SAMPLES - 1) || (may_have_reader && span < FIRST_STEP_WAIT) {
            return None;
        }

        let since = last.at.saturating_sub(self.duration_of(STALL_PERIOD));
        let mut recent = self.samples.iter().filter(|sample| sample.at >= since);
        let is_stalled = recent.all(|sample| sample.retained_from == last.retained_from);
        if is_stalled {
            return Some(1.0);
        }

        // The retained WAL rises and falls in steps, so the trend is taken from its lowest point in
        // each half of the window.
        let middle = first.at + span / 2;
        let first_half = self.samples.iter().filter(|sample| sample.at < middle);
        let second_half = self.samples.iter().filter(|sample| sample.at >= middle);
        let before = first_half.min_by_key(|sample| sample.retained_bytes())?;
        let after = second_half.min_by_key(|sample| sample.retained_bytes())?;
        let grown = after.position.bytes_since(before.position);
        // Until the samples cover two thirds of the window, they span too few steps to show a
        // trend, so the slot counts as keeping up.
        if span < self.duration_of(TREND_WINDOW) * 2 / 3 || grown == 0 {
            return Some(0.0);
        }
        let added = after.retained_bytes().saturating_sub(before.retained_bytes());
        Some((added as f64 / grown as f64).min(1.0))
    }

    fn duration_of(&self, period: SamplingPeriod) -> Duration {
        period.min_duration.max(self.interval * period.intervals)
    }
}

#[cfg(test)]
mod tests;
