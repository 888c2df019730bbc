//! Runs the benchmarks of `make bench`. Each result is printed, and written as a line of JSON to
//! `target/bench.jsonl`.
//!
//! Most results come with their ratio to a reference. The two are measured alternately, because a
//! shared machine's speed drifts. For example, the basic benchmark writes a million rows of about
//! 400 bytes of jsonb, in transactions of 1, 10 and 1,000 rows, and each run drains a copy of a
//! slot that precedes them. Its reference is the most that the walsender can send: `pg_recvlogical`
//! writing to /dev/null, over the same kind of socket.
//!
//! The benchmarks share these terms and helpers:
//!
//! - A *build* is a pgoutbox executable: the current one, or the older one that `BENCH_OLD` names.
//!   `Runs` measures each build in turn, and keeps the results of both.
//! - `Bench` has the shared servers, the number of `rows` in a backlog, and the number of `runs` of
//!   each measurement. A `Workload` is a table with a backlog, and a slot that precedes it.
//! - `Report` knows which results are selected, and records each with its reference. An *absolute*
//!   result has no reference.
//! - A *bare* client sends events without a relay, and serves as a reference.
//! - A consumer in a child process measures the latency separately for each *phase*, such as the
//!   warm-up. It times an event from the payload's field `at`, in microseconds since 1970.
//! - `Topics` gives the topics of a run a unique prefix. The rest of a topic's name is its events'
//!   aggregate type, usually `bench`.
//! - `CpuMeter` measures the CPU seconds of the processes whose command lines contain a given text.
//! - `wait_for_metric` returns the moment at which a metric of the relay reaches a value.
//! - `write_at_rate` inserts events for a number of seconds, and returns their count.
//! - `PAYLOAD_SQL` builds a payload of about 400 bytes from the row number `n`.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `BENCH_ONLY` | A comma-separated list of name prefixes, which selects the results to measure |
//! | `BENCH_ROWS` | The number of rows in a backlog |
//! | `BENCH_RUNS` | How often each measurement is repeated |
//! | `BENCH_OLD` | An older build to measure too. Each result gets a line `…/beside-old` with the ratio of the builds |
//! | `BENCH_SERVER` | `oldest` selects the oldest supported PostgreSQL |
//! | `BENCH_PROPERTIES` | librdkafka's properties, such as `linger.ms=20,compression.type=lz4` |
//! | `BENCH_FAULT_SECONDS` | How long a destination rejects events in `parking/…` |
//! | `BENCH_SECONDS` | How long tables are polled in `polling/…` and `tenants/…`, latency is measured in `distant/…`, and a constant load in `cost/…` and `fleet/…` |
//! | `BENCH_IDLE_SECONDS` | How long topics are idle before the measurement of `distant/idle-topics`, and a relay before that of `cost/idle` and `cost/quiet` |
//! | `BENCH_RATE` | The events per second of `distant/idle-topics` |

#![allow(
    dead_code,
    unused_imports,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::cast_precision_loss,
    reason = "a benchmark prints, and ends where something unexpected happens"
)]

#[path = "relay/audit.rs"]
mod audit;
#[path = "relay/backfill.rs"]
mod backfill;
#[path = "relay/bare_kafka.rs"]
mod bare_kafka;
#[path = "relay/bare_rabbitmq.rs"]
mod bare_rabbitmq;
#[path = "relay/cassandra.rs"]
mod cassandra;
#[path = "relay/catch_up.rs"]
mod catch_up;
#[path = "relay/child.rs"]
mod child;
#[path = "relay/compare.rs"]
mod compare;
#[path = "relay/consumer.rs"]
mod consumer;
#[path = "relay/cost.rs"]
mod cost;
#[path = "relay/degraded.rs"]
mod degraded;
#[path = "relay/delay.rs"]
mod delay;
#[path = "relay/distant.rs"]
mod distant;
#[path = "relay/drain.rs"]
mod drain;
#[path = "relay/fleet.rs"]
mod fleet;
#[path = "relay/gap.rs"]
mod gap;
#[path = "relay/load.rs"]
mod load;
#[path = "relay/many_tables.rs"]
mod many_tables;
#[path = "relay/memory.rs"]
mod memory;
#[path = "relay/outage.rs"]
mod outage;
#[path = "relay/parked_backlog.rs"]
mod parked_backlog;
#[path = "relay/parked_key.rs"]
mod parked_key;
#[path = "relay/parking.rs"]
mod parking;
#[path = "relay/polling.rs"]
mod polling;
#[path = "relay/producer_pool.rs"]
mod producer_pool;
#[path = "relay/rabbitmq.rs"]
mod rabbitmq;
#[path = "relay/receipts.rs"]
mod receipts;
// This module is the RabbitMQ counterpart of `consumer`, which reads from Kafka.
#[path = "relay/receiver.rs"]
mod receiver;
// This module provides destinations that reject events on demand.
#[path = "relay/refusing.rs"]
mod refusing;
#[path = "relay/registry.rs"]
mod registry;
#[path = "relay/report.rs"]
mod report;
#[path = "relay/requests.rs"]
mod requests;
#[path = "relay/resend.rs"]
mod resend;
#[path = "relay/routes.rs"]
mod routes;
#[path = "relay/run.rs"]
mod run;
#[path = "relay/schedule.rs"]
mod schedule;
#[path = "relay/schemas.rs"]
mod schemas;
// This module collects a consumer's statistics on latency and order.
#[path = "relay/seen.rs"]
mod seen;
#[path = "relay/shards.rs"]
mod shards;
#[path = "relay/sqs.rs"]
mod sqs;
#[path = "relay/sqs_mock.rs"]
mod sqs_mock;
#[path = "relay/steady.rs"]
mod steady;
#[path = "relay/synchronous.rs"]
mod synchronous;
#[path = "relay/tenants.rs"]
mod tenants;
#[path = "relay/usage.rs"]
mod usage;
// This module is a typical handwritten polling loop, which serves as a reference.
#[path = "relay/usual_loop.rs"]
mod usual_loop;

