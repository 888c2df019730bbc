//! Tests the monitor's forecast, `seconds_to_exhaustion`, of when a stalled slot will exceed
//! `max_slot_wal_keep_size`.

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::task::JoinHandle;
use tokio::time::interval;

use super::{MIB, StalledSlot, WRITE_INTERVAL};
use crate::support::Server;

on_postgres!(
    the_forecast_matches_the_measured_wal_growth,
    the_forecast_grows_while_nothing_is_written_and_disappears_when_the_slot_catches_up,
);

const SAMPLE_INTERVAL: &str = "500ms";

/// One sample of the slot monitor.
#[derive(Clone, Copy, Debug)]
struct Sample {
    /// When the relay took the sample, in seconds since the Unix epoch.
    time_seconds: f64,
    /// The predicted time until the limit is reached, or `None` if the monitor has no forecast.
    forecast_seconds: Option<f64>,
    /// How much more WAL can be written before the limit is reached.
    safe_wal_bytes: f64,
    /// The slot's lag, if the monitor knows it.
    lag_seconds: Option<f64>,
}

/// At 10 MiB/s, the writer reaches the limit in about 20 s. A busy machine may slow the writer
/// down, so each forecast is compared with an extrapolation of the growth that was actually
/// measured up to then.
async fn the_forecast_matches_the_measured_wal_growth(server: Server) {
    let fixture =
        StalledSlot::start(server, &[("max_slot_wal_keep_size", "192MB")], SAMPLE_INTERVAL).await;
    let first = fixture.next_sample().await;
    let writer = fixture.write_steadily().await;
    let mut samples = vec![first];
    while samples.last().unwrap().safe_wal_bytes > 0.0 {
        samples.push(fixture.next_sample().await);
    }
    writer.abort();

    assert_eq!(samples.last().unwrap().forecast_seconds, Some(0.0));
    // The relay averages the growth since its own first sample, which may precede the writer's
    // start. That idle time lowers the average, and so lengthens the forecast. The slot has
    // lagged since its creation, so its lag is an upper bound on the idle time.
    let max_idle_seconds = first.lag_seconds.unwrap();
    // The first 5 s are skipped, because they are too short to measure a rate.
    let comparisons: Vec<_> = samples
        .iter()
        .filter(|sample| {
            sample.time_seconds - first.time_seconds > 5.0 && sample.safe_wal_bytes > 0.0
        })
        .map(|sample| {
            let elapsed = sample.time_seconds - first.time_seconds;
            let bytes_per_second = (first.safe_wal_bytes - sample.safe_wal_bytes) / elapsed;
            // Idle time lengthens the forecast by the fraction `idle / elapsed`. Allow that plus
            // 10%, but at least 20%.
            let max_ratio = f64::max(1.2, 1.1 + max_idle_seconds / elapsed);
            let measured = sample.safe_wal_bytes / bytes_per_second;
            (sample.forecast_seconds.unwrap(), measured, max_ratio)
        })
        .collect();
    eprintln!("foretold and measured seconds, and their highest allowed ratio: {comparisons:.1?}");
    assert!(comparisons.len() >= 10, "too few samples to compare: {samples:?}");
    for (forecast, measured, max_ratio) in comparisons {
        // A forecast may also be up to 20% too short.
        let ratio = forecast / measured;
        assert!((0.8..max_ratio).contains(&ratio), "{forecast} s instead of {measured} s");
    }
}

/// A checkpoint must not disturb the forecast.
async fn the_forecast_grows_while_nothing_is_written_and_disappears_when_the_slot_catches_up(
    server: Server,
) {
    let fixture =
        StalledSlot::start(server, &[("max_slot_wal_keep_size", "1GB")], SAMPLE_INTERVAL).await;
    let writer = fixture.write_steadily().await;
    let mut forecast = None;
    while forecast.is_none() {
        forecast = fixture.next_sample().await.forecast_seconds;
    }
    writer.abort();
    // Skip one sample, because a commit may still have been in flight.
    fixture.next_sample().await;

    let mut last = fixture.next_sample().await.forecast_seconds.unwrap();
    // Without writes, the average growth falls, so each forecast must exceed the previous one. A
    // checkpoint runs halfway.
    for round in 0..6 {
        if round == 3 {
            fixture.database.sql().run("CHECKPOINT").await;
        }
        let forecast = fixture.next_sample().await.forecast_seconds.unwrap();
        assert!(forecast > last, "{forecast} after {last} though nothing is written");
        last = forecast;
    }

    let name = fixture.database.name();
    let advance = format!("SELECT pg_replication_slot_advance('{name}', pg_current_wal_lsn())");
    fixture.database.sql().run(&advance).await;
    // `restart_lsn` advances only at a running-transactions WAL record, which a checkpoint writes.
    fixture.database.sql().run("CHECKPOINT").await;
    fixture.database.sql().run(&advance).await;
    fixture
        .wait_for_report("no forecast", |report| report["seconds_to_exhaustion"].is_null())
        .await;
}

impl StalledSlot {
    /// Starts a task that commits 1 MiB of WAL ten times per second, until it is aborted.
    async fn write_steadily(&self) -> JoinHandle<()> {
        let sql = self.database.connect().await;
        tokio::spawn(async move {
            let mut ticks = interval(WRITE_INTERVAL);
            loop {
                ticks.tick().await;
                sql.run(&format!("SELECT pg_logical_emit_message(true, 'it', repeat('x', {MIB}))"))
                    .await;
            }
        })
    }

    /// Waits for the sample after the current one.
    async fn next_sample(&self) -> Sample {
        let sampled_at = |report: &Value| report["looked_at"].clone();
        let last = self.wait_for_report("a look", |_| true).await;
        let next = self
            .wait_for_report("the next look", |report| sampled_at(report) != sampled_at(&last))
            .await;
        Sample {
            time_seconds: unix_seconds(next["looked_at"].as_str().unwrap()),
            forecast_seconds: next["seconds_to_exhaustion"].as_f64(),
            safe_wal_bytes: next["slot"]["safe_wal_size"].as_f64().unwrap(),
            lag_seconds: next["lag_seconds"].as_f64(),
        }
    }
}

/// Converts a time such as `2026-12-17T10:08:08.331309Z` to the seconds since the Unix epoch.
fn unix_seconds(text: &str) -> f64 {
    let time = OffsetDateTime::parse(text, &Rfc3339).unwrap();
    (time - OffsetDateTime::UNIX_EPOCH).as_seconds_f64()
}
