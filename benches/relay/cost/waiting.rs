//! Defines the scenarios of `cost/…` that measure a constant load, or none, for `BENCH_SECONDS`.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{interval, sleep};

use super::meter::Figures;
use super::trial::{
    Outbox, SMALL_PAYLOAD_SQL, Trial, UNIQUE_KEY_SQL, wait_until_delivered, wait_until_metric,
};
use crate::common::process::Process;
use crate::load::{SEQ_AND_XID_COLUMNS, create_table_sql_with, create_topic, env_number};
use crate::support::{
    Cluster, PrivatePooler, Relay, Sql, Topics, kafka_brokers, postgres_client, wait_until,
};
use crate::usage::{self, CpuUsage};

const WARM_UP_SECONDS: u64 = 5;
/// The default of `BENCH_IDLE_SECONDS`, which lets the relay's first audit pass.
const DEFAULT_IDLE_SECONDS: u64 = 70;
const EVENTS_PER_SECOND_PER_RELAY: u64 = 2;
const PLAIN_POLL_INTERVAL: Duration = Duration::from_millis(40);

/// The sink of an idle relay. Kafka's client has threads of its own, which wake up too.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sink {
    Stdout,
    Kafka,
}

/// How a poller reaches the database.
#[derive(Clone, Copy)]
pub(super) enum Connection {
    Direct,
    /// The connection goes through PgBouncer, in transaction mode.
    Pooled,
}

/// Measures a relay without events, while another database of its server commits rows.
pub(super) async fn beside_busy_database(trial: &Trial, commits_per_second: u64) -> Figures {
    let busy = [trial.create_outbox().await];
    let outbox = trial.create_outbox().await;
    let write = async |seconds: u64| write_at_rate(&busy, commits_per_second, seconds).await;
    measure_idle(trial, &outbox, write).await
}

/// Measures a relay with a number of `tables`, on a server without writes.
pub(super) async fn without_writes(trial: &Trial, tables: u64, sink: Sink) -> Figures {
    let mut outbox = trial.create_outbox().await;
    let mut table_names = vec!["public.outbox".to_owned()];
    for number in 2..=tables {
        let table = format!("public.outbox_{number}");
        outbox.database.sql().run(&create_table_sql_with(&table, SEQ_AND_XID_COLUMNS)).await;
        table_names.push(table);
    }
    outbox.configure("source.postgres.tables", table_names);

    if sink == Sink::Kafka {
        let topics = Topics::new(&kafka_brokers(), "cost");
        create_topic(&topics, "bench").await;
        outbox.configure("sinks.out", json!({"kafka": {"brokers": topics.brokers()}}));
        outbox.configure("routes", json!([{"sink": "out", "topic": topics.name("bench")}]));
    }
    measure_idle(trial, &outbox, async |seconds: u64| sleep(Duration::from_secs(seconds)).await)
        .await
}

/// Measures a number of `relays` together. Each has its own database, with a few events per second.
pub(super) async fn many_relays(trial: &Trial, relays: u64) -> Figures {
    let mut outboxes = Vec::new();
    for _ in 0..relays {
        let outbox = trial.create_outbox().await;
        outbox.init();
        outboxes.push(outbox);
    }
    let mut readers =
        join_all(outboxes.iter().map(|outbox| SlotReader::start(trial, outbox))).await;

    let (figures, events) = measure_writes(trial, &outboxes, EVENTS_PER_SECOND_PER_RELAY).await;
    for reader in &mut readers {
        reader.check_delivery(events).await;
    }
    figures
}

/// Measures polling by snapshot at a constant rate. The baseline is [`poll_plainly`].
pub(super) async fn polling(
    trial: &Trial,
    events_per_second: u64,
    connection: Connection,
) -> Figures {
    let mut outbox = trial.create_outbox().await;
    outbox.configure("source.postgres.mode", "table");
    outbox.init();
    let pooler = match connection {
        Connection::Direct => None,
        Connection::Pooled => Some(PrivatePooler::start(&outbox.database).await),
    };
    let port = pooler.as_ref().map_or(outbox.database.cluster().port(), PrivatePooler::port);
    let url = outbox.database.relay_url_at(port);
    outbox.configure("source.postgres.url", url.as_str());

    let outboxes = std::slice::from_ref(&outbox);
    if trial.is_baseline() {
        let sql = Cluster::new(&url).connect(outbox.database.name()).await;
        return tokio::select! {
            (figures, _) = measure_writes(trial, outboxes, events_per_second) => figures,
            () = poll_plainly(&sql) => unreachable!("the loop has no end"),
        };
    }
    let mut relay = outbox.streaming_relay().await;
    let (figures, events) = measure_writes(trial, outboxes, events_per_second).await;
    wait_until_delivered(&mut relay, events).await;
    figures
}

