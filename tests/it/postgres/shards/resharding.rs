//! The steps of `pgoutbox reshard`.

use super::{Scene, Set, orders, succeeds, wait_all};
use crate::support::{Database, PrivatePostgres, Reader, Server, first_texts, skip, wait_until};

on_postgres!(
    a_dry_run_changes_nothing,
    reshard_waits_for_a_parked_event,
    a_skipped_event_stays_skipped_in_its_new_shard,
    a_pending_reshard_can_be_cancelled,
    the_new_set_stands_by_until_the_old_one_has_caught_up,
    a_table_polled_by_status_column_is_resharded,
    a_relay_that_reconnects_during_the_handover_does_not_adopt_its_slot,
);

async fn a_dry_run_changes_nothing(server: Server) {
    let scene = Scene::new(server, "wal").await;
    let set = scene.init(1);
    let before = scene.objects().await;
    let said = scene.admin(&set.settings, "reshard", &["--to", "2", "--dry-run"]).unwrap();
    assert!(said.contains('2'), "{said}");
    assert_eq!(scene.objects().await, before);
}

async fn reshard_waits_for_a_parked_event(server: Server) {
    let scene = Scene::new(server, "wal").await;
    let old = scene.init(1);
    let new = scene.set(2);
    scene.insert_oversized(1, 2, 1).await;
    scene.insert(1, 2, 2).await;
    let _old_relays = old.streaming().await;
    scene.database.wait_parked([1, 2]).await;

    let mut reshard = scene.start_reshard(&new);
    reshard.wait_for_log(&["waiting", "parked"]).await;
    skip(&old.settings, &[&scene.database.id(1).await]);
    succeeds(reshard).await;
    assert_eq!(first_texts(Reader::new(&scene.topics).read_count(1)), ["{\"n\": 2}"]);
}

async fn a_skipped_event_stays_skipped_in_its_new_shard(server: Server) {
    let scene = Scene::new(server, "wal").await;
    let old = scene.init(1);
    let new = scene.set(2);
    // The event is written after the new slots, so the new set reads it again.
    leave_pending(&scene, &new).await;
    scene.insert_oversized(1, 2, 1).await;
    let _old_relays = old.streaming().await;
    scene.database.wait_parked([1]).await;
    skip(&old.settings, &[&scene.database.id(1).await]);
    scene.topics.configure("order", &[]).await;
    scene.reshard(&new).await;

    let _new_relays = new.streaming().await;
    scene.insert(1, 2, 2).await;
    assert_eq!(first_texts(Reader::new(&scene.topics).read_count(1)), ["{\"n\": 2}"]);
    let slot = "SELECT string_agg(slot, ' ') FROM pgoutbox.parked WHERE fate = 'skipped'";
    assert_eq!(scene.database.sql().value(slot).await, Some(scene.slot(1, 2)));
}

async fn a_pending_reshard_can_be_cancelled(server: Server) {
    let scene = Scene::new(server, "wal").await;
    let old = scene.init(2);
    let before = scene.objects().await;
    scene.insert(1, 2, 1).await;
    leave_pending(&scene, &scene.set(3)).await;
    assert_ne!(scene.objects().await, before);

    scene.reshard(&old).await;
    assert_eq!(scene.objects().await, before);
    let _relays = old.streaming().await;
    Reader::new(&scene.topics).read_count(1);
}

async fn the_new_set_stands_by_until_the_old_one_has_caught_up(server: Server) {
    let mut scene = Scene::new(server, "wal").await;
    scene.settings = scene.settings.with("monitor.interval", "300ms");
    scene.topics.create("order", 1, 1, &[]).await;
    let old = scene.init(1);
    let new = scene.set(2);
    scene.insert(1, 2, 1).await;
    leave_pending(&scene, &new).await;
    scene.insert(1, 2, 2).await;
    let mut new_relays = new.start_all();
    wait_all(&mut new_relays, "standby").await;
    let mut reader = Reader::new(&scene.topics);
    assert!(reader.read_to_end().is_empty());

    let mut old_relay = old.streaming().await.remove(0);
    wait_until("the gauge of a pending reshard", async || {
        (old_relay.metric("pgoutbox_resharding", &[]).await == Some(1.0)).then_some(())
    })
    .await;
    scene.reshard(&new).await;
    wait_all(&mut new_relays, "streaming").await;
    old_relay.wait_state("halted").await;
    old_relay.wait_for_log(&["2 shards"]).await;
    scene.insert(1, 2, 3).await;
    let records = reader.read_until("three events", |records| first_texts(records).len() == 3);
    assert_eq!(first_texts(records), ["{\"n\": 1}", "{\"n\": 2}", "{\"n\": 3}"]);
}

