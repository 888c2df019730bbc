//! Tests the forecast of how many seconds remain until a slot exceeds its WAL limit.
//!
//! Each test drives a simulated server, which writes WAL and advances its slot one sample at a
//! time. The forecast needs six samples, averages over the last 90 s, and is `None` while the slot
//! keeps up or the limit is over 30 days away. The assertion messages call a sample a *look*.

use proptest::prelude::*;

use super::*;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const MIB: u64 = 1 << 20;

/// A simulated server with one slot, which may retain `limit` bytes of WAL.
struct Server {
    /// The forecaster under test.
    growth: WalGrowth,
    now: Duration,
    wal_end: u64,
    restart_lsn: u64,
    /// The slot's `confirmed_flush_lsn`. The forecaster assumes that a client reads the slot if
    /// this moves or is `None`.
    confirmed: Option<u64>,
    limit: u64,
}

impl Server {
    fn new(limit: u64) -> Self {
        // The WAL starts far above zero, so that a test can move it backwards.
        let start = 10 * limit;
        Self {
            growth: WalGrowth::new(SAMPLE_INTERVAL),
            now: Duration::from_secs(1000),
            wal_end: start,
            restart_lsn: start,
            confirmed: None,
            limit,
        }
    }

    fn bytes_until_limit(&self) -> i64 {
        self.limit as i64 - (self.wal_end - self.restart_lsn) as i64
    }

    /// Writes `bytes` of WAL during one interval, takes a sample, and returns the forecast in
    /// seconds.
    fn write_and_forecast(&mut self, bytes: u64) -> Option<f64> {
        self.now += self.growth.interval;
        self.wal_end += bytes;
        let restart_lsn = Some(Lsn::new(self.restart_lsn));
        let confirmed = self.confirmed.map(Lsn::new);
        self.growth.add_sample(self.now, Lsn::new(self.wal_end), restart_lsn, confirmed);
        self.growth.seconds_until_full(self.bytes_until_limit())
    }

    /// Advances the slot to the end of the WAL.
    fn catch_up(&mut self) {
        self.restart_lsn = self.wal_end;
    }
}

#[test]
fn steady_growth_is_forecast_to_the_second() {
    let mut server = Server::new(1000 * MIB);
    let forecast: Vec<_> = (0..10).map(|_| server.write_and_forecast(5 * MIB)).collect();
    assert_eq!(forecast[..5], [None; 5], "too early");
    // The WAL grows by 1 MiB/s, and 970 MiB remain after the sixth sample. Four samples later, 950
    // MiB remain.
    assert_eq!(forecast[5], Some(970.0));
    assert_eq!(forecast[9], Some(950.0));
}

#[test]
fn the_forecast_stays_zero_once_the_limit_is_reached() {
    let mut server = Server::new(50 * MIB);
    let forecast: Vec<_> = (0..20).map(|_| server.write_and_forecast(5 * MIB)).collect();
    // The tenth sample reaches the limit of 50 MiB, and ten more follow.
    assert_eq!(forecast[9..], [Some(0.0); 11]);
}

#[test]
fn the_forecast_rises_and_then_disappears_when_writes_stop() {
    let mut server = Server::new(1000 * MIB);
    for _ in 0..20 {
        server.write_and_forecast(5 * MIB);
    }
    let forecast: Vec<_> = (0..30).map(|_| server.write_and_forecast(0)).collect();
    let first_without_forecast =
        forecast.iter().position(Option::is_none).expect("an end to the forecast");
    // 18 samples span the 90 s over which the rate is averaged.
    assert!(first_without_forecast <= 18, "after {first_without_forecast} looks");
    assert!(forecast[..first_without_forecast].is_sorted(), "{forecast:?}");
    assert!(forecast[first_without_forecast..].iter().all(Option::is_none), "{forecast:?}");
}

