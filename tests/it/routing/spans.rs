//! Tests that the relay propagates a row's trace context to the record, and exports its own spans
//! over OTLP. The simulated writer and consumer use the OpenTelemetry SDK.
//!
//! `Relay::start_with` takes the settings, extra command-line arguments and environment variables.
//! A `MockCollector` is an OTLP endpoint that records its requests.

use std::collections::HashMap;

use base64::Engine as _;
use opentelemetry::Context;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    Span as _, SpanContext, TraceContextExt as _, Tracer as _, TracerProvider as _,
};
use opentelemetry_proto::tonic::trace::v1::TracesData;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use prost::Message as _;
use serde_json::json;

use crate::common::collector::MockCollector;
use crate::common::port::free_port;
use crate::common::process::{Process, command};
use crate::common::repo_path;
use crate::support::{
    Database, Reader, Relay, Server, Settings, Topics, kafka_brokers, wait_until,
};

in_fast_suite!(the_writer_the_relay_and_the_consumer_share_one_trace);
on_postgres!(
    a_hanging_collector_drops_spans_but_no_events,
    a_span_is_named_after_the_topic_template_and_counted_if_rejected
);

/// The start of an `INSERT` statement. A test appends the expression for the `trace` column.
const INSERT_WITH_TRACE: &str =
    "INSERT INTO outbox (aggregate_type, aggregate_id, type, trace) SELECT 'order', 'k', 'x',";
/// A W3C `traceparent` without its flags. A test appends `-01` for a sampled trace, or `-00` for an
/// unsampled one.
const TRACEPARENT_PREFIX: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";

async fn the_writer_the_relay_and_the_consumer_share_one_trace(server: Server) {
    let collector = MockCollector::start().await;
    let (writer, _relay, _database) =
        relay_traced_events(server, &collector.url, /* compression */ "none").await;
    let request = wait_until("a span", async || collector.requests.lock().pop()).await;
    // `relay_traced_events` has configured the exporter to send the header `token: t`.
    assert_eq!(
        (request.uri().path(), request.headers()["token"].to_str().unwrap()),
        ("/v1/traces", "t")
    );
    assert_one_child_span(request.body(), &writer);
}

/// Runs a Go program built on the OpenTelemetry Collector's receiver. It prints `ready`, and then
/// each request in Base64.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "it needs Go: make test-collector"]
async fn the_collectors_receiver_accepts_the_spans() {
    let address = format!("127.0.0.1:{}", free_port());
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut program = command(repo_path("target/collector"));
    program.arg(&address);
    let mut collector = Process::start(program, log.path());
    collector.wait_ready(async |log: &str| log.contains("ready")).await;
    let (writer, _relay, _database) =
        relay_traced_events(Server::Oldest, &format!("http://{address}"), "gzip").await;
    let line = wait_until("a span", async || {
        let (_, output) = collector.output();
        // The first request is on the line after `ready`.
        output.lines().nth(1).map(str::to_owned)
    })
    .await;
    assert_one_child_span(&base64::prelude::BASE64_STANDARD.decode(line).unwrap(), &writer);
}

async fn a_hanging_collector_drops_spans_but_no_events(server: Server) {
    let (database, topics, settings) = set_up(server).await;
    // This listener never answers, and the span queue is so small that most of the 100 spans
    // overflow it.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let environment = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*url),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "2"),
        ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "1"),
    ];
    let mut relay = Relay::start_with(&settings, &[], &environment);

    database
        .sql()
        .run(&format!("{INSERT_WITH_TRACE} '{TRACEPARENT_PREFIX}-01' FROM generate_series(1, 100)"))
        .await;
    Reader::new(&topics).read_count(100);
    wait_until("dropped spans", async || {
        (relay.counter("pgoutbox_spans_total", &["dropped"]).await > 50.0).then_some(())
    })
    .await;
    assert!(relay.terminate().await.success());
}