async fn a_table_polled_by_status_column_is_resharded(server: Server) {
    let scene = Scene::new(server, "table").await;
    let sql = scene.database.sql();
    sql.run("ALTER TABLE outbox DROP xid, ADD processed_at timestamptz").await;
    scene.topics.create("order", 3, 1, &[]).await;
    let old = scene.init(2);
    let new = scene.set(3);
    let _old_relays = old.streaming().await;
    let load = orders().start(&scene.database).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(30);

    scene.reshard(&new).await;
    let _new_relays = new.streaming().await;
    let seen = reader.read_to_end().len();
    reader.read_count(seen + 30);
    scene.assert_delivered(&load.stop().await);
    let marked = "SELECT 1 FROM outbox HAVING bool_and(processed_at IS NOT NULL)";
    wait_until("every row to be marked", async || sql.value(marked).await).await;
}

async fn a_relay_that_reconnects_during_the_handover_does_not_adopt_its_slot(server: Server) {
    // On the shared server, the open transaction would delay the slots of other tests.
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "shards").await;
    let scene = Scene::in_database(database, "wal").await;
    let old = scene.init(1);
    let name = scene.slot(0, 1);
    scene.insert(1, 2, 1).await;
    leave_pending(&scene, &scene.set(2)).await;
    let mut relay = old.streaming().await.remove(0);
    // The lock stops the relay after it has checked the shard count, and before it reads its state.
    let handover = scene.database.connect().await;
    let end = format!(
        "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = '{name}'"
    );
    let is_waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database()
                      AND application_name = 'pgoutbox check' AND wait_event_type = 'Lock'";
    // An earlier query can wait for the lock instead, and the test then tries again.
    // The same holds for a login that rebuilds the catalog cache, which `pg_stat_activity` does not show yet.
    let is_elsewhere = "SELECT 1 FROM pg_locks JOIN pg_database ON pg_database.oid = database
                        WHERE datname = current_database() AND waitstart < now() - interval '5 s'";
    let sql = scene.database.sql();
    for attempt in 1.. {
        handover.run("BEGIN; LOCK pg_publication_rel").await;
        sql.run(&end).await;
        let waiter = format!("{is_waiting} UNION ALL {is_elsewhere}");
        wait_until("the preflight", async || sql.value(&waiter).await).await;
        if sql.value(is_waiting).await.is_some() {
            break;
        }
        handover.run("ROLLBACK").await;
        assert!(attempt < 5, "the relay never reached its preflight: {}", relay.log());
        let is_active =
            format!("SELECT 1 FROM pg_replication_slots WHERE slot_name = '{name}' AND active");
        wait_until("a new walsender", async || sql.value(&is_active).await).await;
        relay.wait_state("streaming").await;
    }
    let switch = format!(
        "DELETE FROM pgoutbox.relay WHERE slot IN ('{name}', '{name}/state');
         UPDATE pgoutbox.relay SET resend = jsonb_set(resend, '{{shard,is_pending}}', 'false')
         WHERE slot LIKE '%/state';
         COMMIT"
    );
    handover.run(&switch).await;

    relay.wait_for_log(&["is relayed by 2 shards"]).await;
    assert!(!scene.objects().await.contains(&format!("state {name}")), "{}", relay.whole_log());
}

/// Kills `reshard` while it waits for the old set, which must be stopped and in WAL mode.
async fn leave_pending(scene: &Scene, to: &Set) {
    let mut reshard = scene.start_reshard(to);
    // This is the padded label of the progress line, and the start of a slot's quoted name. The word alone also appears
    // if a transaction of another test delays the creation of a slot.
    reshard.wait_for_log(&["waiting  `"]).await;
    reshard.kill();
}
