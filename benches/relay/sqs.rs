//! Measures how fast the SQS sink, with its default settings, delivers a backlog to a mock FIFO
//! queue. The events are spread over 10,000 keys, and a round trip takes 20 ms.
//!
//! | Benchmark | Quota | Reference |
//! |---|---|---|
//! | `sqs/backlog` | None | A plain client that sends full batches with the same concurrency, without signatures or a database |
//! | `sqs/quota` | 300 calls per second | The quota, if every call had a full batch |
//!
//! `BENCH_OLD` does not apply, because an older build may lack the sink.

use bytes::Bytes;
use serde_json::json;

use crate::common::amazon::DUMMY_AWS_ENVIRONMENT;
use crate::load::{Bench, Workload};
use crate::report::{Report, median};
use crate::requests::{RelayRun, measure_rate, run_relay};
use crate::run::Runs;
use crate::sqs_mock::{CallCounts, SEND_BATCH_TARGET, SqsMock};
use crate::support::{Settings, wait_until};

const EVENTS_PER_BATCH: u32 = 10;
/// The number of full batches that the sink's default `concurrency` allows in flight.
const CONCURRENT_CALLS: usize = 32;
const QUOTA_CALLS_PER_SECOND: u32 = 300;
const MAX_BACKLOG_EVENTS: u64 = 150_000;
/// These events take 20 s under the quota. That is long enough to show whether repeated throttling
/// makes the relay park events.
const MAX_QUOTA_EVENTS: u64 = 60_000;

struct SqsRun {
    relay: RelayRun,
    calls: CallCounts,
    /// The events that were parked at any time, even if they were delivered later.
    parked_events: f64,
}

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects_any_in("sqs") {
        return;
    }
    let rows_per_transaction = 100;
    let extra_columns = "";
    let workload = bench.write_backlog("sqs", rows_per_transaction, extra_columns).await;
    // The HTTP client needs a crypto provider. An error means that one is already installed.
    pgoutbox_net::tls::crypto_provider().install_default().ok();

    if report.selects("sqs/backlog") {
        let count = bench.rows.min(MAX_BACKLOG_EVENTS);
        let mut plain_rates = Vec::new();
        let mut runs = Runs::empty();
        for _ in 0..bench.runs {
            plain_rates.push(measure_plain_client(count).await);
            runs.current_build.push(measure_relay(bench, &workload, count, /* quota */ None).await);
        }
        record(report, "sqs/backlog", median(plain_rates), &runs);
    }

    if report.selects("sqs/quota") {
        let count = bench.rows.min(MAX_QUOTA_EVENTS);
        let mut runs = Runs::empty();
        for _ in 0..bench.runs {
            let run = measure_relay(bench, &workload, count, Some(QUOTA_CALLS_PER_SECOND)).await;
            runs.current_build.push(run);
        }
        record(report, "sqs/quota", f64::from(QUOTA_CALLS_PER_SECOND * EVENTS_PER_BATCH), &runs);
    }
}

fn record(report: &mut Report, name: &str, reference_rate: f64, runs: &Runs<SqsRun>) {
    report.record_median(name, "events/s", Some(reference_rate), runs, |run| {
        run.relay.events_per_second
    });
    report.record_absolute_median(&format!("{name}/cpu"), "µs/event", runs, |run| {
        run.relay.cpu_micros_per_event
    });
    report.record_absolute_median(&format!("{name}/peak"), "MiB", runs, |run| run.relay.peak_mib);
    report.record_absolute_median(&format!("{name}/batch"), "events/call", runs, |run| {
        run.calls.accepted_events as f64 / run.calls.accepted_calls as f64
    });
    report.record_absolute_median(&format!("{name}/throttled"), "calls", runs, |run| {
        run.calls.throttled_calls as f64
    });

    // Sum all runs, because a median would hide a single run that has parked events.
    let parked_events = runs.current_build.iter().map(|run| run.parked_events).sum();
    report.record_absolute(&format!("{name}/parked"), parked_events, "events");
}

/// Delivers the first `count` events of `workload` to a new mock, which has a `quota` of calls per
/// second if one is given.
async fn measure_relay(
    bench: &Bench,
    workload: &Workload,
    count: u64,
    quota: Option<u32>,
) -> SqsRun {
    let mock = SqsMock::start(quota).await;
    let sink = json!({"sqs": {"endpoint": mock.url, "aws_iam": {"region": "eu-west-1"}}});
    // `run_relay` replaces the sink of these base settings.
    let mut settings =
        Settings::stdout(&bench.database).with("routes", json!([{"queue": "bench.fifo"}]));
    settings
        .environment
        .extend(DUMMY_AWS_ENVIRONMENT.map(|(name, value)| (name, value.to_owned())));

    let parked_before = total_parked_events(bench).await;
    let relay = run_relay(bench, workload, &settings, sink, count).await;
    let parked_events = total_parked_events(bench).await - parked_before;
    SqsRun { relay, calls: mock.counts(), parked_events }
}

/// Returns how many events were ever parked in the database. No relay may be running.
async fn total_parked_events(bench: &Bench) -> f64 {
    let sql = bench.database.sql();
    // An SQL session reports its last statistics when it ends. The relay's role has the name of the
    // database.
    let sessions = "SELECT pid FROM pg_stat_activity WHERE usename = current_database()";
    wait_until("the relay's sessions to end", async || {
        sql.rows(sessions).await.is_empty().then_some(())
    })
    .await;

    let inserts = "SELECT coalesce(sum(n_tup_ins), 0) FROM pg_stat_user_tables
                   WHERE schemaname = 'pgoutbox' AND relname = 'parked'";
    sql.value(inserts).await.unwrap().parse().unwrap()
}

/// Sends `count` messages that are about as large as the relay's, and returns the messages per
/// second.
async fn measure_plain_client(count: u64) -> f64 {
    let mock = SqsMock::start(/* max_calls_per_second */ None).await;
    let entry = |index: u32| {
        json!({
            "Id": index.to_string(),
            "MessageBody": "x".repeat(400),
            "MessageGroupId": index.to_string(),
            "MessageDeduplicationId": format!("{index:032}"),
            "MessageAttributes": {
                "id": {"DataType": "String", "StringValue": format!("{index:036}")},
                "eventType": {"DataType": "String", "StringValue": "Happened"},
            },
        })
    };
    let entries = Vec::from_iter((0..EVENTS_PER_BATCH).map(entry));
    let body = Bytes::from(json!({"QueueUrl": mock.url, "Entries": entries}).to_string());

    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let url = mock.url.clone();
    let calls = count / u64::from(EVENTS_PER_BATCH);
    let calls_per_second = measure_rate(calls, CONCURRENT_CALLS, move |_| {
        let request =
            client.post(&url).header("x-amz-target", SEND_BATCH_TARGET).body(body.clone());
        async move {
            let response = request.send().await.unwrap();
            assert_eq!(response.status(), 200);
            // The connection is reused only if the response is read to its end.
            response.bytes().await.unwrap();
        }
    })
    .await;
    calls_per_second * f64::from(EVENTS_PER_BATCH)
}