/// A healthy slot's `restart_lsn` advances only about every 15 s, so many samples at 1 s intervals
/// show no movement.
#[test]
fn an_active_slot_has_no_forecast_before_restart_lsn_first_advances() {
    let mut server = Server::new(1000 * MIB);
    server.growth = WalGrowth::new(Duration::from_secs(1));
    server.confirmed = Some(server.wal_end);
    for sample in 1..200 {
        if sample % 15 == 0 {
            server.catch_up();
        }
        server.confirmed = Some(server.wal_end);
        assert_eq!(server.write_and_forecast(MIB), None, "look {sample}");
    }

    // In contrast, a slot that confirms nothing gets a forecast at the sixth sample.
    let mut stuck = Server::new(1000 * MIB);
    stuck.growth = WalGrowth::new(Duration::from_secs(1));
    stuck.confirmed = Some(stuck.wal_end);
    let forecast: Vec<_> = (0..6).map(|_| stuck.write_and_forecast(MIB)).collect();
    // 6 of the 1000 MiB are used, and the WAL grows by 1 MiB/s.
    assert_eq!(forecast[5], Some(994.0));
}

/// Checkpoints and autovacuum write a little in a quiet database.
#[test]
fn very_slow_growth_has_no_forecast() {
    let mut server = Server::new(1000 * MIB);
    // At 100 bytes per sample, the limit is more than a year away.
    assert!((0..100).all(|_| server.write_and_forecast(100).is_none()));
}

/// `restart_lsn` advances every 15 s (three samples), but skips every fourth of these steps.
#[test]
fn a_slot_that_keeps_up_in_steps_has_no_forecast() {
    let mut server = Server::new(1000 * MIB);
    for sample in 0..200 {
        if sample % 3 == 0 && sample % 4 != 0 {
            server.catch_up();
        }
        assert_eq!(server.write_and_forecast(5 * MIB), None, "look {sample}");
    }
}

#[test]
fn a_slot_that_stalls_gets_a_forecast_within_a_minute() {
    let mut server = Server::new(1000 * MIB);
    for sample in 0..40 {
        if sample % 3 == 0 {
            server.catch_up();
        }
        server.write_and_forecast(5 * MIB);
    }
    // The slot stalls for a minute. Every forecast must be within 20% of the true time.
    let forecast: Vec<_> = (0..12).map(|_| server.write_and_forecast(5 * MIB)).collect();
    let first = forecast.iter().position(Option::is_some).expect("a forecast");
    for (sample, seconds) in forecast.iter().enumerate().skip(first) {
        // At 1 MiB/s, each remaining MiB lasts one second.
        let seconds_left_at_end = server.bytes_until_limit() as f64 / MIB as f64;
        let later_samples = forecast.len() - 1 - sample;
        let expected = seconds_left_at_end + SAMPLE_INTERVAL.as_secs_f64() * later_samples as f64;
        assert!((seconds.unwrap() / expected - 1.0).abs() < 0.2, "{seconds:?}, not {expected}");
    }
}

/// The slot advances at half the rate at which WAL is written.
#[test]
fn a_slow_slot_is_forecast_by_the_growth_of_its_retained_wal() {
    let mut server = Server::new(10_000 * MIB);
    let mut forecast = None;
    for sample in 0..60 {
        forecast = server.write_and_forecast(5 * MIB);
        if sample % 3 == 2 {
            // The slot advances by half of the 15 MiB that were written in these three intervals.
            server.restart_lsn += 15 * MIB / 2;
        }
    }
    // The last forecast preceded the last advance of 7.5 MiB. The retained WAL grows by 0.5 MiB/s.
    let expected = (server.bytes_until_limit() as f64 - 7.5 * MIB as f64) / (MIB as f64 / 2.0);
    assert!((forecast.unwrap() / expected - 1.0).abs() < 0.2, "{forecast:?}, not {expected}");
}

#[test]
fn catching_up_ends_the_forecast_at_once() {
    let mut server = Server::new(1000 * MIB);
    let before = (0..30).map(|_| server.write_and_forecast(5 * MIB)).last().unwrap();
    assert!(before.is_some());
    server.catch_up();
    assert_eq!(server.write_and_forecast(5 * MIB), None);
}

#[test]
fn a_wal_position_that_moves_backwards_resets_the_forecast() {
    let mut server = Server::new(1000 * MIB);
    for _ in 0..30 {
        server.write_and_forecast(5 * MIB);
    }
    // After a failover, the new primary can be behind the old one.
    server.wal_end -= 100 * MIB;
    assert_eq!(server.write_and_forecast(0), None);
    assert_eq!(server.growth.bytes_per_second(), None);
    let forecast: Vec<_> = (0..5).map(|_| server.write_and_forecast(5 * MIB)).collect();
    // The new history began with the sample right after the failover, so the last of these five is
    // its sixth.
    assert!(forecast[..4].iter().all(Option::is_none) && forecast[4].is_some(), "{forecast:?}");
}

