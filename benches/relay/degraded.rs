//! Measures how much a hanging destination delays the events of a healthy one, and how many
//! requests the relay wastes on a rate-limited webhook. These are the benchmarks `degraded/…`.
//!
//! Events of the aggregate type `order` go to the healthy webhook, which is the sink `out`. Those
//! of the type `ill` go to the destination that hangs.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::common::nats::NatsServer;
use crate::common::proxy::Proxy;
use crate::common::webhook_server::{HANG, SIGNING_SECRET, WebhookServer};
use crate::load::create_topic;
use crate::report::Report;
use crate::support::{
    Database, QueueKind, Rabbit, RabbitVersion, Relay, Server, Settings, Topics, kafka_brokers,
};

/// The kinds of hanging destination, each with its sink's default timeout in seconds. In the case
/// `path`, the healthy webhook itself hangs, but only for the URL path `/ill`. In the other cases,
/// a second sink hangs.
const HANGING_CASES: [(&str, f64); 5] =
    [("kafka", 18.0), ("rabbitmq", 30.0), ("nats", 5.0), ("http", 15.0), ("path", 15.0)];
/// The number of events for the hanging destination, which is more than the default window holds.
const BACKLOG_EVENTS: usize = 16_000;
/// How long healthy events are timed. It exceeds the time between two probes of an open circuit
/// breaker.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(60);

const RATE_LIMITED_EVENTS: usize = 1000;

/// An outbox, the healthy webhook, and the settings of an initialized relay between them.
struct Deployment {
    database: Database,
    healthy_webhook: WebhookServer,
    settings: Settings,
}

/// Runs the selected scenarios concurrently, because they mostly wait.
pub(crate) async fn run_selected(report: &mut Report) {
    if !report.selects_any_in("degraded") {
        return;
    }

    // Each scenario has its own thread, because running a `pgoutbox` command blocks.
    let spawn =
        |(kind, _)| spawn_blocking(move || Handle::current().block_on(measure_hanging(kind)));
    let wanted = Vec::from_iter(
        HANGING_CASES.into_iter().filter(|(kind, _)| report.selects(&format!("degraded/{kind}"))),
    );
    let scenarios = try_join_all(wanted.iter().copied().map(spawn));
    let (requests, seconds) = measure_rate_limited().await;
    let delays = scenarios.await.unwrap();

    for ((kind, timeout), [first, p99, worst]) in wanted.into_iter().zip(delays) {
        // The target for the first delay is the sink's timeout plus 10 s.
        report.record(&format!("degraded/{kind}/first"), first, "s", Some(timeout + 10.0));
        report.record_absolute(&format!("degraded/{kind}/p99"), p99 * 1000.0, "ms");
        report.record_absolute(&format!("degraded/{kind}/worst"), worst * 1000.0, "ms");
    }
    // Ideally, each event takes one request, and all take 50 s at the limit of 20 requests per
    // second.
    report.record(
        "degraded/limited/requests",
        requests,
        "requests",
        Some(RATE_LIMITED_EVENTS as f64),
    );
    report.record("degraded/limited/time", seconds, "s", Some(50.0));
}

