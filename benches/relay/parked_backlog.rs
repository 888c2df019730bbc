//! What large parked backlogs cost, beside the build in `BENCH_OLD`.

use std::time::Instant;

use crate::load::Bench;
use crate::parking::peak;
use crate::refusing::{ILL, Refuser, Scene};
use crate::report::Report;
use crate::run::{Runs, new_slot};
use crate::support::{Relay, Settings};
use crate::usage;

/// Events per transaction.
const SIZE: u64 = 100;

struct Costs {
    /// Microseconds per event that is delivered directly, and per event that is parked and then delivered.
    cpu: [f64; 2],
    drain_rate: f64,
    /// The peak in MiB of a relay that has parked one event each for many keys.
    memory: f64,
}

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if !report.wants("parking/backlog") {
        return;
    }
    let mut runs = Runs::none();
    for _ in 0..bench.runs {
        runs.measure(&Settings::bare(&bench.database), async |build| run(bench, build).await).await;
    }
    for (build, runs) in [("new", &runs.new), ("old", &runs.old)] {
        for Costs { cpu, drain_rate, memory } in runs {
            report.note(&format!(
                "{build}: {cpu:.1?} us/event, {drain_rate:.0} events/s, {memory:.1} MiB"
            ));
        }
    }
    report.runs("parking/backlog/cpu/live", "us/event", None, &runs, |it| it.cpu[0]);
    report.runs("parking/backlog/cpu/parked", "us/event", None, &runs, |it| it.cpu[1]);
    report.runs("parking/backlog/drain", "events/s", None, &runs, |it| it.drain_rate);
    report.runs("parking/backlog/memory", "MiB", None, &runs, |it| it.memory);
}

async fn run(bench: &Bench, build: &Settings) -> Costs {
    let mut scene = Scene::new(bench, &new_slot(), Refuser::topic(bench).await).await;
    scene.settings.program.clone_from(&build.program);
    let events = bench.rows * 15 / 100;
    let keys = bench.rows / 5;
    let mut relay = Relay::streaming(&scene.settings).await;
    let pid = relay.pid();
    let cpu = || usage::cpu_seconds(pid).unwrap() * 1e6 / events as f64;
    let started = cpu();
    write(&scene, events, "generate_series").await;
    let delivered = cpu();

    scene.refuse().await;
    write(&scene, events, "generate_series").await;
    assert_eq!(scene.parked().await, events as f64);
    scene.mend().await;
    scene.retry();
    let left = async |relay: &mut Relay, most: u64| {
        let status = relay
            .wait_status("the drain", |it| it["parked"]["events"].as_u64().unwrap() <= most)
            .await;
        (status["parked"]["events"].as_f64().unwrap(), Instant::now())
    };
    let (remaining, began) = left(&mut relay, events - 1).await;
    let drain_rate = remaining / (left(&mut relay, 0).await.1 - began).as_secs_f64();
    let cpu = [delivered - started, cpu() - delivered];
    relay.terminate().await;
    scene.judge(ILL, scene.consumer(ILL)).await;

    scene.refuse().await;
    let mut relay = Relay::streaming(&scene.settings).await;
    write(&scene, keys, &format!("i * {SIZE} + generate_series")).await;
    relay.wait_status("all keys", |it| it["parked"]["keys"] == keys).await;
    let memory = peak(&relay);
    relay.terminate().await;
    bench.database.sql().run("TRUNCATE pgoutbox.parked").await;
    scene.end().await;
    Costs { cpu, drain_rate, memory }
}

/// `key` is an expression of the transaction's number `i` and the row's number `generate_series`.
async fn write(scene: &Scene<'_>, events: u64, key: &str) {
    let insert = scene.insert(1, key, SIZE);
    let times = events / SIZE;
    let all = format!("DO $$ BEGIN FOR i IN 1..{times} LOOP {insert}; COMMIT; END LOOP; END $$");
    scene.bench.database.sql().run(&all).await;
    scene.settled().await;
}
