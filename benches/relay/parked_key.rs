//! Measures how fast the relay parks many events of one key, and how fast it delivers them while new events of that key
//! arrive. This is the benchmark `parking/key`. The reference is the direct delivery of the same number of events.

use std::time::{Duration, Instant};

use crate::load::Bench;
use crate::parking::{drain, peak};
use crate::refusing::{ILL, Refuser, Scene};
use crate::report::Report;
use crate::support::Relay;

/// The aggregate ID of every event, as an SQL expression.
const KEY_SQL: &str = "0";
const SIZE: u64 = 100;

// The live events arrive while the parked ones are delivered.
const LIVE_EVENTS_PER_TRANSACTION: u64 = 5;
const LIVE_TRANSACTION_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    let name = "parking/key";
    if !report.wants(name) {
        return;
    }
    let fixture = Scene::new(bench, "parking_key", Refuser::topic(bench).await).await;
    // The backlog is 15% of `BENCH_ROWS`, rounded down to whole transactions.
    let count = bench.rows * 15 / 100 / SIZE * SIZE;
    let mut relay = Relay::streaming(&fixture.settings).await;

    // Deliver the events directly.
    let started_at = Instant::now();
    write(&fixture, count).await;
    fixture.settled().await;
    let direct_time = started_at.elapsed();
    let direct_peak_mib = peak(&relay);

    // Park as many events, by revoking the permission to write to their topic.
    fixture.refuse().await;
    let started_at = Instant::now();
    write(&fixture, count).await;
    fixture.settled().await;
    let parking_time = started_at.elapsed();
    let parked = fixture.parked().await;
    let parking_peak_mib = peak(&relay);

    // Deliver the parked events under live traffic.
    let sql = bench.database.connect().await;
    let insert = fixture.insert_rejectable_sql(KEY_SQL, LIVE_EVENTS_PER_TRANSACTION);
    let drain_time = drain(&fixture, &mut relay, async || {
        sql.run(&insert).await;
        tokio::time::sleep(LIVE_TRANSACTION_INTERVAL).await;
    })
    .await;
    let drain_peak_mib = peak(&relay);
    relay.terminate().await;

    let rate = |time: Duration| count as f64 / time.as_secs_f64();
    report.record_absolute(&format!("{name}/parked"), parked, "events");
    report.figure(
        &format!("{name}/parking"),
        rate(parking_time),
        "events/s",
        Some(rate(direct_time)),
    );
    report.figure(
        &format!("{name}/parking/memory"),
        parking_peak_mib,
        "MiB",
        Some(direct_peak_mib),
    );
    report.record_absolute(&format!("{name}/drained"), drain_time.as_secs_f64(), "s");
    report.figure(
        &format!("{name}/drained/rate"),
        rate(drain_time),
        "events/s",
        Some(rate(direct_time)),
    );
    report.figure(&format!("{name}/drained/memory"), drain_peak_mib, "MiB", Some(direct_peak_mib));
    fixture.judge(ILL, fixture.consumer(ILL)).await;
    fixture.end().await;
}

/// Commits `count` events of the one key, as fast as the server accepts them.
async fn write(fixture: &Scene<'_>, count: u64) {
    let insert = fixture.insert_rejectable_sql(KEY_SQL, SIZE);
    let transactions = count / SIZE;
    let insert_all =
        format!("DO $$ BEGIN FOR i IN 1..{transactions} LOOP {insert}; COMMIT; END LOOP; END $$");
    fixture.bench.database.sql().run(&insert_all).await;
}