async fn a_span_is_named_after_the_topic_template_and_counted_if_rejected(server: Server) {
    // The response is the Protobuf encoding of an OTLP partial success, with one rejected span and
    // the message "too old".
    let collector = MockCollector::start_with_response("\x0a\x0b\x08\x01\x12\x07too old").await;
    let (database, topics, settings) = set_up(server).await;
    // The topic is named after the aggregate ID.
    topics.create("k", 1, 1, &[]).await;
    let template = topics.name("${aggregate_id}");
    let environment = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*collector.url),
        // The relay must ignore the case of this value.
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "HTTP/Protobuf"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "token=a%20b"),
        ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", ""),
        ("OTEL_BSP_SCHEDULE_DELAY", "50"),
    ];
    let mut relay =
        Relay::start_with(&settings.with("routes.0.topic", &*template), &[], &environment);

    database.sql().run(&format!("{INSERT_WITH_TRACE} '{TRACEPARENT_PREFIX}-01'")).await;
    relay.wait_for_log(&["the collector rejected 1 span: too old"]).await;
    assert_eq!(relay.counter("pgoutbox_spans_total", &["failed"]).await, 1.0);
    let request = collector.requests.lock().pop().unwrap();
    // The header's value was percent-decoded, and the empty `OTEL_EXPORTER_OTLP_TRACES_HEADERS` did
    // not override it.
    assert_eq!(request.headers()["token"], "a b");
    let exported = TracesData::decode(&**request.body()).unwrap().resource_spans.remove(0);
    assert_eq!(exported.scope_spans[0].spans[0].name, format!("send {template}"));
}

/// Initializes an outbox whose column `trace` holds the trace context, and creates the topic
/// `order`.
async fn set_up(server: Server) -> (Database, Topics, Settings) {
    let database = Database::create(server, "spans").await;
    let topics = Topics::new(&kafka_brokers(), "spans");
    database.create_outbox().await;
    database.sql().run("ALTER TABLE outbox ADD trace text").await;
    let partitions = 1;
    let replicas = 1;
    topics.create("order", partitions, replicas, &[]).await;
    let settings = Settings::new(&database, &topics).with("routes.0.trace_context", "trace");
    Relay::init(&settings, &database.admin_url());
    (database, topics, settings)
}

/// Relays three events, with a malformed, an unsampled and a sampled trace context, and checks
/// their headers. The relay exports its spans to `url`. Returns the span context of the last
/// event's writer, and the relay and database, which the caller must keep alive.
async fn relay_traced_events(
    server: Server,
    url: &str,
    compression: &str,
) -> (SpanContext, Relay, Database) {
    let (database, topics, settings) = set_up(server).await;
    let tracer = SdkTracerProvider::builder().build().tracer("shop");
    let propagator = TraceContextPropagator::new();
    let writer = Context::new().with_span(tracer.start("write"));
    let mut carrier = HashMap::from([("baggage".to_owned(), "a=1".to_owned())]);
    propagator.inject_context(&writer, &mut carrier);
    database
        .sql()
        .run(&format!(
            "{INSERT_WITH_TRACE} unnest(ARRAY['00-nonsense', '{TRACEPARENT_PREFIX}-00', '{}'])",
            json!(carrier)
        ))
        .await;

    let environment = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", url),
        ("OTEL_EXPORTER_OTLP_HEADERS", "token=t"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", compression),
        ("OTEL_SERVICE_NAME", "shop-relay"),
        ("OTEL_BSP_SCHEDULE_DELAY", "200"),
    ];
    let relay = Relay::start_with(&settings, &[], &environment);

    let records = Reader::new(&topics).read_count(3).to_vec();
    // The malformed context of the first event is not propagated. The third event carries the
    // writer's baggage.
    assert_eq!(
        (records[0].header("traceparent"), records[2].header("baggage")),
        (None, Some("a=1"))
    );

    // A consumer that extracts the header joins the writer's trace.
    let received = HashMap::from([(
        "traceparent".to_owned(),
        records[2].header("traceparent").unwrap().to_owned(),
    )]);
    let consumer = tracer.start_with_context("consume", &propagator.extract(&received));
    let writer = writer.span().span_context().clone();
    assert_eq!(consumer.span_context().trace_id(), writer.trace_id());
    (writer, relay, database)
}

/// Asserts that the body of an OTLP `request` has exactly one span: the relay's send span, as a
/// child of `writer`.
fn assert_one_child_span(request: &[u8], writer: &SpanContext) {
    let exported = TracesData::decode(request).unwrap().resource_spans.remove(0);
    assert!(format!("{:?}", exported.resource).contains("shop-relay"));
    let [span] = &*exported.scope_spans[0].spans else { panic!("{exported:?}") };
    assert_eq!(span.trace_id, writer.trace_id().to_bytes());
    assert_eq!(span.parent_span_id, writer.span_id().to_bytes());
    assert_eq!(span.links[0].span_id, span.parent_span_id);
    assert!(span.name.starts_with("send ") && span.start_time_unix_nano < span.end_time_unix_nano);
    assert!(span.attributes.iter().any(|it| it.key == "messaging.kafka.offset"));
}
