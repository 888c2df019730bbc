//! Tests the monitor's forecast, `seconds_to_exhaustion`, of when a stalled slot will exceed `max_slot_wal_keep_size`.

use serde_json::Value;
use tokio::task::JoinHandle;
use tokio::time::interval;

use super::{MIB, PACE, Stuck};
use crate::support::Server;

on_postgres!(
    the_end_comes_when_it_was_foretold,
    the_forecast_is_sane_when_growth_stops_and_the_slot_catches_up,
);

const INTERVAL: &str = "500ms";

/// One sample of the slot monitor.
#[derive(Clone, Copy, Debug)]
struct Look {
    /// When the relay took the sample, in seconds since noon UTC.
    at: f64,
    /// The predicted time until the limit is reached, or `None` if the monitor has no forecast.
    foretold: Option<f64>,
    /// How much more WAL can be written before the limit is reached.
    room: f64,
    /// The slot's lag, if the monitor knows it.
    lag: Option<f64>,
}

/// The limit lasts about 20 s if the writer keeps its pace. A busy machine may slow it down, so each forecast is compared
/// with an extrapolation of the growth that was actually measured up to then.
async fn the_end_comes_when_it_was_foretold(server: Server) {
    let fixture = Stuck::start(server, &[("max_slot_wal_keep_size", "192MB")], INTERVAL).await;
    let first = fixture.next_look().await;
    let writer = fixture.write_steadily().await;
    let mut samples = vec![first];
    while samples.last().unwrap().room > 0.0 {
        samples.push(fixture.next_look().await);
    }
    writer.abort();

    assert_eq!(samples.last().unwrap().foretold, Some(0.0));
    // The relay averages the growth from its own first sample, which may precede the writer's start. That idle time
    // lengthens the forecast, and is at most the slot's lag. The tolerance is 20%, or 10% plus the idle time's share.
    let max_idle_seconds = first.lag.unwrap();
    // The first 5 s are skipped, because they are too short to measure a rate.
    let comparisons: Vec<_> = samples
        .iter()
        .filter(|sample| sample.at - first.at > 5.0 && sample.room > 0.0)
        .map(|sample| {
            let elapsed = sample.at - first.at;
            let bytes_per_second = (first.room - sample.room) / elapsed;
            let max_ratio = f64::max(1.2, 1.1 + max_idle_seconds / elapsed);
            let measured = sample.room / bytes_per_second;
            (sample.foretold.unwrap(), measured, max_ratio)
        })
        .collect();
    eprintln!("foretold and measured seconds, and their highest allowed ratio: {comparisons:.1?}");
    assert!(comparisons.len() >= 10, "{samples:?}");
    for (forecast, measured, max_ratio) in comparisons {
        let ratio = forecast / measured;
        assert!((0.8..max_ratio).contains(&ratio), "{forecast} s instead of {measured} s");
    }
}

/// A checkpoint must not disturb the forecast.
async fn the_forecast_is_sane_when_growth_stops_and_the_slot_catches_up(server: Server) {
    let fixture = Stuck::start(server, &[("max_slot_wal_keep_size", "1GB")], INTERVAL).await;
    let writer = fixture.write_steadily().await;
    let mut forecast = None;
    while forecast.is_none() {
        forecast = fixture.next_look().await.foretold;
    }
    writer.abort();
    // Skip one sample, because a commit may still have been in flight.
    fixture.next_look().await;

    let mut last = fixture.next_look().await.foretold.unwrap();
    for round in 0..6 {
        if round == 3 {
            fixture.database.sql().run("CHECKPOINT").await;
        }
        let forecast = fixture.next_look().await.foretold.unwrap();
        assert!(forecast > last, "{forecast} after {last} though nothing is written");
        last = forecast;
    }

    let name = fixture.database.name();
    let advance = format!("SELECT pg_replication_slot_advance('{name}', pg_current_wal_lsn())");
    fixture.database.sql().run(&advance).await;
    // `restart_lsn` advances only at a running-transactions WAL record, which a checkpoint writes.
    fixture.database.sql().run("CHECKPOINT").await;
    fixture.database.sql().run(&advance).await;
    fixture.report("no forecast", |report| report["seconds_to_exhaustion"].is_null()).await;
}

impl Stuck {
    /// Starts a task that commits 1 MiB of WAL ten times per second, until it is aborted.
    async fn write_steadily(&self) -> JoinHandle<()> {
        let sql = self.database.connect().await;
        tokio::spawn(async move {
            let mut ticks = interval(PACE);
            loop {
                ticks.tick().await;
                sql.run(&format!("SELECT pg_logical_emit_message(true, 'it', repeat('x', {MIB}))"))
                    .await;
            }
        })
    }

    /// Waits for the sample after the current one.
    async fn next_look(&self) -> Look {
        let sampled_at = |report: &Value| report["looked_at"].clone();
        let last = self.report("a look", |_| true).await;
        let next =
            self.report("the next look", |report| sampled_at(report) != sampled_at(&last)).await;
        Look {
            at: seconds(next["looked_at"].as_str().unwrap()),
            foretold: next["seconds_to_exhaustion"].as_f64(),
            room: next["slot"]["safe_wal_size"].as_f64().unwrap(),
            lag: next["lag_seconds"].as_f64(),
        }
    }
}

/// Converts a time such as `2026-12-17T10:08:08.331309Z` to the seconds since the previous noon, ignoring the date.
fn seconds(time: &str) -> f64 {
    const SECONDS_PER_DAY: f64 = 86_400.0;
    let clock = time.split_once('T').unwrap().1.trim_end_matches('Z');
    let since_midnight =
        clock.split(':').fold(0.0, |sum, part| 60.0 * sum + part.parse::<f64>().unwrap());
    (since_midnight + SECONDS_PER_DAY / 2.0) % SECONDS_PER_DAY
}
