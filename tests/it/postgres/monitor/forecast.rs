//! How long is left, against how long it was.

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

/// One look: the relay's time of it in seconds, what was foretold in seconds, the room that was left, and the
/// slot's lag in seconds.
#[derive(Clone, Copy, Debug)]
struct Look {
    at: f64,
    foretold: Option<f64>,
    room: f64,
    lag: Option<f64>,
}

/// Room for some twenty seconds of the writer, if the machine lets it keep its pace: what is foretold is
/// what would come if it went on as it has so far.
async fn the_end_comes_when_it_was_foretold(server: Server) {
    let scene = Stuck::start(server, &[("max_slot_wal_keep_size", "192MB")], INTERVAL).await;
    let first = scene.next_look().await;
    let writer = scene.write_steadily().await;
    let mut looks = vec![first];
    while looks.last().unwrap().room > 0.0 {
        looks.push(scene.next_look().await);
    }
    writer.abort();

    assert_eq!(looks.last().unwrap().foretold, Some(0.0));
    // The relay averages the growth from its own first sample, which may precede the writer's start. That idle time
    // lengthens the forecast, and is at most the slot's lag. The tolerance is 20%, or 10% plus the idle time's share.
    let head_start = first.lag.unwrap();
    let told: Vec<_> = looks
        .iter()
        .filter(|look| look.at - first.at > 5.0 && look.room > 0.0)
        .map(|look| {
            let elapsed = look.at - first.at;
            let a_second = (first.room - look.room) / elapsed;
            let max_ratio = f64::max(1.2, 1.1 + head_start / elapsed);
            (look.foretold.unwrap(), look.room / a_second, max_ratio)
        })
        .collect();
    eprintln!("foretold and measured seconds, and their highest allowed ratio: {told:.1?}");
    assert!(told.len() >= 10, "{looks:?}");
    for (foretold, measured, max_ratio) in told {
        let ratio = foretold / measured;
        assert!((0.8..max_ratio).contains(&ratio), "{foretold} s instead of {measured} s");
    }
}

/// It moves away while nothing is written, checkpoints do not disturb it, and it is gone with the WAL
/// that was kept.
async fn the_forecast_is_sane_when_growth_stops_and_the_slot_catches_up(server: Server) {
    let scene = Stuck::start(server, &[("max_slot_wal_keep_size", "1GB")], INTERVAL).await;
    let writer = scene.write_steadily().await;
    let mut told = None;
    while told.is_none() {
        told = scene.next_look().await.foretold;
    }
    writer.abort();
    // The commit that was under way.
    scene.next_look().await;

    let mut last = scene.next_look().await.foretold.unwrap();
    for look in 0..6 {
        if look == 3 {
            scene.database.sql().run("CHECKPOINT").await;
        }
        let told = scene.next_look().await.foretold.unwrap();
        assert!(told > last, "{told} after {last} though nothing is written");
        last = told;
    }

    let name = scene.database.name();
    let advance = format!("SELECT pg_replication_slot_advance('{name}', pg_current_wal_lsn())");
    scene.database.sql().run(&advance).await;
    // `restart_lsn` follows at the next record of the running transactions.
    scene.database.sql().run("CHECKPOINT").await;
    scene.database.sql().run(&advance).await;
    scene.report("no forecast", |report| report["seconds_to_exhaustion"].is_null()).await;
}

impl Stuck {
    /// Ten commits of a MiB a second.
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

    /// Waits for a look that is not the last one.
    async fn next_look(&self) -> Look {
        let shown = |report: &Value| report["looked_at"].clone();
        let last = self.report("a look", |_| true).await;
        let next = self.report("the next look", |report| shown(report) != shown(&last)).await;
        Look {
            at: seconds(next["looked_at"].as_str().unwrap()),
            foretold: next["seconds_to_exhaustion"].as_f64(),
            room: next["slot"]["safe_wal_size"].as_f64().unwrap(),
            lag: next["lag_seconds"].as_f64(),
        }
    }
}

/// Of a time such as `2026-12-17T10:08:08.331309Z`, the seconds since noon: no test runs for a day.
fn seconds(time: &str) -> f64 {
    let clock = time.split_once('T').unwrap().1.trim_end_matches('Z');
    let seconds = clock.split(':').fold(0.0, |sum, part| 60.0 * sum + part.parse::<f64>().unwrap());
    (seconds + 43_200.0) % 86_400.0
}
