//! Limits the resent events in flight, so that live events wait only briefly behind them.
//!
//! A resend job first sends the rows that it has selected for a key. These are *paced*: they obey
//! the rate limit and the *depth*, a limit on one key's events in flight that adapts to the
//! destination's latency.
//!
//! The job then repeats the key's live events. These repeats are not paced, because the core may be
//! holding back the key's further live events until the repeats are sent.

use std::time::Duration;

use pgoutbox_postgres_table::PageSizer;
use tokio::time::Instant;

use super::interface::ResendLimits;

/// The size limit of a page. At most two pages are in flight.
pub const MAX_PAGE_BYTES: usize = 1 << 20;
const MAX_PAGE_EVENTS: usize = 500;
/// An acknowledgement that takes longer than this reduces the depth, and any other increases it.
const TARGET_LATENCY: Duration = Duration::from_millis(200);
/// The lowest depth. It allows one event of a key to be in flight, while the next waits in the
/// core's queue.
const MIN_DEPTH: usize = 2;
const INITIAL_DEPTH: usize = 16;
/// The number of parallel requests that is assumed if the sink reports none.
const DEFAULT_CONCURRENCY: usize = 32;
/// Under a rate limit, each second's events are spread over this many pages.
const PAGES_PER_SECOND: usize = 4;
/// While over half of the allowed events are in flight, pages are read at this interval instead of
/// after each acknowledgement.
const REFILL_INTERVAL: Duration = Duration::from_millis(20);

/// The limits of one resend job, and its events in flight.
#[derive(Debug)]
pub(super) struct Pacing {
    /// The limit in events per second.
    rate: Option<usize>,
    /// The most events in flight, whether paced or not.
    max_events: usize,
    /// The most paced events of one key in flight.
    depth: usize,
    /// How many requests the destination takes in parallel.
    concurrency: usize,
    sizer: PageSizer,
    events_in_flight: usize,
    bytes_in_flight: usize,
    /// When the rate limit allows the next page.
    rate_due: Instant,
    last_read_at: Instant,
}

/// How many events the next page may have.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageBudget {
    total: usize,
    /// How many of the total may be paced rows.
    paced: usize,
    /// The most paced events of one key in flight.
    depth: usize,
}

impl PageBudget {
    /// Returns whether the page has room for another paced row.
    pub(super) fn allows_paced_rows(&self) -> bool {
        self.paced > 0 && self.total > 0
    }

    /// Returns how many more paced rows a key may send while `pending` of its rows are unfinished.
    pub(super) fn paced_rows_for_key(&self, pending: usize) -> usize {
        self.depth.saturating_sub(pending).min(self.paced)
    }

    /// Deducts up to `wanted` rows, and returns how many were available.
    pub(super) fn take(&mut self, wanted: usize) -> usize {
        let count = wanted.min(self.total);
        self.total -= count;
        self.paced = self.paced.saturating_sub(count);
        count
    }
}

impl Pacing {
    /// Combines the job's own `rate` limit, in events per second, with the relay's limits.
    pub(super) fn new(rate: Option<usize>, limits: ResendLimits, now: Instant) -> Self {
        // Half of the relay's rate and window is left to live events.
        let half_relay_rate = limits.max_rate.map(|max_rate| max_rate / 2);
        let lowest_rate = rate.into_iter().chain(half_relay_rate).min();
        Self {
            rate: lowest_rate.map(|rate| rate.max(1)),
            max_events: (limits.window_events / 2).clamp(1, 2 * MAX_PAGE_EVENTS),
            depth: INITIAL_DEPTH,
            concurrency: DEFAULT_CONCURRENCY,
            sizer: PageSizer::default(),
            events_in_flight: 0,
            bytes_in_flight: 0,
            rate_due: now,
            last_read_at: now,
        }
    }

    /// Returns the limit in events per second, or `usize::MAX` if there is none.
    pub(super) fn rate(&self) -> usize {
        self.rate.unwrap_or(usize::MAX)
    }

    pub(super) fn remove_rate_limit(&mut self) {
        self.rate = None;
        self.rate_due = self.last_read_at;
    }

    /// Returns the earliest time at which more paced rows may be read.
    pub(super) fn next_read_at(&self) -> Instant {
        let is_nearly_full = self.events_in_flight > self.max_paced_events() / 2;
        let delay = if is_nearly_full { REFILL_INTERVAL } else { Duration::ZERO };
        self.rate_due.max(self.last_read_at + delay)
    }

    /// Returns the limits for the next page. They allow no events while more than one page's worth
    /// of bytes is in flight.
    pub(super) fn budget(&self, now: Instant) -> PageBudget {
        let page_rows = self.sizer.next_rows(MAX_PAGE_EVENTS, MAX_PAGE_BYTES);
        let room = self.max_events.saturating_sub(self.events_in_flight).min(page_rows);
        let rate_per_page = (self.rate() / PAGES_PER_SECOND).max(1);
        let paced =
            self.max_paced_events().saturating_sub(self.events_in_flight).min(rate_per_page);
        PageBudget {
            total: if self.bytes_in_flight > MAX_PAGE_BYTES { 0 } else { room },
            paced: if now < self.next_read_at() { 0 } else { paced },
            depth: self.depth,
        }
    }

    /// Returns the limit on paced events in flight across all keys: the depth of one key, plus
    /// `MIN_DEPTH` events for each request that the destination takes in parallel. Those
    /// requests thus stay busy even when a high latency has reduced the depth.
    fn max_paced_events(&self) -> usize {
        (self.depth + MIN_DEPTH * self.concurrency).min(self.max_events)
    }

    /// Records that a page held `rows` rows with a total size of `bytes`, and that `paced` of them
    /// count against the rate limit.
    pub(super) fn on_read(&mut self, rows: usize, bytes: usize, paced: usize, now: Instant) {
        self.sizer.on_page(rows, bytes);
        self.last_read_at = now;
        if let Some(rate) = self.rate {
            let rate = u32::try_from(rate).unwrap_or(u32::MAX);
            let page_duration = Duration::from_secs(paced as u64) / rate;
            self.rate_due = self.rate_due.max(now) + page_duration;
        }
    }

    pub(super) fn on_sent(&mut self, bytes: usize) {
        self.events_in_flight += 1;
        self.bytes_in_flight += bytes;
    }

    /// Records that an event of this size is no longer in flight, whether or not it was delivered.
    pub(super) fn on_outcome(&mut self, bytes: usize) {
        self.events_in_flight -= 1;
        self.bytes_in_flight -= bytes;
    }

    /// Adapts the depth to an event's latency. `concurrency` is the sink's number of parallel
    /// requests, if it reports one.
    pub(super) fn on_acknowledged(&mut self, latency: Duration, concurrency: Option<usize>) {
        let depth = if latency > TARGET_LATENCY { self.depth - 1 } else { self.depth + 1 };
        self.depth = depth.min(self.max_events).max(MIN_DEPTH);
        self.concurrency = concurrency.unwrap_or(DEFAULT_CONCURRENCY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_follows_the_size_of_the_rows() {
        let now = Instant::now();
        let limits = ResendLimits { window_events: 10_000, max_rate: None };
        let mut pacing = Pacing::new(None, limits, now);
        assert_eq!(pacing.budget(now).total, MAX_PAGE_EVENTS);

        pacing.on_read(2, 2 * 200_000, 0, now);
        assert_eq!(pacing.budget(now).total, 4);
        pacing.on_read(4, 4 * 300, 0, now);
        assert_eq!(pacing.budget(now).total, MAX_PAGE_EVENTS);
    }
}
