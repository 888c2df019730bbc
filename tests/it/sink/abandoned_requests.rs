//! Tests what becomes of a webhook's request that is unanswered when its session ends.
//!
//! Each test writes the events 1 and 2 of one key, and leaves the first request unanswered.

use std::convert::Infallible;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::support::sink_outbox::{SinkOutbox, event_number_in};
use crate::support::{Proxy, Relay, Settings, Topics, kafka_brokers, with_stall_timeout};

/// A webhook whose requests the test answers itself.
struct ManualWebhook {
    port: u16,
    requests: mpsc::Receiver<OpenRequest>,
    _server: JoinSet<()>,
}

struct OpenRequest {
    number: u32,
    received_at: Instant,
    /// Sending accepts the event. The channel closes if the relay cancels the request.
    answer: oneshot::Sender<()>,
}

impl ManualWebhook {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, requests) = mpsc::channel(16);
        let mut server = JoinSet::new();
        server.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let sender = sender.clone();
                let service = service_fn(move |request| await_answer(sender.clone(), request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
            }
        });
        Self { port, requests, _server: server }
    }

    fn sink(&self, timeout: &str) -> Value {
        json!({"http": {"url": format!("http://127.0.0.1:{}", self.port), "timeout": timeout}})
    }

    async fn next_request(&mut self) -> OpenRequest {
        with_stall_timeout("a request", self.requests.recv()).await.unwrap()
    }

    /// Writes both events, and returns the request of the first.
    async fn write_events(&mut self, outbox: &SinkOutbox) -> OpenRequest {
        outbox.database.insert("order", "key", 1).await;
        outbox.database.insert("order", "key", 2).await;
        self.next_request().await
    }

    /// Accepts both events, which must arrive in order. Returns when the first has arrived.
    async fn accept_events(&mut self) -> Instant {
        let first = self.next_request().await;
        first.answer.send(()).unwrap();
        let second = self.next_request().await;
        second.answer.send(()).unwrap();
        assert_eq!([first.number, second.number], [1, 2]);
        first.received_at
    }
}

async fn await_answer(
    requests: mpsc::Sender<OpenRequest>,
    request: Request<Incoming>,
) -> Result<Response<String>, Infallible> {
    let number = event_number_in(&request.into_body().collect().await.unwrap().to_bytes());
    let (answer, answered) = oneshot::channel();
    // Either step fails only if the test is over.
    requests.send(OpenRequest { number, received_at: Instant::now(), answer }).await.ok();
    answered.await.ok();
    Ok(Response::default())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_waits_until_its_cancelled_request_would_have_timed_out() {
    let mut webhook = ManualWebhook::start().await;
    let outbox = SinkOutbox::create(webhook.sink("12s"), json!({})).await;
    let _relay = Relay::streaming(&outbox.settings).await;
    // The timeout begins before the request arrives, but after this.
    let written_at = Instant::now();
    let mut cancelled = webhook.write_events(&outbox).await;

    let pid = outbox.database.walsender().await.unwrap().pid;
    outbox.database.sql().run(&format!("SELECT pg_terminate_backend({pid})")).await;
    with_stall_timeout("the cancellation", cancelled.answer.closed()).await;

    // Another key does not wait.
    outbox.database.insert("order", "other", 3).await;
    let other = webhook.next_request().await;
    assert_eq!(other.number, 3);
    other.answer.send(()).unwrap();

    let waited = webhook.accept_events().await - written_at;
    assert!(waited >= Duration::from_secs(12), "the key waited only {waited:?}");
}

/// A relay whose session is draining in order to reopen, while a request is unanswered.
struct Reopening {
    webhook: ManualWebhook,
    request: OpenRequest,
    relay: Relay,
    database_proxy: Proxy,
    outbox: SinkOutbox,
    _topics: Topics,
}

impl Reopening {
    /// Adds a partition to the topic of a second sink, for which the relay needs a new session.
    async fn begin(adjust_settings: impl FnOnce(Settings) -> Settings) -> Self {
        let topics = Topics::new(&kafka_brokers(), "reopening");
        topics.create("payment", /* partitions */ 1, /* replicas */ 1, &[]).await;
        let mut webhook = ManualWebhook::start().await;
        // No request times out during a test.
        let outbox = SinkOutbox::create(webhook.sink("10m"), json!({})).await;
        let database_proxy = Proxy::start(outbox.database.cluster().port()).await;

        let properties = json!({"topic.metadata.refresh.interval.ms": "200"});
        let kafka = json!({"kafka": {"brokers": kafka_brokers(), "properties": properties}});
        let routes = json!([
            {"match": {"aggregate_type": "payment"}, "sink": "payments", "topic": topics.name("payment")},
            {"sink": "out"},
        ]);
        let settings = outbox
            .settings
            .clone()
            .with("source.postgres.url", outbox.database.relay_url_at(database_proxy.port()))
            .with("sinks.payments", kafka)
            .with("routes", routes);
        let mut relay = Relay::streaming(&adjust_settings(settings)).await;
        outbox.database.insert("payment", "payer", 0).await;
        outbox.wait_settled_with_parked([]).await;

        let request = webhook.write_events(&outbox).await;
        topics.increase_partitions_to("payment", 2).await;
        relay.wait_for_log(&["waiting for acknowledgements"]).await;
        Self { webhook, request, relay, database_proxy, outbox, _topics: topics }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reopened_session_keeps_a_request_and_waits_for_its_answer() {
    // A relay cancels its requests if the reopening is slow or the database is silent, so both time
    // limits are out of reach here.
    let mut fixture = Reopening::begin(|mut settings| {
        settings.environment.push(("PGOUTBOX_REOPEN_LIMIT_MS", "600000".to_owned()));
        settings.with("source.postgres.wal_sender_timeout", "10m")
    })
    .await;
    fixture.relay.wait_for_log(&["starting a new session"]).await;

    // The new session has read the key's events before it sends this one.
    fixture.outbox.database.insert("order", "other", 3).await;
    let other = fixture.webhook.next_request().await;
    assert_eq!(other.number, 3, "the key did not wait for its request");
    other.answer.send(()).unwrap();

    fixture.request.answer.send(()).expect("the relay has cancelled the request");
    fixture.webhook.accept_events().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_reopening_cancels_the_request() {
    let mut fixture = Reopening::begin(|settings| settings).await;
    // The session keeps its connections, but the next one gets none.
    fixture.database_proxy.limit_connections(0);
    fixture.relay.wait_for_log(&["cannot keep the slot for the next session"]).await;
    with_stall_timeout("the cancellation", fixture.request.answer.closed()).await;
}
