//! Measures the CPU time, delivery rate and memory of a relay with very many parked events. This is
//! the benchmark `parking/backlog`. The events are parked because the relay loses its permission to
//! write to their Kafka topic.
//!
//! The fixture has an outbox and the topic `FAULTY_DESTINATION`, and revokes or restores the
//! permission on request.

use std::time::Instant;

use crate::load::Bench;
use crate::parking::peak_memory_mib;
use crate::refusing::{FAULTY_DESTINATION, ParkingFixture, RejectingDestination};
use crate::report::Report;
use crate::run::{Runs, unique_name};
use crate::support::{Relay, Settings};
use crate::usage;

const EVENTS_PER_TRANSACTION: u64 = 100;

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

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects("parking/backlog") {
        return;
    }
    let mut runs = Runs::empty();
    for _ in 0..bench.runs {
        // These minimal settings only serve to pass each build's executable to `run`.
        runs.measure_each_build(&Settings::bare(&bench.database), async |build| {
            run(bench, build).await
        })
        .await;
    }

    for (build, runs) in [("new", &runs.current_build), ("old", &runs.old_build)] {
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
    let mut fixture =
        ParkingFixture::new(bench, &unique_name(), RejectingDestination::denied_topic(bench).await)
            .await;
    fixture.settings.program.clone_from(&build.program);
    // With the default of a million rows, these are 150,000 events and 200,000 keys. Neither
    // exceeds the relay's default limit of 200,000 parked events.
    let events = bench.rows * 15 / 100;
    let keys = bench.rows / 5;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let pid = relay.pid();
    // This divides the relay's total CPU time so far by `events`. The difference of two readings is
    // a step's cost per event.
    let cpu_micros_per_event = || usage::cpu_seconds(pid).unwrap() * 1e6 / events as f64;

    // Deliver the events directly. The key is the SQL column `generate_series`, which numbers the
    // rows of a transaction, so every transaction has the same 100 keys.
    let recurring_key = "generate_series";
    let cpu_at_start = cpu_micros_per_event();
    write(&fixture, events, recurring_key).await;
    let cpu_after_live = cpu_micros_per_event();

    // Park the same number of events, and then deliver them.
    fixture.start_rejecting().await;
    write(&fixture, events, recurring_key).await;
    assert_eq!(fixture.parked_count().await, events as f64);
    fixture.stop_rejecting().await;
    fixture.retry_all_parked();
    // This returns the number of events that are still parked when the wait ends, and that moment.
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
    fixture.verify_delivery(FAULTY_DESTINATION, fixture.start_consumer(FAULTY_DESTINATION)).await;

    // Park one event for each key, in a new process so that the earlier steps do not affect its
    // peak memory.
    fixture.start_rejecting().await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    // `i` is the transaction's number, so no key occurs twice.
    let unique_key = format!("i * {EVENTS_PER_TRANSACTION} + generate_series");
    write(&fixture, keys, &unique_key).await;
    relay.wait_status("all keys", |it| it["parked"]["keys"] == keys).await;
    let memory = peak_memory_mib(&relay);
    relay.terminate().await;
    bench.database.sql().run("TRUNCATE pgoutbox.parked").await;
    fixture.clean_up().await;
    Costs { live_cpu_micros, parked_cpu_micros, drain_rate, memory }
}

/// Commits `events` events for `FAULTY_DESTINATION`, and waits until they are confirmed.
/// `key` is an SQL expression of the transaction's number `i`, and of the row's number within it,
/// `generate_series`.
async fn write(fixture: &ParkingFixture<'_>, events: u64, key: &str) {
    let insert = fixture.insert_rejectable_sql(key, EVENTS_PER_TRANSACTION);
    let transactions = events / EVENTS_PER_TRANSACTION;
    let insert_all =
        format!("DO $$ BEGIN FOR i IN 1..{transactions} LOOP {insert}; COMMIT; END LOOP; END $$");
    fixture.bench.database.sql().run(&insert_all).await;
    fixture.wait_until_confirmed().await;
}
