//! Measures a catch-up: the delivery of parked events after an outage. The relay has parked them
//! because the slot exceeded its WAL budget.
//!
//! Each result, such as `catch-up/rabbitmq/100keys`, is the rate of a catch-up. Its reference is
//! the rate at which the relay delivers the same backlog from the WAL, with `wal_budget: off`. Both
//! runs have the same live traffic, and both end by checking that no event was lost, and that each
//! key stayed in order.
//!
//! A `BENCH_ROWS` below its default shrinks every backlog in proportion.
//!
//! An `OutageFixture` has a PostgreSQL server with an outbox, a sink, and the settings of a relay
//! between them. Its method `write` commits a number of events over a number of keys, and then
//! writes some bytes of unrelated WAL.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::time::interval;

use crate::common::port::free_port;
use crate::common::proxy::Proxy;
use crate::delay::LatencyProxy;
use crate::load::env_number;
use crate::report::Report;
use crate::run::{old_build, wait_for_metric};
use crate::support::{
    KafkaListener, KafkaOptions, OutageFixture, OutageSink, PrivateKafka, QueueKind, Rabbit, Relay,
    Server, Settings, Topics, wait_while_progressing,
};

const DELIVERED_METRIC: &str = "pgoutbox_events_delivered_total";
/// The network latency that is added between the relay and its sink.
const ROUND_TRIP: Duration = Duration::from_millis(20);
const KEY_COUNTS: [u64; 3] = [5, 100, 10_000];

/// The value of `BENCH_ROWS` at which the backlogs have their full size.
const FULL_SIZE_BENCH_ROWS: u64 = 1_000_000;
const BACKLOG_EVENTS_PER_TRANSACTION: u64 = 100;

/// How much unrelated WAL follows a backlog that is to be parked, so that even a small one exceeds
/// the WAL budget.
const UNRELATED_WAL_BYTES: u64 = 2 << 20;

const LIVE_TRANSACTIONS_PER_SECOND: u32 = 10;

#[derive(Clone, Copy)]
enum SinkKind {
    Kafka,
    RabbitMq,
    Webhook,
}

/// Where the backlog waits for the broker to return.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BacklogLocation {
    Parked,
    Wal,
}

/// The traffic that a catch-up and its reference run have in common.
#[derive(Clone, Copy)]
struct Workload {
    keys: u64,
    backlog_events: u64,
    live_events_per_transaction: u64,
}

struct FinishedRun {
    events_per_second: f64,
    duplicates: usize,
    /// The next run reuses the sink's broker, which is slow to start.
    sink: OutageSink,
}

/// The relay's network path to its sink. It adds [`ROUND_TRIP`], and closing its proxy causes the
/// outage.
struct SinkLink {
    proxy: Proxy,
    /// The second proxy, which adds the latency. It accepts connections until it is dropped.
    _delay: LatencyProxy,
}

pub(crate) async fn run_selected(report: &mut Report) {
    for kind in [SinkKind::Kafka, SinkKind::RabbitMq, SinkKind::Webhook] {
        Box::pin(report_sink(report, kind)).await;
    }
}

/// Measures and reports the selected numbers of keys for one kind of sink.
async fn report_sink(report: &mut Report, kind: SinkKind) {
    let mut key_counts = KEY_COUNTS.to_vec();
    key_counts.retain(|keys| report.selects(&kind.result_name(*keys)));
    if key_counts.is_empty() {
        return;
    }

    let mut sink = Box::pin(kind.start()).await;
    for keys in key_counts {
        let workload = Workload::new(kind, keys);
        let this_build = None;
        let parked =
            Box::pin(run(sink, workload, BacklogLocation::Parked, this_build.clone())).await;
        let wal = Box::pin(run(parked.sink, workload, BacklogLocation::Wal, this_build)).await;
        sink = wal.sink;

        let name = kind.result_name(keys);
        report.record(&name, parked.events_per_second, "events/s", Some(wal.events_per_second));
        report.note(&format!(
            "{name}: a backlog of {} events; {} duplicates when parked, {} from the WAL",
            workload.backlog_events, parked.duplicates, wal.duplicates
        ));

        if let Some(program) = old_build() {
            let old = Box::pin(run(sink, workload, BacklogLocation::Parked, Some(program))).await;
            sink = old.sink;
            let name = format!("{name}/beside-old");
            report.record(&name, parked.events_per_second, "events/s", Some(old.events_per_second));
        }
    }
}