#[test]
fn a_slot_without_a_restart_lsn_has_no_forecast() {
    let mut growth = WalGrowth::new(SAMPLE_INTERVAL);
    let restart_lsn = None;
    let confirmed = None;
    for sample in 1..50_u32 {
        growth.add_sample(
            SAMPLE_INTERVAL * sample,
            Lsn::new(u64::from(sample) * MIB),
            restart_lsn,
            confirmed,
        );
        let bytes_until_limit = 1000;
        assert_eq!(growth.seconds_until_full(bytes_until_limit), None);
    }
}

#[test]
fn samples_are_bounded_however_short_the_interval() {
    let mut growth = WalGrowth::new(Duration::from_millis(100));
    let restart_lsn = None;
    let confirmed = None;
    for sample in 1..5000_u32 {
        growth.add_sample(
            Duration::from_millis(100) * sample,
            Lsn::new(sample.into()),
            restart_lsn,
            confirmed,
        );
    }
    // 90 s hold 900 intervals, and one more sample is allowed at each edge.
    assert!(growth.samples.len() <= 902, "{}", growth.samples.len());
}

proptest! {
    /// `rate` is in bytes per interval. An interval deviates from it by up to 50%, and the next one
    /// compensates.
    #[test]
    fn steady_growth_with_noise_is_forecast_within_a_fifth(
        rate in MIB..500 * MIB,
        noise in prop::collection::vec(-0.5_f64..0.5, 20..60),
    ) {
        // The limit lasts for 200 intervals, and the test runs for fewer than 120.
        let mut server = Server::new(rate * 200);
        let rate_factors = noise.iter().flat_map(|noise| [1.0 + noise, 1.0 - noise]);
        for (sample, factor) in rate_factors.enumerate() {
            let forecast = server.write_and_forecast((rate as f64 * factor) as u64);
            prop_assert_eq!(forecast.is_some(), sample >= 5, "look {}", sample);
            let Some(forecast) = forecast else { continue };
            let expected = server.bytes_until_limit() as f64 / (rate as f64 / SAMPLE_INTERVAL.as_secs_f64());
            prop_assert!((forecast / expected - 1.0).abs() < 0.2, "look {sample}: {forecast}, not {expected}");
        }
    }

    /// Each step writes WAL. Before that, the slot may catch up, or the WAL may move backwards as
    /// after a failover.
    #[test]
    fn every_forecast_is_between_zero_and_the_maximum(
        steps in prop::collection::vec((0..100 * MIB, 0_u8..4), 1..200),
    ) {
        const CATCH_UP: u8 = 0;
        const MOVE_BACKWARDS: u8 = 1;

        let mut server = Server::new(1000 * MIB);
        for (bytes, action) in steps {
            match action {
                CATCH_UP => server.catch_up(),
                MOVE_BACKWARDS => {
                    server.wal_end = server.wal_end.saturating_sub(bytes);
                    server.restart_lsn = server.restart_lsn.min(server.wal_end);
                }
                _ => {}
            }
            if let Some(forecast) = server.write_and_forecast(bytes) {
                prop_assert!((0.0..=MAX_FORECAST_SECONDS).contains(&forecast), "{}", forecast);
                prop_assert_eq!(forecast == 0.0, server.bytes_until_limit() <= 0);
            }
            if let Some(rate) = server.growth.bytes_per_second() {
                prop_assert!(rate.is_finite() && rate >= 0.0);
            }
        }
    }

    /// After the writes stop, the forecast only rises. Once it has disappeared, it does not return.
    #[test]
    fn the_forecast_does_not_flap_after_writes_stop(
        written in prop::collection::vec(MIB..20 * MIB, 6..60),
    ) {
        let mut server = Server::new(100_000 * MIB);
        for bytes in written {
            server.write_and_forecast(bytes);
        }
        let mut last = 0.0;
        for _ in 0..40 {
            let forecast = server.write_and_forecast(0).unwrap_or(f64::INFINITY);
            prop_assert!(forecast >= last, "{} after {}", forecast, last);
            last = forecast;
        }
        prop_assert!(last.is_infinite());
    }
}
