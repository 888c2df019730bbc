//! Tests when the limit for a slow path falls and rises.

use super::*;

const TIMEOUT: Duration = Duration::from_secs(18);
const INTERVAL: Duration = Duration::from_secs(2);
const FULL: u32 = 1_000_000;
const LOWERED: u32 = FULL / SHRINK_DIVISOR;
const HANDSHAKE_BYTES: u64 = 100;
const BACKLOG_BYTES: u64 = 3_000_000;
const CONNECTION: Connection = Connection { producer: 0, broker: 1 };

struct Fixture {
    paths: SlowPaths,
    totals: Totals,
    is_throttled: bool,
    now: Instant,
}

impl Fixture {
    fn new() -> Self {
        let paths = SlowPaths::new(TIMEOUT, FULL);
        Self { paths, totals: Totals::default(), is_throttled: false, now: Instant::now() }
    }

    fn lowered() -> Self {
        let mut this = Self::new();
        this.time_out_after(BACKLOG_BYTES);
        this.time_out_after(BACKLOG_BYTES);
        assert_eq!(this.paths.limit(), Some(LOWERED));
        this
    }

    fn report(&mut self, sent_bytes: u64, timeouts: u64, after: Duration) {
        self.totals.sent_bytes += sent_bytes;
        self.totals.timeouts += timeouts;
        self.now += after;
        let batch_size = self.paths.limit().unwrap_or(FULL);
        self.paths.observe(CONNECTION, self.totals, batch_size, self.is_throttled, self.now);
    }

    fn time_out_after(&mut self, sent_bytes: u64) {
        self.report(sent_bytes, 0, INTERVAL);
        self.report(0, 1, TIMEOUT);
    }

    fn carry(&mut self, bytes_per_second: u64, seconds: u64) {
        for _ in 0..seconds / INTERVAL.as_secs() {
            self.report(bytes_per_second * INTERVAL.as_secs(), 0, INTERVAL);
        }
    }
}

#[test]
fn the_limit_falls_until_it_reaches_the_minimum() {
    let mut fixture = Fixture::lowered();
    for _ in 0..3 {
        fixture.time_out_after(5 * u64::from(LOWERED));
        fixture.time_out_after(5 * u64::from(LOWERED));
        assert_eq!(fixture.paths.limit(), Some(MIN_LIMIT));
    }
}

#[test]
fn an_outage_lowers_nothing() {
    let mut fixture = Fixture::new();
    fixture.time_out_after(BACKLOG_BYTES);
    fixture.time_out_after(HANDSHAKE_BYTES);
    // The last handshake times out, and the next connection sends before the next report.
    fixture.report(BACKLOG_BYTES, 1, TIMEOUT);
    assert_eq!(fixture.paths.limit(), None);
}

#[test]
fn neither_distant_timeouts_nor_a_quota_lower_the_limit() {
    let mut fixture = Fixture::new();
    fixture.time_out_after(BACKLOG_BYTES);
    fixture.carry(1000, 100);
    fixture.time_out_after(BACKLOG_BYTES);
    fixture.is_throttled = true;
    fixture.time_out_after(BACKLOG_BYTES);
    assert_eq!(fixture.paths.limit(), None);
}

#[test]
fn a_timeout_still_counts_after_the_producers_were_replaced() {
    let mut fixture = Fixture::new();
    fixture.time_out_after(BACKLOG_BYTES);
    fixture.paths.on_producers_created();
    fixture.totals = Totals::default();
    fixture.time_out_after(BACKLOG_BYTES);
    assert_eq!(fixture.paths.limit(), Some(LOWERED));
}

#[test]
fn the_limit_rises_only_to_what_the_path_carries() {
    let mut fixture = Fixture::lowered();
    fixture.carry(0, 3600);
    fixture.carry(40_000, 3600);
    assert_eq!(fixture.paths.limit(), Some(LOWERED));

    let rate = 400_000;
    fixture.carry(rate, 3600);
    let limit = fixture.paths.limit().unwrap();
    assert!(limit >= 4 * LOWERED, "{limit}");
    let pending_bytes = u64::from(limit * MAX_PENDING_REQUESTS);
    assert!(pending_bytes <= rate * TIMEOUT.as_secs() / 4, "{limit}");
}

#[test]
fn a_fast_path_ends_the_limit_within_seconds() {
    let mut fixture = Fixture::lowered();
    fixture.carry(10_000_000, 4);
    assert_eq!(fixture.paths.limit(), None);
}

#[test]
fn a_limit_is_not_raised_by_another_broker_and_ends_with_its_leadership() {
    let Fixture { mut paths, now, .. } = Fixture::lowered();
    let other = Connection { broker: 2, ..CONNECTION };
    let totals = Totals { sent_bytes: 1_000_000_000, timeouts: 0 };
    paths.observe(other, totals, LOWERED, /* is_throttled */ false, now);
    assert_eq!(paths.limit(), Some(LOWERED));

    paths.retain_leaders(|broker| broker == other.broker);
    assert_eq!(paths.limit(), None);
}
