//! Tests what a pause does with the events that are already in flight, and how it reports those
//! that may still arrive.

use serde_json::{Value, json};

use super::{Fixture, received_numbers, wait_received};
use crate::common::proxy::Proxy;
use crate::support::{
    Database, Reader, Relay, Server, Topics, deduplicated_texts, kafka_brokers, wait_until,
};

on_postgres!(
    a_pause_warns_of_an_event_in_doubt_until_the_sink_delivers_again,
    a_request_of_an_ended_session_is_canceled_and_stays_in_doubt,
    a_paused_kafka_sink_drains_between_sessions,
);

async fn a_pause_warns_of_an_event_in_doubt_until_the_sink_delivers_again(server: Server) {
    let mut fixture = Fixture::new(server).await;
    fixture.settings = fixture.settings.clone().with_short_waits();
    let mut relay = fixture.init_and_start().await;
    // After a gateway timeout, the server behind the gateway may still process the request.
    fixture.billing.set_response_status(504);
    fixture.database.insert("invoice", "a", 1).await;
    wait_received(&fixture.billing, &[1]).await;

    let output = wait_pause_warning(&fixture).await;
    let warning = "1 unacknowledged event may still arrive at sink `billing`";
    assert!(output.contains(warning), "{output}");

    fixture.billing.set_response_status(200);
    fixture.run("pgoutbox resume");
    let has_delivered = |status: &Value| {
        status["sinks"].as_array().into_iter().flatten().any(|sink| sink["delivered"] == 1)
    };
    relay.wait_status("the delivery", has_delivered).await;
    let output = fixture.run("pgoutbox pause --sink billing");
    assert!(!output.contains("may still arrive"), "{output}");
}

async fn a_request_of_an_ended_session_is_canceled_and_stays_in_doubt(server: Server) {
    let mut fixture = Fixture::new(server).await;
    fixture.settings = fixture.settings.clone().with_short_waits();
    // The request outlasts its session, and its key then waits until it would have timed out.
    fixture.configure("sinks.billing.http.timeout", "30s");
    let mut relay = fixture.init_and_start().await;
    fixture.billing.hold_responses();
    fixture.database.insert("invoice", "a", 1).await;
    wait_received(&fixture.billing, &[1]).await;
    prevent_sessions(&fixture.database, &mut relay).await;

    wait_pause_warning(&fixture).await;
    let status = relay.wait_status("the drained sink", is_drained).await;
    assert_eq!(status["paused"][0]["in_doubt"], 1, "{status}");

    // The next session reads the event again, and parks it because of the pause. The receiver may
    // still be processing the canceled request.
    allow_sessions(&fixture.database).await;
    fixture.database.wait_parked([1]).await;
    let status = relay.wait_status("the drained sink", is_drained).await;
    assert_eq!(status["paused"][0]["in_doubt"], 1, "{status}");
    assert_eq!(received_numbers(&fixture.billing), [1]);
    fixture.billing.release_responses();

    fixture.database.insert("invoice", "a", 2).await;
    fixture.run("pgoutbox resume");
    wait_received(&fixture.billing, &[1, 2]).await;
}

async fn a_paused_kafka_sink_drains_between_sessions(server: Server) {
    let topics = Topics::new(&kafka_brokers(), "draining");
    topics.create("invoice", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let broker_port = kafka_brokers().rsplit(':').next().unwrap().parse().unwrap();
    let proxy = Proxy::start_for_broker(broker_port).await;
    let broker = format!("127.0.0.1:{}", proxy.port());
    let mut fixture = Fixture::new(server).await;
    fixture.settings = fixture.settings.clone().with_short_waits();
    // Kafka is the only sink here. With a second one, the relay could take the unacknowledged event
    // back from Kafka in order to park it, before the test has ended the session.
    fixture.configure("sinks", json!({"billing": {"kafka": {"brokers": [broker]}}}));
    fixture.configure("routes", json!([{"sink": "billing", "topic": topics.name("invoice")}]));
    let database = &fixture.database;
    let mut relay = fixture.init_and_start().await;
    database.insert("invoice", "a", 1).await;
    fixture.run("pgoutbox wait");

    proxy.freeze();
    database.insert("invoice", "a", 2).await;
    relay.wait_status("the event", |it| it["events_received"].as_u64() >= Some(2)).await;
    prevent_sessions(database, &mut relay).await;
    // This discards the frozen request, so that only the relay's producer still has the event.
    proxy.cut();
    fixture.run("pgoutbox pause");
    relay.wait_status("the drained sink", is_drained).await;

    // The paused sink reconnects, but its producer must not send event 2 any more.
    proxy.resume();
    allow_sessions(database).await;
    relay.wait_state("streaming").await;
    relay.wait_status("the broker", |it| it["sinks"][0]["connected"] == true).await;
    let mut reader = Reader::new(&topics);
    assert_eq!(deduplicated_texts(reader.read_to_end()), [r#"{"n": 1}"#]);

    database.insert("invoice", "a", 3).await;
    fixture.run("pgoutbox resume");
    reader.read_until("all events", |records| deduplicated_texts(records).len() == 3);
    assert_eq!(deduplicated_texts(reader.records()), [r#"{"n": 1}"#, r#"{"n": 2}"#, r#"{"n": 3}"#]);
}

/// Pauses `billing`, and returns the output with the warning. The command is repeated if necessary,
/// because it omits the warning when a busy relay is slow to serve its status.
async fn wait_pause_warning(fixture: &Fixture) -> String {
    wait_until("the warning", async || {
        let output = fixture.run("pgoutbox pause --sink billing");
        output.contains("may still arrive").then_some(output)
    })
    .await
}

/// Ends the relay's session, and keeps it from starting another. Its monitor can still read the
/// pauses.
async fn prevent_sessions(database: &Database, relay: &mut Relay) {
    database.sql().run(&format!("ALTER ROLE {} NOREPLICATION", database.name())).await;
    let pid = database.walsender().await.unwrap().pid;
    database.sql().run(&format!("SELECT pg_terminate_backend({pid})")).await;
    relay.wait_state("halted").await;
}

async fn allow_sessions(database: &Database) {
    database.sql().run(&format!("ALTER ROLE {} REPLICATION", database.name())).await;
}

fn is_drained(status: &Value) -> bool {
    status["paused"][0]["is_drained"] == true
}
