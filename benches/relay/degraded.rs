//! The delay of healthy events beside a hanging sink or path, and the requests that a rate limit costs.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::common::nats::NatsServer;
use crate::common::proxy::Proxy;
use crate::common::webhook_server::{HANG, SIGNING_SECRET, WebhookServer};
use crate::report::Report;
use crate::support::{
    Database, QueueKind, Rabbit, RabbitVersion, Relay, Server, Settings, Topics, kafka_brokers,
};

/// Each with its default timeout in seconds.
const HANGING: [(&str, f64); 5] =
    [("kafka", 18.0), ("rabbitmq", 30.0), ("nats", 5.0), ("http", 15.0), ("path", 15.0)];
/// More than the default window holds.
const BACKLOG: usize = 16_000;
/// Longer than the time between two probes.
const OBSERVATION: Duration = Duration::from_secs(60);

struct Deployment {
    database: Database,
    healthy: WebhookServer,
    settings: Settings,
}

/// The scenarios mostly wait, so they run concurrently.
pub(crate) async fn all(report: &mut Report) {
    if !report.wants_some("degraded") {
        return;
    }
    // Each has a thread, because the relay's commands block.
    let spawn = |(kind, _)| spawn_blocking(move || Handle::current().block_on(hanging(kind)));
    let wanted = Vec::from_iter(
        HANGING.into_iter().filter(|it| report.wants(&format!("degraded/{}", it.0))),
    );
    let scenarios = try_join_all(wanted.iter().copied().map(spawn));
    let (requests, seconds) = rate_limit().await;
    let delays = scenarios.await.unwrap();
    for ((kind, timeout), [first, p99, worst]) in wanted.into_iter().zip(delays) {
        report.figure(&format!("degraded/{kind}/first"), first, "s", Some(timeout + 10.0));
        report.figure(&format!("degraded/{kind}/p99"), p99 * 1000.0, "ms", None);
        report.figure(&format!("degraded/{kind}/worst"), worst * 1000.0, "ms", None);
    }
    report.figure("degraded/limited/requests", requests, "requests", Some(1000.0));
    report.figure("degraded/limited/time", seconds, "s", Some(50.0));
}

/// The delay of the first healthy event behind the backlog, and the p99 and maximum of the later ones, in seconds.
async fn hanging(kind: &str) -> [f64; 3] {
    let mut it = Deployment::new().await;
    let port =
        |url: &str| url.rsplit(':').next().unwrap().split('/').next().unwrap().parse().unwrap();
    let address = |proxy: &Proxy| format!("127.0.0.1:{}", proxy.port());
    let (rabbit, nats, other);
    let (proxy, sink, mut route) = match kind {
        "kafka" => {
            let topics = Topics::new(&kafka_brokers(), "hanging");
            let proxy = Proxy::start_for_broker(port(&kafka_brokers())).await;
            topics.create("ill", 6, 1, &[]).await;
            let sink = json!({"kafka": {"brokers": address(&proxy)}});
            (proxy, sink, json!({"topic": topics.name("ill")}))
        }
        "rabbitmq" => {
            rabbit = Rabbit::create(RabbitVersion::Newest, "hanging");
            rabbit.allow_everything();
            rabbit.create_queue("q", QueueKind::Classic, json!({}));
            let proxy = Proxy::start(port(&rabbit.relay_url())).await;
            let sink = json!({"rabbitmq": {"url": rabbit.relay_url_through(proxy.port())}});
            (proxy, sink, json!({"exchange": "", "routing_key": "q"}))
        }
        "nats" => {
            nats = NatsServer::start("");
            let proxy = Proxy::start(nats.port).await;
            let sink = json!({"nats": {"servers": address(&proxy), "create_stream": {}}});
            (proxy, sink, json!({}))
        }
        _ => {
            other = WebhookServer::start("").await;
            let proxy = Proxy::start(other.nginx.port).await;
            let sink = webhook(proxy.port());
            (proxy, sink, json!({"path": "/ill"}))
        }
    };
    route["sink"] = if kind == "path" { "out" } else { "ill" }.into();
    it.settings = it
        .settings
        .with("routes", json!([{"match": {"aggregate_type": "order"}, "sink": "out"}, route]));
    if kind != "path" {
        it.settings = it.settings.with("sinks.ill", sink);
    }
    let _relay = Relay::streaming(&it.settings).await;
    it.insert("ill", 100).await;
    it.database.wait_confirmed(it.database.wal_end().await).await;
    proxy.freeze();
    it.healthy.respond_with(|it| if it.destination == "/ill" { HANG } else { 204 });
    it.insert("ill", BACKLOG).await;
    // The lookahead can send one event early, but not the second of its key.
    let first = it.deliver(1).await + it.deliver(1).await;
    let began = Instant::now();
    let mut delays = Vec::new();
    while began.elapsed() < OBSERVATION {
        it.insert("ill", 10).await;
        delays.push(it.deliver(1).await);
        sleep(Duration::from_millis(100)).await;
    }
    delays.sort_by(f64::total_cmp);
    [first, delays[delays.len() * 99 / 100], delays[delays.len() - 1]]
}

/// The requests and seconds for 1,000 events at 20 requests/s.
async fn rate_limit() -> (f64, f64) {
    let it = Deployment::new().await;
    it.healthy.limit_rate(20);
    let _relay = Relay::streaming(&it.settings).await;
    let seconds = it.deliver(1000).await;
    (it.healthy.requests() as f64, seconds)
}

fn webhook(port: u16) -> Value {
    json!({"http": {"url": format!("http://127.0.0.1:{port}"), "signing_secrets": SIGNING_SECRET}})
}

impl Deployment {
    async fn new() -> Self {
        let database = Database::create(Server::Newest, "degraded").await;
        database.create_outbox().await;
        let healthy = WebhookServer::start("").await;
        let settings = Settings::stdout(&database)
            .with("sinks.out", webhook(healthy.nginx.port))
            .with("routes", json!([{}]));
        Relay::init(&settings, &database.admin_url());
        Self { database, healthy, settings }
    }

    async fn insert(&self, kind: &str, count: usize) {
        let key = if count == 1 { "'1'" } else { "gen_random_uuid()" };
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT '{kind}', {key}, 'happened', '{{}}' FROM generate_series(1, {count})"
        );
        self.database.sql().run(&insert).await;
    }

    /// The seconds until this many new healthy events have arrived.
    async fn deliver(&self, count: usize) -> f64 {
        let mut seen = self.healthy.read(0).len();
        let began = Instant::now();
        let wanted = seen + count;
        self.insert("order", count).await;
        while seen < wanted {
            assert!(began.elapsed() < Duration::from_secs(180), "healthy events are stuck");
            sleep(Duration::from_millis(5)).await;
            seen += self.healthy.read(seen).len();
        }
        began.elapsed().as_secs_f64()
    }
}
