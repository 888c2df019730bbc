//! Which events are sent again, and where to.

use super::{MARKER, Scene, resend, try_resend, wait_done};
use crate::postgres::polling::PolledOutbox;
use crate::support::{Reader, Record, Relay, Server, listed, wait_while_moving};

quick!(the_later_events_of_a_key_follow_the_chosen_one);
on_postgres!(
    one_event_alone_is_not_sent_to_a_compacted_topic,
    events_are_chosen_by_time_and_sent_to_another_topic,
    what_is_asked_for_without_a_relay_is_done_when_one_starts,
    a_canceled_request_ends_with_whole_keys,
    a_key_with_parked_events_is_left_out,
    another_key_with_the_same_ids_is_not_resent,
    an_event_whose_time_is_refused_holds_up_no_other,
    a_relay_that_polls_its_tables_sends_events_again
);

/// Numbers of the records that were sent again, in a topic of one partition or of one key.
fn again(reader: &mut Reader, topic: &str) -> Vec<u32> {
    let marked = |it: &&Record| it.topic == topic && it.header(MARKER).is_some();
    let number = |it: &Record| {
        let payload: serde_json::Value = serde_json::from_str(it.text()).unwrap();
        payload["n"].as_u64().unwrap().try_into().unwrap()
    };
    reader.read_to_end().iter().filter(marked).map(number).collect()
}

async fn the_later_events_of_a_key_follow_the_chosen_one(server: Server) {
    let scene = Scene::new(server, "follow").await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.write("order", "a", 1..=4).await;
    scene.write("order", "b", 5..=6).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(6);
    let id = scene.database.id(2).await;
    let before = scene.database.confirmed().await;
    let said = resend(&scene.settings, &["--id", &id, "--dry-run"]);
    assert!(said.contains("3 events of 1 key"), "{said}");
    let said = resend(&scene.settings, &["--id", &id]);
    assert!(said.contains("3 of 3 events") && said.contains("done"), "{said}");
    assert_eq!(again(&mut reader, &scene.topics.name("order")), [2, 3, 4]);
    assert!(scene.database.confirmed().await >= before);
    let said = try_resend(&scene.settings, &["--key", "nobody"]).unwrap_err();
    assert!(said.contains("no event"), "{said}");
}

async fn another_key_with_the_same_ids_is_not_resent(server: Server) {
    let scene = Scene::new(server, "same_ids").await;
    let table =
        "ALTER TABLE outbox DROP CONSTRAINT outbox_pkey, ADD PRIMARY KEY (aggregate_id, id)";
    scene.database.sql().run(table).await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.write("order", "a", 1..=2).await;
    let copy = r#"INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload) SELECT id, 'order', 'b', type, '{"n": 3}' FROM outbox"#;
    scene.database.sql().run(copy).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(4);
    resend(&scene.settings, &["--key", "a"]);
    assert_eq!(again(&mut reader, &scene.topics.name("order")), [1, 2]);
}

async fn one_event_alone_is_not_sent_to_a_compacted_topic(server: Server) {
    let scene = Scene::new(server, "alone").await;
    scene.topics.configure("payment", &[("cleanup.policy", "compact")]).await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.write("order", "a", 1..=3).await;
    scene.write("payment", "a", 4..=6).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(6);
    let order = scene.database.id(2).await;
    let payment = scene.database.id(5).await;
    resend(&scene.settings, &["--id", &order, "--only"]);
    assert_eq!(again(&mut reader, &scene.topics.name("order")), [2]);
    let said = try_resend(&scene.settings, &["--id", &payment, "--only"]).unwrap_err();
    assert!(
        said.contains("is compacted") && said.contains(&scene.topics.name("payment")),
        "{said}"
    );
    resend(&scene.settings, &["--id", &payment]);
    assert_eq!(again(&mut reader, &scene.topics.name("payment")), [5, 6]);
}

async fn events_are_chosen_by_time_and_sent_to_another_topic(server: Server) {
    let scene = Scene::new(server, "time").await;
    scene.topics.create("rebuild", 1, 1, &[]).await;
    let _relay = Relay::streaming(&scene.settings).await;
    // One key for each: of one key, the later ones would follow.
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
                  SELECT 'order', n, 'happened', jsonb_build_object('n', n),
                         '2026-01-01 00:00+00'::timestamptz + n * interval '1 hour'
                  FROM generate_series(1, 9) AS n";
    scene.database.sql().run(insert).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(9);
    let topic = scene.topics.name("rebuild");
    let until = "2026-01-01T06:00:00+01:00";
    let span = ["--since", "2026-01-01 03:00", "--until", until, "--to-topic", &topic];
    resend(&scene.settings, &span);
    let mut sent = again(&mut reader, &topic);
    sent.sort_unstable();
    assert_eq!(sent, [3, 4]);
    assert!(again(&mut reader, &scene.topics.name("order")).is_empty());
}