/// Builds up a backlog during an outage, ends the outage, and times the delivery. Each run has its
/// own PostgreSQL server. `program` is the relay's executable, or `None` for the build under test.
async fn run(
    mut sink: OutageSink,
    workload: Workload,
    location: BacklogLocation,
    program: Option<PathBuf>,
) -> FinishedRun {
    Box::pin(use_empty_destination(&mut sink)).await;
    let wal_budget = match location {
        BacklogLocation::Parked => "1MiB",
        BacklogLocation::Wal => "off",
    };
    let source = json!({"wal_budget": wal_budget});
    let fixture = Box::pin(OutageFixture::new(Server::Newest, sink, source)).await;
    let mut link = SinkLink::start(&fixture.sink).await;

    // `with_short_waits` makes the relay park held events after 1 s. That needs a build with the
    // test feature `sabotage`. Any other build waits the usual 30 s.
    let mut settings =
        link.relay_settings(&fixture).with("monitor.interval", "1s").with_short_waits();
    if let Some(program) = program {
        settings.program = program;
    }
    let mut relay = Relay::streaming(&settings).await;

    link.proxy.close().await;
    write_backlog(&fixture, workload, location).await;
    relay.wait_state("blocked").await;
    match location {
        BacklogLocation::Parked => wait_until_parked(&fixture, workload).await,
        BacklogLocation::Wal => assert_nothing_is_parked(&fixture).await,
    }
    // Otherwise the backlog's WAL could cause a checkpoint during the measurement.
    fixture.database.sql().run("CHECKPOINT").await;

    link.proxy.listen().await;
    let events_per_second = Box::pin(measure_delivery(&fixture, &relay, workload, location)).await;
    let duplicates = Box::pin(fixture.verify()).await;

    relay.kill();
    // The next run's proxy for Kafka needs the same port.
    link.proxy.close().await;
    FinishedRun { events_per_second, duplicates, sink: fixture.sink }
}

/// Gives the sink a new topic, queue or webhook, so that a run does not find the events of the
/// previous one.
async fn use_empty_destination(sink: &mut OutageSink) {
    match sink {
        OutageSink::Kafka(topics, _) | OutageSink::ProxiedKafka(topics, _) => {
            *topics = Topics::new(topics.brokers(), "catchup");
            let partitions = 6;
            let replication_factor = 1;
            topics.create("order", partitions, replication_factor, &[]).await;
        }
        OutageSink::Rabbit(broker) => {
            let (virtual_host, server) = &mut **broker;
            *virtual_host = Rabbit::create_on(server.node(), "catchup");
            // Declare the exchange and the queues to which the fixture's route leads.
            virtual_host.create_layout(QueueKind::Quorum);
        }
        OutageSink::Webhook(_) => *sink = OutageSink::webhook().await,
    }
}

async fn write_backlog(fixture: &OutageFixture, workload: Workload, location: BacklogLocation) {
    let transactions = workload.backlog_events / BACKLOG_EVENTS_PER_TRANSACTION;
    for _ in 0..transactions {
        let unrelated_wal_bytes = 0;
        fixture.write(BACKLOG_EVENTS_PER_TRANSACTION, workload.keys, unrelated_wal_bytes).await;
    }
    // The reference run gets no unrelated WAL, because decoding it would lower the rate that the
    // catch-up is compared with.
    if location == BacklogLocation::Parked {
        let events = 0;
        fixture.write(events, workload.keys, UNRELATED_WAL_BYTES).await;
    }
}

/// Waits until the whole backlog is parked and the slot has advanced past it. Panics if parking
/// stops short of that.
async fn wait_until_parked(fixture: &OutageFixture, workload: Workload) {
    wait_while_progressing("the whole backlog to be parked", async || {
        let parked_events = fixture.parked_count().await;
        if parked_events == workload.backlog_events { Ok(()) } else { Err(parked_events) }
    })
    .await;

    let wal_end = fixture.database.wal_end().await;
    fixture.database.wait_confirmed(wal_end).await;
}

async fn assert_nothing_is_parked(fixture: &OutageFixture) {
    assert_eq!(fixture.parked_count().await, 0, "events were parked despite `wal_budget: off`");
}

/// Returns the events per second from the first delivery until the relay has caught up.
///
/// The rate counts both the backlog and the live events, because the relay's metric cannot tell
/// them apart. The live traffic stops when that metric reaches the backlog's size. The clock stops
/// when all events are delivered.
async fn measure_delivery(
    fixture: &OutageFixture,
    relay: &Relay,
    workload: Workload,
    location: BacklogLocation,
) -> f64 {
    // The clock and the live traffic start at the first delivery, so that the reconnect backoff
    // affects neither.
    wait_for_metric(relay, DELIVERED_METRIC, 1.0).await;
    let delivered_before_start = relay.counter(DELIVERED_METRIC, &[]).await;
    let started_at = Instant::now();

    tokio::select! {
        _ = wait_for_metric(relay, DELIVERED_METRIC, workload.backlog_events as f64) => {}
        () = write_live_traffic(fixture, workload, location) => {}
    }
    // The fixture numbers its events with the SQL sequence `number`, so the last value is their
    // count. The live writer may have been cancelled during an insert. This query uses the same
    // connection, so it runs after that insert and counts it.
    let written_events = fixture.query_number("SELECT last_value FROM number").await;
    let finished_at = wait_for_metric(relay, DELIVERED_METRIC, written_events as f64).await;

    let timed_events = written_events as f64 - delivered_before_start;
    timed_events / (finished_at - started_at).as_secs_f64()
}

