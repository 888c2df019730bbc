//! Tests that commands cover every shard of a set, unless `--shard` selects one.

use serde_json::Value;

use super::{Fixture, run_command};
use crate::support::{Reader, Server, list_parked, skip_parked, wait_until};

in_fast_suite!(resend_reaches_every_shard);
on_postgres!(
    status_succeeds_only_if_every_shard_runs,
    check_finds_a_fault_in_any_shard,
    parked_lists_and_skips_the_events_of_every_shard,
    verify_compares_the_events_of_every_shard,
    drop_removes_the_whole_set_and_no_single_member
);

async fn status_succeeds_only_if_every_shard_runs(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    let set = fixture.init_set(2);
    let mut first = set.start_shard(0);
    first.wait_state("streaming").await;
    let output = run_command(&set.settings, "status", &["--json"]).unwrap_err();
    // Parse only the leading JSON value, because an error message may follow it.
    let status: Value =
        serde_json::Deserializer::from_str(&output).into_iter().next().unwrap().unwrap();
    let shards = &status["shards"];
    assert_eq!([&shards[0]["running"], &shards[1]["running"]], [true, false], "{status}");
    assert_eq!(shards[0]["status"]["state"], "streaming");
    assert_eq!(shards[1]["slot"], fixture.slot_name(1, 2));
    run_command(&set.settings, "status", &["--shard", "0"]).unwrap();

    let mut second = set.start_shard(1);
    second.wait_state("streaming").await;
    run_command(&set.settings, "status", &[]).unwrap();
}

async fn check_finds_a_fault_in_any_shard(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    fixture.topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let set = fixture.init_set(2);
    run_command(&set.settings, "check", &[]).unwrap();

    // A shard's publication has the same name as its slot.
    let publication = fixture.slot_name(1, 2);
    fixture.database.sql().run(&format!("DROP PUBLICATION {publication}")).await;
    let output = run_command(&set.settings, "check", &[]).unwrap_err();
    assert!(output.contains(&publication), "{output}");
    run_command(&set.settings, "check", &["--shard", "0"]).unwrap();
}

async fn parked_lists_and_skips_the_events_of_every_shard(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    let set = fixture.init_set(2);
    fixture.insert_oversized_in_shard(0, 2, /* event number */ 1).await;
    fixture.insert_oversized_in_shard(1, 2, /* event number */ 2).await;
    let _relays = set.start_all_and_wait().await;
    fixture.database.wait_parked([1, 2]).await;
    assert_eq!(list_parked(&set.settings, &[]).len(), 2);
    assert_eq!(list_parked(&set.settings, &["--shard", "1"]).len(), 1);

    // A resend omits the keys that have a rejected event parked. Nothing is left to send, so it
    // fails, and counts both shards' events.
    let plan = run_command(&set.settings, "resend", &["--all"]).unwrap_err();
    assert!(plan.contains("2 events whose key has parked events"), "{plan}");

    skip_parked(
        &set.settings,
        &[&fixture.database.event_id(1).await, &fixture.database.event_id(2).await],
    );
    fixture.database.wait_parked([]).await;
    assert_eq!(fixture.database.parked_numbers("skipped").await, [1, 2]);
}

async fn resend_reaches_every_shard(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    let set = fixture.init_set(2);
    fixture.insert_in_shard(0, 2, /* event number */ 1).await;
    fixture.insert_in_shard(1, 2, /* event number */ 2).await;
    let _relays = set.start_all_and_wait().await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(2);

    let plan =
        run_command(&set.settings, "resend", &["--all", "--shard", "1", "--dry-run"]).unwrap();
    assert!(plan.contains("1 event to") && plan.contains("only 1 of its 2 shards"), "{plan}");
    // With `--strict`, the command fails unless every selected event is sent.
    let plan = run_command(&set.settings, "resend", &["--all", "--strict"]).unwrap();
    assert!(plan.contains(&format!("2 events to `{}`", fixture.topics.name("order"))), "{plan}");
    let resent = reader.read_to_end().iter().filter(|it| it.header("pgoutbox-resent").is_some());
    let mut resent: Vec<_> = resent.map(crate::support::Record::text).collect();
    resent.sort_unstable();
    assert_eq!(resent, ["{\"n\": 1}", "{\"n\": 2}"]);
}

async fn verify_compares_the_events_of_every_shard(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    let set = fixture.init_set(2);
    fixture.insert_in_shard(0, 2, /* event number */ 1).await;
    fixture.insert_in_shard(1, 2, /* event number */ 2).await;
    let _relays = set.start_all_and_wait().await;
    // Wait until both events have reached Kafka.
    Reader::new(&fixture.topics).read_count(2);

    let verify = |arguments: &[&str]| -> Value {
        let output = run_command(&set.settings, "verify", &[arguments, &["--json"]].concat());
        serde_json::from_str(&output.unwrap()).unwrap()
    };
    wait_until("both events to be compared", async || (verify(&[])["events"] == 2).then_some(()))
        .await;
    // `unknown` counts the records that match no row.
    assert_eq!(verify(&[])["unknown"]["count"], 0);
    assert_eq!(verify(&["--shard", "1"])["events"], 1);
}

async fn drop_removes_the_whole_set_and_no_single_member(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    let set = fixture.init_set(2);
    // `drop` must refuse to remove only one shard's slot. `admin_command` is like `run_command`,
    // but connects as the administrator.
    let before = fixture.slots_publications_and_states().await;
    fixture
        .admin_command(&set.settings, "drop", &["--slot", &fixture.slot_name(1, 2)])
        .unwrap_err();
    assert_eq!(fixture.slots_publications_and_states().await, before);
    fixture.admin_command(&set.settings, "drop", &[]).unwrap();
    assert_eq!(fixture.slots_publications_and_states().await, Vec::<String>::new());
}
