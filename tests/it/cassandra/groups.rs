//! Tests consumer groups and shards of a Cassandra source, and the handover from an application's
//! own consumers.

use scylla::client::session_builder::SessionBuilder;
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use super::fixture::{
    Fixture, assert_contains_all, assert_fails_with, deduplicated_numbers, event_number_of,
    run_successfully,
};
use crate::support::{
    Keyspace, OutboxRow, PrivateCassandra, Relay, code_spans, with_stall_timeout,
};

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_offset_is_adopted_and_handed_back() {
    let mut fixture = Fixture::without_group().await;
    let consumed = fixture.keyspace.insert(OutboxRow::aged(1, 0, 300)).await;
    // Partition 1 has no committed offset, so its row must be delivered although it is older than
    // the consumed one.
    fixture.keyspace.insert(OutboxRow::aged(2, 1, 400)).await;
    let last = fixture.keyspace.insert(OutboxRow::aged(3, 0, 200)).await;

    // `init` refuses while another consumer holds a lock, and adopts that consumer's offset once
    // the lock has expired.
    let lock = |until: &str| {
        format!(
            "UPDATE $k.consumer_lock SET offset = {}, locked_till = '{until}'
             WHERE group_id = 'billing' AND topic = 'orders' AND partition_id = 0",
            consumed.offset
        )
    };
    fixture.keyspace.run(&lock("2100-01-01")).await;
    assert_fails_with(
        &fixture.settings,
        "init",
        &["is in use by another consumer", "stop the group's other consumers"],
    );
    fixture.keyspace.run(&lock("2020-01-01")).await;
    assert_contains_all(&run_successfully(&fixture.settings, "init"), &["for 1 of 4 partitions"]);

    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.wait_committed("billing", &last).await;
    relay.terminate().await;
    assert_eq!(deduplicated_numbers(fixture.reader.read_to_end()), [2, 3]);

    // The old consumers take over again. A relay that is started by mistake stands by until their
    // lock expires.
    let take_lock = "UPDATE $k.consumer_lock SET locked_till = '2100-01-01'
                WHERE group_id = 'billing' AND topic = 'orders' AND partition_id = 3 IF EXISTS";
    fixture.keyspace.run(take_lock).await;
    let mut relay = Relay::start(&fixture.settings);
    relay
        .wait_status("standby", |it| it["holder"].to_string().contains("locked partition 3"))
        .await;
    fixture.keyspace.run(&take_lock.replace("2100", "2020")).await;
    relay.wait_state("streaming").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_split_a_group_and_another_group_gets_everything() {
    let mut fixture = Fixture::without_group().await;
    let with_relay_header = |settings: crate::support::Settings, name: &str| {
        settings.with("routes.0.headers.relay", name)
    };
    let shard = |index: u32| {
        with_relay_header(
            fixture.settings_with_source_option("shard", json!({"index": index, "of": 2})),
            &index.to_string(),
        )
    };
    let configurations = [
        shard(0),
        shard(1),
        with_relay_header(fixture.settings_with_source_option("group", "audit"), "audit"),
    ];
    for settings in &configurations {
        run_successfully(settings, "init");
    }
    // A relay without a shard setting may not join the sharded group.
    assert_fails_with(&fixture.settings, "run", &["has 2 shards", "source.cassandra.shard.of"]);

    // Event `n` is in partition `n % 4`. Shard 0 reads the even partitions, shard 1 the odd ones,
    // and the group `audit` all of them, so each of the eight events is sent twice.
    for n in 0..8 {
        fixture.insert(n, n).await;
    }
    let _relays = configurations.each_ref().map(Relay::start);

    let numbers_sent_by = |records: &[crate::support::Record], name: &str| {
        let own = records.iter().filter(|it| it.header("relay") == Some(name));
        Vec::from_iter(own.map(event_number_of).collect::<std::collections::BTreeSet<_>>())
    };
    let by_relay = |records: &[_]| ["0", "1", "audit"].map(|name| numbers_sent_by(records, name));
    let records = fixture.reader.read_until("16 events", |it| by_relay(it).concat().len() >= 16);
    assert_eq!(by_relay(records), [vec![0, 2, 4, 6], vec![1, 3, 5, 7], Vec::from_iter(0..8)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_lease_holder_is_fenced_and_stands_by() {
    let mut fixture = Fixture::new().await;
    // Both instances read 2 s behind the present, so that they do not read past the row below while
    // it is being inserted.
    let mut holder = Relay::streaming(&fixture.settings_with_source_option("delay", "2s")).await;
    let mut standby = Relay::start(&fixture.settings_with_source_option("delay", "2s"));
    standby.wait_state("standby").await;

    holder.signal("STOP");
    fixture.insert(1, 0).await;
    standby.wait_state("streaming").await;
    fixture.assert_delivered(&[1]);

    holder.signal("CONT");
    holder.wait_state("standby").await;
    assert!(standby.terminate().await.success());
    holder.wait_state("streaming").await;
}

/// A standby that still reaches Cassandra could take over, although the holder's session goes on.
#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_cannot_renew_its_lease_cancels_its_request() {
    let extra_yaml = "";
    let mut node = PrivateCassandra::start(extra_yaml).await;
    let keyspace = Keyspace::create_on(&node.address(), "'dc1': 1", SessionBuilder::new()).await;
    let fixture = Fixture::for_keyspace(keyspace).await;
    // This receiver never responds, and the sink's timeout outlasts the test.
    let receiver = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", receiver.local_addr().unwrap());
    let settings = fixture
        .settings_with_source_option("lease", "15s")
        .with("sinks", json!({"events": {"http": {"url": url, "timeout": "10m"}}}))
        .with("routes", json!([{"sink": "events"}]));
    run_successfully(&settings, "init --create-table");
    fixture.insert(1, 0).await;
    let _relay = Relay::streaming(&settings).await;

    // The sink also opens connections only to test the address, and sends nothing on those.
    let mut request = with_stall_timeout("the request", async {
        loop {
            let (mut connection, _) = receiver.accept().await.unwrap();
            if connection.read_u8().await.is_ok() {
                return connection;
            }
        }
    })
    .await;
    node.stop_with_signal("KILL").await;
    let mut rest = Vec::new();
    with_stall_timeout("the end of the connection", request.read_to_end(&mut rest)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn old_rows_of_an_added_partition_are_delivered() {
    let mut fixture = Fixture::new().await;
    let first = fixture.insert(1, 0).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.wait_committed("billing", &first).await;
    relay.terminate().await;

    // This row is older than the relay's position, and is in a partition that is not configured
    // yet.
    fixture.keyspace.insert(OutboxRow { partition: 5, ..OutboxRow::aged(2, 5, 7200) }).await;
    // Partitions count from 0, so `check` advises at least six.
    assert_contains_all(
        &run_successfully(&fixture.settings, "check"),
        &["partition 5", "at least 6"],
    );
    assert_fails_with(&fixture.settings, "audit", &["partition 5"]);
    let _relay = Relay::streaming(&fixture.settings_with_source_option("partitions", 6)).await;
    fixture.assert_delivered(&[1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_rows_are_counted_and_can_be_resent() {
    let mut fixture = Fixture::without_group().await;
    fixture.keyspace.insert(OutboxRow::aged(1, 0, 300)).await;
    let output = run_successfully(&fixture.settings, "init --existing skip");
    assert_contains_all(&output, &["1 row of topic orders"]);
    let _relay = Relay::streaming(&fixture.settings).await;
    // `init` has printed the `resend` command that sends the skipped rows.
    for command in code_spans(&output) {
        Relay::run_command_line(&fixture.settings, &command);
    }
    fixture.assert_delivered(&[1]);
}
