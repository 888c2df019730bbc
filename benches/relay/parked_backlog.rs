//! Measures the CPU time, delivery rate and memory of a relay with very many parked events. This is the benchmark
//! `parking/backlog`. The events are parked because the relay loses its permission to write to their Kafka topic.

use std::time::Instant;

use crate::load::Bench;
use crate::parking::peak;
use crate::refusing::{ILL, Refuser, Scene};
use crate::report::Report;
use crate::run::{Runs, new_slot};
use crate::support::{Relay, Settings};
use crate::usage;

const SIZE: u64 = 100;

struct Costs {
    /// The CPU microseconds for an event that is delivered directly.
    live_cpu_micros: f64,
    /// The CPU microseconds for an event that is parked and then delivered.
    parked_cpu_micros: f64,
    /// The parked events that are delivered per second once the topic accepts them.
    drain_rate: f64,
    /// The peak memory in MiB of a relay that has parked one event each for many keys.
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
        for Costs { live_cpu_micros, parked_cpu_micros, drain_rate, memory } in runs {
            let cpu = [live_cpu_micros, parked_cpu_micros];
            report.note(&format!(
                "{build}: {cpu:.1?} us/event, {drain_rate:.0} events/s, {memory:.1} MiB"
            ));
        }
    }
    report.record_absolute_median("parking/backlog/cpu/live", "us/event", &runs, |it| {
        it.live_cpu_micros
    });
    report.record_absolute_median("parking/backlog/cpu/parked", "us/event", &runs, |it| {
        it.parked_cpu_micros
    });
    report.record_absolute_median("parking/backlog/drain", "events/s", &runs, |it| it.drain_rate);
    report.record_absolute_median("parking/backlog/memory", "MiB", &runs, |it| it.memory);
}

/// Measures the executable that `build` names. Its other settings are ignored.
async fn run(bench: &Bench, build: &Settings) -> Costs {
    let mut fixture = Scene::new(bench, &new_slot(), Refuser::topic(bench).await).await;
    fixture.settings.program.clone_from(&build.program);
    // By default, these are 150,000 events and 200,000 keys, which both fit into `parking.max_events`.
    let events = bench.rows * 15 / 100;
    let keys = bench.rows / 5;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let pid = relay.pid();
    let cpu_micros_per_event = || usage::cpu_seconds(pid).unwrap() * 1e6 / events as f64;

    // Deliver the events directly. Every transaction has the same keys.
    let recurring_key = "generate_series";
    let cpu_at_start = cpu_micros_per_event();
    write(&fixture, events, recurring_key).await;
    let cpu_after_live = cpu_micros_per_event();

    // Park as many events, and then deliver them.
    fixture.refuse().await;
    write(&fixture, events, recurring_key).await;
    assert_eq!(fixture.parked().await, events as f64);
    fixture.mend().await;
    fixture.retry();
    let wait_for_parked_at_most = async |relay: &mut Relay, max_events: u64| {
        let status = relay
            .wait_status("the drain", |status| {
                status["parked"]["events"].as_u64().unwrap() <= max_events
            })
            .await;
        (status["parked"]["events"].as_f64().unwrap(), Instant::now())
    };
    // The clock starts when the relay's status first shows progress.
    let (remaining, began) = wait_for_parked_at_most(&mut relay, events - 1).await;
    let (_, ended) = wait_for_parked_at_most(&mut relay, 0).await;
    let drain_rate = remaining / (ended - began).as_secs_f64();
    let live_cpu_micros = cpu_after_live - cpu_at_start;
    let parked_cpu_micros = cpu_micros_per_event() - cpu_after_live;
    relay.terminate().await;
    fixture.judge(ILL, fixture.consumer(ILL)).await;

    // Park one event for each key, in a new process so that the earlier steps do not affect its peak memory.
    fixture.refuse().await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    write(&fixture, keys, &format!("i * {SIZE} + generate_series")).await;
    relay.wait_status("all keys", |it| it["parked"]["keys"] == keys).await;
    let memory = peak(&relay);
    relay.terminate().await;
    bench.database.sql().run("TRUNCATE pgoutbox.parked").await;
    fixture.end().await;
    Costs { live_cpu_micros, parked_cpu_micros, drain_rate, memory }
}

/// Commits `events` events for the topic that can reject them, and waits until they are confirmed. `key` is an SQL
/// expression of the transaction's number `i`, and of the row's number within it, `generate_series`.
async fn write(fixture: &Scene<'_>, events: u64, key: &str) {
    let insert = fixture.insert_rejectable_sql(key, SIZE);
    let transactions = events / SIZE;
    let insert_all =
        format!("DO $$ BEGIN FOR i IN 1..{transactions} LOOP {insert}; COMMIT; END LOOP; END $$");
    fixture.bench.database.sql().run(&insert_all).await;
    fixture.settled().await;
}
