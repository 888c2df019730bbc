//! How fast many parked events of one key are sent, while new ones of that key come: against as many that never were
//! parked.

use std::time::{Duration, Instant};

use crate::load::Bench;
use crate::parking::{drain, peak};
use crate::refusing::{ILL, Refuser, Scene};
use crate::report::Report;
use crate::support::Relay;

/// Events a transaction.
const SIZE: u64 = 100;
/// So many are written at once while the others are sent, and then there is a pause.
const LIVE: (u64, Duration) = (5, Duration::from_millis(10));

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    let name = "parking/key";
    if !report.wants(name) {
        return;
    }
    let scene = Scene::new(bench, "parking_key", Refuser::topic(bench).await).await;
    let count = bench.rows * 15 / 100 / SIZE * SIZE;
    let mut relay = Relay::streaming(&scene.settings).await;
    let begun = Instant::now();
    write(&scene, count).await;
    scene.settled().await;
    let straight = begun.elapsed();
    let before = peak(&relay);

    scene.refuse().await;
    let begun = Instant::now();
    write(&scene, count).await;
    scene.settled().await;
    let parking = begun.elapsed();
    let parked = scene.parked().await;
    let while_parking = peak(&relay);

    let sql = bench.database.connect().await;
    let insert = scene.insert(1, "0", LIVE.0);
    let took = drain(&scene, &mut relay, async || {
        sql.run(&insert).await;
        tokio::time::sleep(LIVE.1).await;
    })
    .await;
    let memory = peak(&relay);
    relay.terminate().await;
    let rate = |took: Duration| count as f64 / took.as_secs_f64();
    report.figure(&format!("{name}/parked"), parked, "events", None);
    report.figure(&format!("{name}/parking"), rate(parking), "events/s", Some(rate(straight)));
    report.figure(&format!("{name}/parking/memory"), while_parking, "MiB", Some(before));
    report.figure(&format!("{name}/drained"), took.as_secs_f64(), "s", None);
    report.figure(&format!("{name}/drained/rate"), rate(took), "events/s", Some(rate(straight)));
    report.figure(&format!("{name}/drained/memory"), memory, "MiB", Some(before));
    scene.judge(ILL, scene.consumer(ILL)).await;
    scene.end().await;
}

/// All of one key, as fast as the server takes them.
async fn write(scene: &Scene<'_>, count: u64) {
    let insert = scene.insert(1, "0", SIZE);
    let times = count / SIZE;
    let all = format!("DO $$ BEGIN FOR i IN 1..{times} LOOP {insert}; COMMIT; END LOOP; END $$");
    scene.bench.database.sql().run(&all).await;
}
