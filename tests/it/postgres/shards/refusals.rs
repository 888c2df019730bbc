//! Tests that shard configurations which would lose or reorder events are refused before anything
//! is created, and that a polling shard halts if its shard column is replaced.
//!
//! The outbox has the identity column `seq`, which is not part of the ordering key.

use serde_json::json;

use super::{Fixture, SOURCE_MODES};
use crate::support::{Server, Settings};

on_postgres!(
    another_count_than_the_stored_one_is_refused,
    another_column_than_the_stored_one_is_refused,
    an_unknown_slot_gets_a_list_of_the_relays,
    a_column_outside_the_ordering_key_is_refused,
    an_unsupported_key_type_is_refused,
    logical_messages_are_refused,
    reshard_refuses_a_custom_row_filter,
    reshard_refuses_a_relay_that_still_streams_messages,
    a_replaced_shard_column_halts_a_poller,
);

async fn another_count_than_the_stored_one_is_refused(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    fixture.init_set(2);
    for count in [1, 3] {
        let set = fixture.configure_set(count);
        assert_refused(&fixture, &set.settings, "init", &[], &["2 shards", "reshard"]).await;
        let mut relay = set.start_shard(0);
        assert_eq!(relay.wait_exit().await.code(), Some(1));
        assert!(relay.whole_log().contains("2 shards"));
    }
}

async fn another_column_than_the_stored_one_is_refused(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    let mut set = fixture.init_set(2);
    set.settings = set.settings.with("source.postgres.shard.column", "aggregate_type");
    assert_refused(&fixture, &set.settings, "init", &[], &["aggregate_id", "aggregate_type"]).await;
    let mut relay = set.start_shard(0);
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    assert!(relay.whole_log().contains("aggregate_id"));
}

/// The fix must name the `slot` of the configuration, which lacks the suffix of a shard's slot,
/// and name it only once.
async fn an_unknown_slot_gets_a_list_of_the_relays(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    let mut set = fixture.init_set(2);
    let name = fixture.database.name();
    set.settings = set.settings.with("source.postgres.slot", "unrelated");
    let mut relay = set.start_shard(0);
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    let output = relay.whole_log();
    assert!(output.contains(&format!("this database's relays (`{name}`)")), "{output}");
}

async fn a_column_outside_the_ordering_key_is_refused(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    let settings = fixture.configure_set(2).settings.with("source.postgres.shard.column", "seq");
    assert_refused(&fixture, &settings, "init", &[], &["seq", "ordering key"]).await;
}

async fn an_unsupported_key_type_is_refused(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    fixture
        .database
        .sql()
        .run("ALTER TABLE outbox ALTER aggregate_id TYPE numeric USING NULL")
        .await;
    assert_refused(
        &fixture,
        &fixture.configure_set(2).settings,
        "init",
        &[],
        &["aggregate_id", "type"],
    )
    .await;
}

/// Shards divide events with the row filters of their publications, which do not apply to logical
/// messages. The test replaces the fixture's route, which reads the column `created_at` that a
/// logical message does not have.
async fn logical_messages_are_refused(server: Server) {
    let mut fixture = Fixture::new(server, "wal").await;
    fixture.settings = fixture
        .settings
        .with("source.postgres.messages", json!([{"prefix": "outbox"}]))
        .with("routes", json!([{"sink": "events", "topic": "unused"}]));
    assert_refused(
        &fixture,
        &fixture.configure_set(2).settings,
        "init",
        &[],
        &["messages", "shard"],
    )
    .await;
    let set = fixture.init_set(1);
    assert_refused(&fixture, &set.settings, "reshard", &["--to", "2"], &["messages"]).await;
}

/// Each shard's publication gets a row filter that selects the shard's keys, so the user's own
/// filter would be lost.
async fn reshard_refuses_a_custom_row_filter(server: Server) {
    for mode in SOURCE_MODES {
        let fixture = Fixture::new(server, mode).await;
        let create = format!(
            "CREATE PUBLICATION {} FOR TABLE outbox WHERE (type <> 'audit') WITH (publish = 'insert')",
            fixture.database.name()
        );
        fixture.database.sql().run(&create).await;
        let set = fixture.init_set(1);
        assert_refused(&fixture, &set.settings, "reshard", &["--to", "2"], &["row filter"]).await;
    }
}

/// The configuration no longer has `messages`, but the stored state still says that the relay
/// streams logical messages.
async fn reshard_refuses_a_relay_that_still_streams_messages(server: Server) {
    let fixture = Fixture::new(server, "wal").await;
    let without_messages =
        fixture.settings.clone().with("routes", json!([{"sink": "events", "topic": "unused"}]));
    let with_messages =
        without_messages.clone().with("source.postgres.messages", json!([{"prefix": "outbox"}]));
    fixture.admin_command(&with_messages, "init", &[]).unwrap();
    assert_refused(
        &fixture,
        &without_messages,
        "reshard",
        &["--to", "2", "--dry-run"],
        &["prefix `outbox`"],
    )
    .await;
}

async fn a_replaced_shard_column_halts_a_poller(server: Server) {
    let fixture = Fixture::new(server, "table").await;
    let mut relay = fixture.init_set(2).start_shard(0);
    relay.wait_state("streaming").await;

    let swap = "ALTER TABLE outbox RENAME aggregate_id TO old_id; ALTER TABLE outbox ADD aggregate_id text";
    fixture.database.sql().run(swap).await;
    relay.wait_state("halted").await;
    relay.wait_for_log(&["was replaced or converted"]).await;

    // Resharding to a single relay, which needs no shard column, still works.
    let merged = fixture.configure_set(1);
    fixture.reshard(&merged).await;
    fixture.assert_no_other_set_remains(&merged).await;
}

/// Asserts that the command fails with an error that contains all of `words`, and creates no slot,
/// publication or state.
async fn assert_refused(
    fixture: &Fixture,
    settings: &Settings,
    command: &str,
    arguments: &[&str],
    words: &[&str],
) {
    let before = fixture.slots_publications_and_states().await;
    let error = fixture.admin_command(settings, command, arguments).unwrap_err();
    assert!(words.iter().all(|word| error.contains(word)), "one of {words:?} is missing: {error}");
    assert_eq!(fixture.slots_publications_and_states().await, before);
}
