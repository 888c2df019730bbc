//! Tests what `pgoutbox trace` reports about an event in each state, and the exit codes of
//! `pgoutbox wait`.

use serde_json::{Value, json};

use super::{Outbox, insert_row_sql};
use crate::support::{
    PrivateKafka, Reader, Relay, Server, Settings, Topics, run_parked_ok, skip_parked, wait_until,
};

in_fast_suite!(an_event_is_traced_from_its_insert_to_its_outcome);
on_postgres!(
    a_revived_event_is_traced_with_its_skip,
    a_key_is_traced_with_its_blocking_event_although_its_rows_are_deleted,
    a_kafka_event_is_traced_in_flight_and_read_back,
    wait_covers_a_polled_row_without_a_transaction_id,
    shards_are_awaited_and_audited_as_one_relay
);

async fn an_event_is_traced_from_its_insert_to_its_outcome(server: Server) {
    let outbox = Outbox::initialized(server).await;
    outbox.insert(1, "order", "a").await;
    outbox
        .run_sql(&format!(
            "BEGIN; {}; DELETE FROM outbox WHERE id = 2; COMMIT",
            insert_row_sql("outbox", 2, "order", "a")
        ))
        .await;
    // Row 2 is already deleted, so its event exists only in the WAL. Event 3 will be dropped by its
    // route.
    outbox.insert(3, "audit", "a").await;
    outbox.assert_exit_and_output("trace 1", 0, &["not read yet", "no running relay"]);
    outbox.assert_exit_and_output("wait --timeout 0s", 1, &["timed out", "no relay is reading it"]);

    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.assert_exit_and_output("wait", 0, &["delivered"]);
    outbox.assert_exit_and_output("trace 2", 0, &["(no row)", "delivered to `outbox.event.order`"]);
    // The fixture's second route drops the type `audit`.
    outbox.assert_exit_and_output("trace 3", 0, &["dropped by route 2"]);

    // Event 5 is parked behind event 4, until an operator skips event 4.
    outbox.insert(4, "unrouted", "b").await;
    outbox.insert(5, "order", "b").await;
    outbox.assert_exit_and_output("wait", 1, &["parked", "`4`", "no route"]);
    wait_until("both events to be parked", async || {
        (outbox.traced_state(5) == "parked").then_some(())
    })
    .await;
    outbox.assert_exit_and_output(
        "trace 5",
        0,
        &["parked behind event `4`", "no route", "parked show"],
    );
    skip_parked(&outbox.settings, &["4"]);
    wait_until("event 5 to be delivered", async || {
        let (exit_code, _) = outbox.run_command("wait");
        (exit_code == 0).then_some(())
    })
    .await;

    let (code, body) = relay.get("/trace?key=b").await.unwrap();
    let events = &serde_json::from_str::<Value>(&body).unwrap()["events"];
    assert_eq!(
        json!([code, events[0]["state"], events[1]["state"]]),
        json!([200, "skipped", "delivered"])
    );
    let (code_without_query, _) = relay.get("/trace").await.unwrap();
    assert_eq!(code_without_query, 400);
    let (_, body) = relay.get("/trace?id=1&table=public.%22outbox%22").await.unwrap();
    assert_eq!(serde_json::from_str::<Value>(&body).unwrap()["events"][0]["state"], "delivered");
    let (code_of_typo, _) = relay.get("/trace?id=1&table=public.outbx").await.unwrap();
    assert_eq!(code_of_typo, 400);

    relay.terminate().await;
    assert_eq!(outbox.traced_state(1), "delivered");
    // An unused ID, SQL syntax, a terminal escape sequence and a number beyond `bigint` are all
    // just unknown.
    for id in ["99", "';--", "\u{1b}[2J", "99999999999999999999"] {
        outbox.assert_exit_and_output(
            &format!("trace {id}"),
            0,
            &["no delivery of it is recorded since"],
        );
    }
}