/// Measures a relay whose last event is `BENCH_IDLE_SECONDS` old, and then the latency of its next
/// event. `pass_time` returns after the given number of seconds.
async fn measure_idle(trial: &Trial, outbox: &Outbox, pass_time: impl AsyncFn(u64)) -> Figures {
    outbox.init();
    let mut reader = SlotReader::start(trial, outbox).await;
    // A session's very first event is slower for other reasons, such as a check of the catalog.
    outbox.insert(1..=1, UNIQUE_KEY_SQL, SMALL_PAYLOAD_SQL).await;
    reader.check_delivery(1).await;
    pass_time(env_number("BENCH_IDLE_SECONDS", DEFAULT_IDLE_SECONDS)).await;

    let meter = trial.start_meter().await;
    let usage_before = CpuUsage::of(reader.pid());
    let wakeups_before = usage::wakeups(reader.pid());
    pass_time(measured_seconds()).await;
    let wakeups = usage::wakeups(reader.pid()) - wakeups_before;
    let time_slices = CpuUsage::of(reader.pid()).since(&usage_before).context_switches;
    let costs = meter.finish().await;
    let mut figures = costs.over_time();
    figures.add("wakeups", wakeups / costs.seconds, "per second");
    figures.add("time-slices", time_slices / costs.seconds, "per second");

    match &mut reader {
        SlotReader::Relay(relay) => {
            figures.add("first-event", time_second_event(outbox, relay).await * 1000.0, "ms");
        }
        SlotReader::Recvlogical(process) => assert!(process.is_running()),
    }
    figures
}

/// Commits the relay's second event, and returns the seconds from its commit to the sink's
/// acknowledgement.
async fn time_second_event(outbox: &Outbox, relay: &mut Relay) -> f64 {
    const SUM_METRIC: &str = "pgoutbox_delivery_seconds_sum";
    let sum_before = relay.counter(SUM_METRIC, /* labels */ &[]).await;
    // The request for the metrics has woken the relay, so let it fall asleep again.
    sleep(Duration::from_secs(1)).await;
    outbox.insert(2..=2, UNIQUE_KEY_SQL, SMALL_PAYLOAD_SQL).await;
    // Likewise, another request must not help the event along.
    sleep(Duration::from_secs(1)).await;
    wait_until_metric(relay, "pgoutbox_delivery_seconds_count", |count| count >= 2.0).await;
    relay.counter(SUM_METRIC, /* labels */ &[]).await - sum_before
}

/// Warms up, and then measures while each outbox gets `events_per_second`. Also returns the number
/// of events that each outbox has got in all.
async fn measure_writes(
    trial: &Trial,
    outboxes: &[Outbox],
    events_per_second: u64,
) -> (Figures, u64) {
    write_at_rate(outboxes, events_per_second, WARM_UP_SECONDS).await;
    let meter = trial.start_meter().await;
    write_at_rate(outboxes, events_per_second, measured_seconds()).await;
    let figures = meter.finish().await.over_time();
    (figures, events_per_second * (WARM_UP_SECONDS + measured_seconds()))
}

fn measured_seconds() -> u64 {
    env_number("BENCH_SECONDS", 60)
}

/// Commits `events_per_second` single rows to each outbox. The outboxes take turns at even
/// intervals.
async fn write_at_rate(outboxes: &[Outbox], events_per_second: u64, seconds: u64) {
    let commits_per_second = events_per_second * outboxes.len() as u64;
    let mut ticks = interval(Duration::from_micros(1_000_000 / commits_per_second));
    // The first tick is immediate.
    ticks.tick().await;
    for n in 1..=events_per_second * seconds {
        for outbox in outboxes {
            outbox.insert(n..=n, UNIQUE_KEY_SQL, SMALL_PAYLOAD_SQL).await;
            ticks.tick().await;
        }
    }
}

/// Reads the rows that have become visible since its previous query, forever. It stores no progress
/// and checks nothing.
async fn poll_plainly(sql: &Sql) {
    const SNAPSHOT_QUERY: &str = "SELECT pg_current_snapshot()";
    let mut previous = sql.value(SNAPSHOT_QUERY).await.unwrap();
    loop {
        sleep(PLAIN_POLL_INTERVAL).await;
        let current = sql.value(SNAPSHOT_QUERY).await.unwrap();
        sql.run(&format!(
            "SELECT * FROM outbox
             WHERE xid >= pg_snapshot_xmin('{previous}') AND xid < pg_snapshot_xmax('{current}')
               AND NOT pg_visible_in_snapshot(xid, '{previous}')
               AND pg_visible_in_snapshot(xid, '{current}')
             ORDER BY seq LIMIT 5000"
        ))
        .await;
        previous = current;
    }
}

/// The program that reads an outbox's slot.
enum SlotReader {
    Relay(Box<Relay>),
    /// This is the baseline, which costs the server only the decoding.
    Recvlogical(Process),
}

impl SlotReader {
    /// Starts the trial's contender, and waits until it streams.
    async fn start(trial: &Trial, outbox: &Outbox) -> Self {
        if !trial.is_baseline() {
            return Self::Relay(Box::new(outbox.streaming_relay().await));
        }

        // The slot and the publication are named after the database.
        let name = outbox.database.name();
        let mut command = postgres_client("pg_recvlogical");
        command.args(["-d", &outbox.database.relay_url(), "-S", name]);
        command.args(["--start", "--no-loop", "-f", "/dev/null", "-o", "proto_version=1"]);
        command.args(["-o", &format!("publication_names={name}")]);
        let log = trial.postgres.socket_directory().join(format!("{name}.log"));
        let process = Process::start(command, &log);
        wait_until("pg_recvlogical to stream", async || outbox.database.walsender().await).await;
        Self::Recvlogical(process)
    }

    fn pid(&self) -> u32 {
        match self {
            Self::Relay(relay) => relay.pid(),
            Self::Recvlogical(process) => process.pid(),
        }
    }

    /// Waits until a relay has delivered `events` events. `pg_recvlogical` counts nothing, so it
    /// only has to be running.
    async fn check_delivery(&mut self, events: u64) {
        match self {
            Self::Relay(relay) => wait_until_delivered(relay, events).await,
            Self::Recvlogical(process) => assert!(process.is_running(), "pg_recvlogical exited"),
        }
    }
}
