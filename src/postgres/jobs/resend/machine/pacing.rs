//! Limits the resent events in flight, so that live events wait only briefly behind them.

use std::time::Duration;

use tokio::time::Instant;

use super::interface::ResendLimits;

/// At most two pages are in flight.
pub const PAGE_BYTES: usize = 1 << 20;
const PAGE_EVENTS: usize = 500;
/// A slower acknowledgement reduces the depth, and a faster one increases it.
const TARGET_LATENCY: Duration = Duration::from_millis(200);
/// One event of a key is in flight, and the next one is ready.
const MIN_DEPTH: usize = 2;
const INITIAL_DEPTH: usize = 16;
/// For a sink that reports none.
const DEFAULT_CONCURRENCY: usize = 32;
/// Pages per second under a rate limit.
const PAGES_PER_SECOND: usize = 4;
/// A nearly full window is refilled at this interval, instead of by one query per event.
const REFILL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Pacing {
    rate: Option<usize>,
    max_events: usize,
    depth: usize,
    concurrency: usize,
    /// How many rows are expected to fit into a page.
    page: usize,
    events: usize,
    bytes: usize,
    rate_due: Instant,
    read_at: Instant,
}

/// How many events the next page may have.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageBudget {
    pub(super) total: usize,
    /// Of those, the rows that are paced. Noted live events are not, because their key's new events wait for them.
    pub(super) paced: usize,
    /// The most paced events of one key in flight.
    pub(super) depth: usize,
}

impl Pacing {
    pub(super) fn new(rate: Option<usize>, limits: ResendLimits, now: Instant) -> Self {
        Self {
            rate: rate
                .into_iter()
                .chain(limits.max_rate.map(|it| it / 2))
                .min()
                .map(|it| it.max(1)),
            max_events: (limits.window_events / 2).clamp(1, 2 * PAGE_EVENTS),
            depth: INITIAL_DEPTH,
            concurrency: DEFAULT_CONCURRENCY,
            page: PAGE_EVENTS,
            events: 0,
            bytes: 0,
            rate_due: now,
            read_at: now,
        }
    }

    pub(super) fn rate(&self) -> usize {
        self.rate.unwrap_or(usize::MAX)
    }

    pub(super) fn remove_rate(&mut self) {
        (self.rate, self.rate_due) = (None, self.read_at);
    }

    /// When paced rows may be read.
    pub(super) fn due(&self) -> Instant {
        let is_nearly_full = self.events > self.window() / 2;
        self.rate_due.max(self.read_at + REFILL_INTERVAL * u32::from(is_nearly_full))
    }

    pub(super) fn budget(&self, now: Instant) -> PageBudget {
        let room = self.max_events.saturating_sub(self.events).min(self.page);
        let paced =
            self.window().saturating_sub(self.events).min((self.rate() / PAGES_PER_SECOND).max(1));
        PageBudget {
            total: if self.bytes > PAGE_BYTES { 0 } else { room },
            paced: if now < self.due() { 0 } else { paced },
            depth: self.depth,
        }
    }

    /// However slow a destination is, each of its parallel requests can be used.
    fn window(&self) -> usize {
        (self.depth + MIN_DEPTH * self.concurrency).min(self.max_events)
    }

    pub(super) fn on_read(&mut self, read: usize, wanted: usize, paced: usize, now: Instant) {
        self.page = if read < wanted { read.max(1) } else { (self.page * 2).min(PAGE_EVENTS) };
        self.read_at = now;
        if let Some(rate) = self.rate {
            self.rate_due = self.rate_due.max(now)
                + Duration::from_secs(paced as u64) / u32::try_from(rate).unwrap_or(u32::MAX);
        }
    }

    pub(super) fn on_sent(&mut self, bytes: usize) {
        (self.events, self.bytes) = (self.events + 1, self.bytes + bytes);
    }

    pub(super) fn on_outcome(&mut self, bytes: usize) {
        (self.events, self.bytes) = (self.events - 1, self.bytes - bytes);
    }

    pub(super) fn on_acknowledged(&mut self, latency: Duration, concurrency: Option<usize>) {
        let depth = if latency > TARGET_LATENCY { self.depth - 1 } else { self.depth + 1 };
        self.depth = depth.min(self.max_events).max(MIN_DEPTH);
        self.concurrency = concurrency.unwrap_or(DEFAULT_CONCURRENCY);
    }
}