async fn a_revived_event_is_traced_with_its_skip(server: Server) {
    let outbox = Outbox::initialized(server).await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.insert(1, "unrouted", "a").await;
    outbox.assert_exit_and_output("wait", 1, &["parked"]);
    skip_parked(&outbox.settings, &["1"]);
    let event = &outbox.command_json("trace 1")["events"][0];
    assert_eq!(json!([event["state"], event["other_outcomes"]]), json!(["skipped", []]));

    relay.terminate().await;
    let with_route = outbox.settings.clone().with("routes", json!([{"sink": "out"}]));
    let _relay = Relay::streaming(&with_route).await;
    run_parked_ok(&outbox.settings, &["retry", "--id", "1", "--skipped"]);
    wait_until("the delivery", async || (outbox.traced_state(1) == "delivered").then_some(()))
        .await;
    outbox.assert_exit_and_output("trace 1", 0, &["also", "skipped by", "a test"]);
}

async fn a_key_is_traced_with_its_blocking_event_although_its_rows_are_deleted(server: Server) {
    let outbox = Outbox::initialized(server).await;
    let _relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.insert(1, "unrouted", "a").await;
    outbox.assert_exit_and_output("wait", 1, &["parked"]);
    outbox.run_sql("DELETE FROM outbox").await;

    outbox.assert_exit_and_output("trace --key a", 0, &["1 in public.outbox (no row)", "parked"]);
}

async fn a_kafka_event_is_traced_in_flight_and_read_back(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let mut outbox = Outbox::initialized(server).await;
    let topics = Topics::new(&kafka.brokers(), "trace");
    // The topic has three partitions and one replica.
    topics.create("order", 3, 1, &[]).await;
    outbox.settings = Settings::new(&outbox.database, &topics);
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "a").await;
    outbox.assert_exit_and_output("wait", 0, &[]);

    // Suspend the only broker, so that event 2 is not acknowledged.
    kafka.signal(/* broker */ 0, "STOP");
    outbox.insert(2, "order", "a").await;
    wait_until("the event to be in flight", async || {
        (outbox.traced_state(2) == "in_flight").then_some(())
    })
    .await;
    outbox.assert_exit_and_output("wait --timeout 300ms", 1, &["timed out after 300ms"]);
    kafka.signal(/* broker */ 0, "CONT");
    outbox.assert_exit_and_output("wait", 0, &[]);

    // `--record` reads the event back from Kafka. It is the second record of its partition, at
    // offset 1.
    let mut reader = Reader::new(&topics);
    let record = &reader.read_count(2)[1];
    let event = &outbox.command_json("trace 2 --record")["events"][0];
    assert_eq!(
        json!([
            event["destination"],
            event["partition"],
            event["offset"],
            event["record"]["key"],
            event["record"]["value"]
        ]),
        json!([topics.name("order"), record.partition, 1, "a", "2"])
    );
}

async fn shards_are_awaited_and_audited_as_one_relay(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.settings = outbox.settings.clone().with_shards(2);
    outbox.init().await;
    let _first = Relay::start_shard(&outbox.settings, 0);
    outbox.run_sql("INSERT INTO outbox (aggregate_type, aggregate_id, payload) SELECT 'order', n, n FROM generate_series(1, 20) AS n").await;
    outbox.assert_exit_and_output("wait --shard 0", 0, &[]);
    wait_until("only the stopped shard to be behind", async || {
        // The slot of shard 1 of 2 has the suffix `_1of2`.
        let (_, output) = outbox.run_command("wait --timeout 1s");
        output.contains("_1of2` has not confirmed").then_some(())
    })
    .await;

    let _second = Relay::start_shard(&outbox.settings, 1);
    outbox.assert_exit_and_output("wait", 0, &[]);
    outbox.wait_processed().await;
    assert_eq!(
        outbox.command_json("audit"),
        json!({"compared": 20, "omitted": [], "unaccounted": []})
    );
    assert_eq!([1, 2, 3, 4].map(|id| outbox.traced_state(id)), ["delivered"; 4]);
}

/// Ordinary polling finds rows by their `xid` column, and so finds only row 2. A periodic search
/// finds row 1 later, and has it backfilled. `wait` must not return until that row is delivered.
async fn wait_covers_a_polled_row_without_a_transaction_id(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.set_source_option("mode", "table");
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.run_sql("INSERT INTO outbox (id, aggregate_id, payload, xid) VALUES (1, 'a', '1', NULL), (2, 'b', '2', DEFAULT)").await;
    outbox.assert_exit_and_output("wait --timeout 5m", 0, &[]);
    assert_eq!(outbox.traced_state(1), "delivered");
}