/// Makes a destination of this `kind` hang, and overfills the window with its events. Returns three
/// delays of healthy events, in seconds: the initial one behind that backlog, and the p99 and
/// maximum of the later ones.
async fn measure_hanging(kind: &str) -> [f64; 3] {
    let mut deployment = Deployment::new().await;
    let port_of = |url: &str| {
        let port_and_path = url.rsplit(':').next().unwrap();
        port_and_path.split('/').next().unwrap().parse().unwrap()
    };
    let address = |proxy: &Proxy| format!("127.0.0.1:{}", proxy.port());

    // Start the second sink's server behind a proxy, and build the configuration of that sink and
    // of its route. The servers are declared here, because they stop when they are dropped.
    let rabbit;
    let nats;
    let other_webhook;
    let (proxy, sink, mut route) = match kind {
        "kafka" => {
            let topics = Topics::new(&kafka_brokers(), "hanging");
            let proxy = Proxy::start_for_broker(port_of(&kafka_brokers())).await;
            create_topic(&topics, "ill").await;
            let sink = json!({"kafka": {"brokers": address(&proxy)}});
            (proxy, sink, json!({"topic": topics.name("ill")}))
        }
        "rabbitmq" => {
            rabbit = Rabbit::create(RabbitVersion::Newest, "hanging");
            // Grant the relay's user all permissions in the new virtual host.
            rabbit.allow_everything();
            rabbit.create_queue("q", QueueKind::Classic, /* arguments */ json!({}));
            let proxy = Proxy::start(port_of(&rabbit.relay_url())).await;
            let sink = json!({"rabbitmq": {"url": rabbit.relay_url_through(proxy.port())}});
            (proxy, sink, json!({"exchange": "", "routing_key": "q"}))
        }
        "nats" => {
            nats = NatsServer::start(/* extra_config */ "");
            let proxy = Proxy::start(nats.port).await;
            let sink = json!({"nats": {"servers": address(&proxy), "create_stream": {}}});
            (proxy, sink, json!({}))
        }
        // This arm serves `http` and `path`. The case `path` uses only the route.
        _ => {
            other_webhook = WebhookServer::start(/* nginx_directives */ "").await;
            let proxy = Proxy::start(other_webhook.nginx.port).await;
            let sink = webhook_sink_config(proxy.port());
            (proxy, sink, json!({"path": "/ill"}))
        }
    };

    // The route has no condition, so it takes every event that is not an `order`.
    route["sink"] = if kind == "path" { "out" } else { "ill" }.into();
    deployment.settings = deployment
        .settings
        .with("routes", json!([{"match": {"aggregate_type": "order"}, "sink": "out"}, route]));
    if kind != "path" {
        deployment.settings = deployment.settings.with("sinks.ill", sink);
    }

    // Deliver some events first, so that the sink is connected when its destination begins to hang.
    let _relay = Relay::streaming(&deployment.settings).await;
    deployment.insert("ill", 100).await;
    deployment.database.wait_confirmed(deployment.database.wal_end().await).await;
    // Make the destination hang. The proxy stops forwarding and, for the case `path`, the webhook
    // stops answering `/ill`.
    proxy.freeze();
    deployment
        .healthy_webhook
        .respond_with(|request| if request.destination == "/ill" { HANG } else { 204 });
    deployment.insert("ill", BACKLOG_EVENTS).await;

    // The relay probes the destinations behind a full window, and can deliver one healthy event
    // early as such a probe. A second event of the same key must wait for room in the window,
    // so the initial delay is the time for both.
    let first = deployment.time_healthy_events(1).await + deployment.time_healthy_events(1).await;
    let began = Instant::now();
    let mut delays = Vec::new();
    while began.elapsed() < OBSERVATION_PERIOD {
        // Events for the hanging destination keep arriving between the healthy ones.
        deployment.insert("ill", 10).await;
        delays.push(deployment.time_healthy_events(1).await);
        sleep(Duration::from_millis(100)).await;
    }
    delays.sort_by(f64::total_cmp);
    [first, delays[delays.len() * 99 / 100], delays[delays.len() - 1]]
}

/// Delivers events to a webhook that allows 20 requests per second. Returns the number of requests
/// and the seconds taken.
async fn measure_rate_limited() -> (f64, f64) {
    let deployment = Deployment::new().await;
    deployment.healthy_webhook.limit_rate(20);
    let _relay = Relay::streaming(&deployment.settings).await;
    let seconds = deployment.time_healthy_events(RATE_LIMITED_EVENTS).await;
    (deployment.healthy_webhook.requests() as f64, seconds)
}

fn webhook_sink_config(port: u16) -> Value {
    json!({"http": {"url": format!("http://127.0.0.1:{port}"), "signing_secrets": SIGNING_SECRET}})
}

impl Deployment {
    async fn new() -> Self {
        let database = Database::create(Server::Newest, "degraded").await;
        database.create_outbox().await;
        let healthy = WebhookServer::start(/* nginx_directives */ "").await;
        // Replace the sink `out` of these base settings with the webhook. The empty route sends
        // every event to it.
        let settings = Settings::stdout(&database)
            .with("sinks.out", webhook_sink_config(healthy.nginx.port))
            .with("routes", json!([{}]));
        Relay::init(&settings, &database.admin_url());
        Self { database, healthy_webhook: healthy, settings }
    }

    /// Commits `count` events. If `count` is 1, the event always has the key `1`. Otherwise each
    /// event has its own random key.
    async fn insert(&self, aggregate_type: &str, count: usize) {
        let key = if count == 1 { "'1'" } else { "gen_random_uuid()" };
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT '{aggregate_type}', {key}, 'happened', '{{}}' FROM generate_series(1, {count})"
        );
        self.database.sql().run(&insert).await;
    }

    /// Commits `count` events for the healthy webhook, and returns the seconds until all have
    /// arrived.
    async fn time_healthy_events(&self, count: usize) -> f64 {
        // `read(n)` returns the accepted requests after the first `n`.
        let mut received = self.healthy_webhook.read(0).len();
        let began = Instant::now();
        let wanted = received + count;
        self.insert("order", count).await;
        while received < wanted {
            assert!(began.elapsed() < Duration::from_secs(180), "healthy events are stuck");
            sleep(Duration::from_millis(5)).await;
            received += self.healthy_webhook.read(received).len();
        }
        began.elapsed().as_secs_f64()
    }
}