async fn what_is_asked_for_without_a_relay_is_done_when_one_starts(server: Server) {
    let scene = Scene::new(server, "later").await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.write("order", "a", 1..=3).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(3);
    assert!(relay.terminate().await.success());
    let said = resend(&scene.settings, &["--key", "order/a", "--no-wait"]);
    assert!(said.contains("pending until a relay is started"), "{said}");
    let said = try_resend(&scene.settings, &["--all"]).unwrap_err();
    assert!(said.contains("already"), "{said}");
    let said = try_resend(&scene.settings, &[]).unwrap_err();
    assert!(said.contains("0 of 3 events") && said.contains("`pgoutbox run"), "{said}");
    let _relay = Relay::streaming(&scene.settings).await;
    wait_done(&scene.database).await;
    assert_eq!(again(&mut reader, &scene.topics.name("order")), [1, 2, 3]);
}

/// Most of it is never sent, and of each key all or nothing.
async fn a_canceled_request_ends_with_whole_keys(server: Server) {
    let scene = Scene::new(server, "cancel").await;
    let _relay = Relay::streaming(&scene.settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  SELECT 'order', n / 10, 'happened', jsonb_build_object('n', n)
                  FROM generate_series(0, 999) AS n";
    scene.database.sql().run(insert).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(1000);
    resend(&scene.settings, &["--all", "--rate", "20", "--no-wait"]);
    reader.read_count(1001);
    let said = resend(&scene.settings, &["--cancel"]);
    assert!(said.contains("canceled"), "{said}");
    let mut sent = again(&mut reader, &scene.topics.name("order"));
    sent.sort_unstable();
    assert!(!sent.is_empty() && sent.len() < 1000, "{}", sent.len());
    for key in sent.chunks(10) {
        assert!(key.iter().copied().eq(key[0]..key[0] + 10) && key[0] % 10 == 0, "{key:?}");
    }
}

async fn a_relay_that_polls_its_tables_sends_events_again(server: Server) {
    let PolledOutbox { database, topics, settings } = PolledOutbox::create(server, "polled").await;
    let _relay = Relay::streaming(&settings).await;
    for n in 1..=3 {
        database.insert("order", "a", n).await;
    }
    let mut reader = Reader::new(&topics);
    let first = reader.read_count(3)[1].clone();
    resend(&settings, &["--id", &database.id(2).await]);
    assert_eq!(again(&mut reader, &topics.name("order")), [2, 3]);
    let copy = &reader.records()[3];
    assert_eq!((copy.text(), copy.timestamp), (first.text(), first.timestamp));
}

/// Its parked events come later, and with them the newest.
async fn a_key_with_parked_events_is_left_out(server: Server) {
    let scene = Scene::new(server, "parked").await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.write("order", "a", 1..=2).await;
    scene.write("order", "b", 3..=4).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(4);
    scene.topics.configure("order", &[("max.message.bytes", "2000")]).await;
    let big = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
               VALUES ('order', 'a', 'happened', jsonb_build_object('n', 5, 'p', repeat('p', 3000)))";
    scene.database.sql().run(big).await;
    wait_while_moving("an event to be parked", async || {
        let parked = listed(&scene.settings, &[]).len();
        if parked == 1 { Ok(()) } else { Err(parked) }
    })
    .await;
    let said = resend(&scene.settings, &["--all"]);
    assert!(said.contains("skipped") && said.contains("1 key"), "{said}");
    assert_eq!(again(&mut reader, &scene.topics.name("order")), [3, 4]);
}

/// Its topic took it once, and would not today.
async fn an_event_whose_time_is_refused_holds_up_no_other(server: Server) {
    let scene = Scene::new(server, "untimely").await;
    let _relay = Relay::streaming(&scene.settings).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
                  SELECT 'order', n, 'happened', jsonb_build_object('n', n),
                         now() - CASE n WHEN 5 THEN interval '9 days' ELSE '0' END
                  FROM generate_series(1, 9) AS n";
    scene.database.sql().run(insert).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(9);
    scene.topics.configure("order", &[("message.timestamp.before.max.ms", "86400000")]).await;
    let said = resend(&scene.settings, &["--all"]);
    let old = "SELECT id FROM outbox WHERE payload->>'n' = '5'";
    let old = scene.database.sql().value(old).await.unwrap();
    for part in ["8 of 9 events", "1 event\n", &old, "message.timestamp.before.max.ms", "done"] {
        assert!(said.contains(part), "{part}: {said}");
    }
    let mut sent = again(&mut reader, &scene.topics.name("order"));
    sent.sort_unstable();
    assert_eq!(sent, [1, 2, 3, 4, 6, 7, 8, 9]);
}