use pgoutbox_testkit::{common, support};
use report::Report;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // The benchmarks start this executable again to run a producer or consumer in a child process.
    // `child::run` runs the child called `name` to its end, or returns `None` if no child has
    // that name.
    if let Some((name, arguments)) = arguments.split_first()
        && child::run(name, arguments).is_some()
    {
        return;
    }
    // `cargo test --benches` also runs this program, but without `--bench`, and must not start the
    // benchmarks.
    if !arguments.iter().any(|argument| argument == "--bench") {
        return;
    }

    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut report = Report::new();

        // The next seven groups do not use the shared servers. If `BENCH_ONLY` selects only one of
        // these groups, the program ends without starting those servers. `compare`, `outage`,
        // `fleet` and `cost` run only in that case.
        if report.selects_only("compare") {
            compare::run_selected(&mut report).await;
            return report.finish();
        }
        if report.selects_only("outage") {
            outage::run_selected(&mut report).await;
            return report.finish();
        }
        if report.selects_only("fleet") {
            fleet::run_selected(&mut report).await;
            return report.finish();
        }
        if report.selects_only("cost") {
            let failed_trials = cost::run_selected(&mut report);
            report.finish();
            assert!(failed_trials.is_empty(), "these trials have failed: {failed_trials:?}");
            return;
        }
        if report.selects_only("catch-up") {
            catch_up::run_selected(&mut report).await;
            return report.finish();
        }

        routes::run_selected(&mut report);
        if report.selects_only("routes") {
            return report.finish();
        }
        cassandra::run_selected(&mut report).await;
        if report.selects_only("cassandra") {
            return report.finish();
        }

        // Start the shared servers. Backlogs are slow to write, so they are prepared only for the
        // two groups that read them: `kafka/…`, and `null/…`, whose sink discards its
        // events.
        let needs_backlogs = ["null", "kafka"].iter().any(|name| report.selects_any_in(name));
        let bench = load::Bench::start(needs_backlogs).await;
        report.note(&format!("rows: {}, {}", bench.rows, bench.postgres_version));
        report.note(&format!("tcp congestion control: {}", usage::congestion_control()));

        drain::run_selected(&bench, &mut report).await;
        steady::run_selected(&bench, &mut report).await;
        synchronous::run_selected(&bench, &mut report).await;
        backfill::run_selected(&bench, &mut report).await;
        gap::run_selected(&bench, &mut report).await;
        receipts::run_selected(&bench, &mut report).await;
        audit::run_selected(&bench, &mut report).await;
        schemas::run_selected(&bench, &mut report).await;
        registry::run_selected(&bench, &mut report).await;
        schedule::run_selected(&bench, &mut report).await;
        polling::run_selected(&bench, &mut report).await;
        tenants::run_selected(&bench, &mut report).await;
        many_tables::run_selected(&bench, &mut report).await;
        memory::run_selected(&bench, &mut report).await;
        rabbitmq::run_selected(&bench, &mut report).await;
        requests::run_selected(&bench, &mut report).await;
        sqs::run_selected(&bench, &mut report).await;
        parking::run_selected(&bench, &mut report).await;
        parked_key::run_selected(&bench, &mut report).await;
        parked_backlog::run_selected(&bench, &mut report).await;
        catch_up::run_selected(&mut report).await;
        degraded::run_selected(&mut report).await;
        resend::run_selected(&mut report).await;
        shards::run_selected(&bench, &mut report).await;
        distant::run_selected(&bench, &mut report).await;
        report.finish();
    });
}