/// Writes events for the backlog's keys until it is cancelled. In a reference run, it also keeps
/// checking that nothing is parked.
async fn write_live_traffic(
    fixture: &OutageFixture,
    workload: Workload,
    location: BacklogLocation,
) {
    let mut ticks = interval(Duration::from_secs(1) / LIVE_TRANSACTIONS_PER_SECOND);
    loop {
        ticks.tick().await;
        let unrelated_wal_bytes = 0;
        fixture
            .write(workload.live_events_per_transaction, workload.keys, unrelated_wal_bytes)
            .await;
        if location == BacklogLocation::Wal {
            assert_nothing_is_parked(fixture).await;
        }
    }
}

impl SinkKind {
    fn result_name(self, keys: u64) -> String {
        let sink = match self {
            Self::Kafka => "kafka",
            Self::RabbitMq => "rabbitmq",
            Self::Webhook => "webhook",
        };
        format!("catch-up/{sink}/{keys}keys")
    }

    async fn start(self) -> OutageSink {
        match self {
            Self::Kafka => {
                let options = KafkaOptions { production_jvm: true, ..KafkaOptions::default() };
                let kafka = PrivateKafka::start(&options).await;
                let topics = Topics::new(&kafka.brokers(), "catchup");
                OutageSink::Kafka(topics, kafka)
            }
            Self::RabbitMq => OutageSink::rabbit().await,
            Self::Webhook => OutageSink::webhook().await,
        }
    }
}

impl Workload {
    /// Sizes the backlog so that its delivery takes roughly 5 to 15 s, and keeps the live traffic
    /// below a tenth of the sink's rate.
    fn new(kind: SinkKind, keys: u64) -> Self {
        let full_backlog_events: u64 = match (kind, keys) {
            // The backlog and the live events must fit into the default `parking.max_events` of
            // 200,000.
            (SinkKind::Kafka, _) => 150_000,
            // These sinks send one event per key and round trip, which is at most 250 events/s for
            // 5 keys and 5,000 for 100.
            (SinkKind::RabbitMq | SinkKind::Webhook, 5) => 1_500,
            (SinkKind::RabbitMq, 100) => 25_000,
            (SinkKind::RabbitMq, _) => 80_000,
            // A webhook has at most 32 requests in flight, which allows 1,600 events/s.
            (SinkKind::Webhook, _) => 12_000,
        };
        let bench_rows = env_number("BENCH_ROWS", FULL_SIZE_BENCH_ROWS).min(FULL_SIZE_BENCH_ROWS);
        let scaled_events = full_backlog_events * bench_rows / FULL_SIZE_BENCH_ROWS;
        let backlog_events = scaled_events.max(1).next_multiple_of(BACKLOG_EVENTS_PER_TRANSACTION);

        // At ten transactions per second, these are 20 and 100 events/s. Five keys get less because
        // of their limit of 250 events/s.
        let live_events_per_transaction = if keys == 5 { 2 } else { 10 };
        Self { keys, backlog_events, live_events_per_transaction }
    }
}

impl SinkLink {
    async fn start(sink: &OutageSink) -> Self {
        let sink_port = match sink {
            // The listener `Misadvertised` tells its clients to connect to another port, which is
            // left free for a proxy. This is the port on which it really listens.
            OutageSink::Kafka(_, kafka) => port_of(&kafka.brokers_of(KafkaListener::Misadvertised)),
            OutageSink::Rabbit(broker) => {
                let (virtual_host, _) = &**broker;
                virtual_host.node().port
            }
            OutageSink::Webhook(server) => server.nginx.port,
            OutageSink::ProxiedKafka(..) => unreachable!("the benchmark starts its own broker"),
        };
        // A Kafka client connects to the address that the broker advertises, so the proxy must
        // listen there.
        let proxy_port = match sink {
            OutageSink::Kafka(_, kafka) => port_of(&kafka.misadvertised_address()),
            _ => free_port(),
        };

        let delay = LatencyProxy::start(sink_port, ROUND_TRIP).await;
        let proxy = Proxy::start_at(proxy_port, delay.port).await;
        Self { proxy, _delay: delay }
    }

    /// Returns the fixture's settings, changed so that the relay reaches its sink through this
    /// link.
    fn relay_settings(&self, fixture: &OutageFixture) -> Settings {
        let settings = fixture.settings.clone();
        let port = self.proxy.port();
        match &fixture.sink {
            OutageSink::Kafka(..) | OutageSink::ProxiedKafka(..) => {
                settings.with("sinks.events.kafka.brokers", format!("127.0.0.1:{port}"))
            }
            OutageSink::Rabbit(broker) => {
                let (virtual_host, _) = &**broker;
                settings.with("sinks.tasks.rabbitmq.url", virtual_host.relay_url_through(port))
            }
            OutageSink::Webhook(_) => {
                settings.with("sinks.out.http.url", format!("http://127.0.0.1:{port}"))
            }
        }
    }
}

fn port_of(address: &str) -> u16 {
    address.parse::<SocketAddr>().unwrap().port()
}
