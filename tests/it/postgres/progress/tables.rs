//! Tests that no event is lost or reordered when tables join or leave the configuration or the publication, or are renamed.
//!
//! A *tenant* is a table that the relay finds through a pattern, such as `public.outbox*`.
//!
//! The fixture's outbox has the order column `seq` and the transaction ID column `xid`. Event `n` has the payload `n`,
//! and all numbered events belong to one aggregate.
//! In SQL, `$name` stands for the shared name of the test's database, relay role, slot and publication.
//! In the stored state, `registry` has one entry per table, which has a `pin` until the table's gap is backfilled.

use std::time::Duration;

use serde_json::{Value, json};

use super::scene::{PUBLISH, Scene, UNPUBLISH, Verdict, delivers, equal, event};
use crate::support::{Relay, typed};

// `unless "fault"` also runs the scenario with that sabotage enabled, and requires it to fail.
scenarios!(
    a_publication_gap_is_backfilled unless "never_pin",
    no_row_overtakes_a_brief_gap unless "skip_gate",
    a_tenant_is_sent_from_its_first_row unless "trust_new_tables",
    an_unordered_gap_is_reported_until_recover unless "backfill_unordered",
    a_table_added_during_a_rollout_is_owed_from_init,
    run_with_init_sends_an_added_table_from_its_first_row,
    an_unlogged_partition_is_a_gap,
    no_row_overtakes_a_gap_while_a_column_is_missing,
    no_row_overtakes_a_gap_during_a_drain,
    no_row_overtakes_a_gap_while_its_table_is_renamed,
    no_row_overtakes_a_gap_that_is_detected_after_a_rename,
    a_replaced_table_delivers_its_backlog,
    a_new_tenant_is_read_under_its_current_name,
    a_gap_that_cannot_be_stored_is_reported_as_blocking,
    a_backlog_survives_the_rename_of_its_table_and_payload_column,
    another_relays_tenant_is_kept_until_it_is_pruned,
    a_relay_without_events_does_not_block_cleaning,
);

const CREATE: &str =
    "CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL); GRANT SELECT ON outbox_2 TO $name";

async fn a_publication_gap_is_backfilled(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    for statement in
        [&event("outbox", 1), UNPUBLISH, &event("outbox", 2), PUBLISH, &event("outbox", 3)]
    {
        fixture.run(statement).await;
    }
    let relay = fixture.start().await;
    delivers(&relay, &[1, 2, 3]).await?;
    fixture.wait_cleaned("outbox").await;
    Ok(())
}

async fn no_row_overtakes_a_brief_gap(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    let relay = fixture.start().await;
    fixture.insert(1).await;
    delivers(&relay, &[1]).await?;
    fixture.run(&[UNPUBLISH, &event("outbox", 2), PUBLISH, &event("outbox", 3)].join(";")).await;
    delivers(&relay, &[1, 2, 3]).await
}

async fn a_tenant_is_sent_from_its_first_row(mut fixture: Scene) -> Verdict {
    fixture.set("tables", json!(["public.outbox*"]));
    fixture.admin(&["init"]);
    let relay = fixture.start().await;
    fixture
        .run(
            &[CREATE, &event("outbox_2", 1), "ALTER PUBLICATION $name ADD TABLE outbox_2"]
                .join(";"),
        )
        .await;
    fixture.run(&event("outbox_2", 2)).await;
    delivers(&relay, &[1, 2]).await
}

/// Without an order column, the relay cannot backfill automatically, so it keeps streaming and reports the gap.
async fn an_unordered_gap_is_reported_until_recover(fixture: Scene) -> Verdict {
    fixture.run("ALTER TABLE outbox DROP seq").await;
    fixture.admin(&["init"]);
    fixture.run(&[UNPUBLISH, &event("outbox", 1), PUBLISH].join(";")).await;
    fixture.insert(2).await;
    let mut relay = fixture.start().await;
    delivers(&relay, &[2]).await?;

    // Both rows count as unprocessed, although event 2 was streamed.
    let status = relay
        .wait_status("the alert", |status| {
            status["alerts"].to_string().contains("PgoutboxTableGap")
        })
        .await;
    let gap = &status["monitor"]["gaps"][0];
    assert_eq!((&gap["table"], &gap["rows"]), (&json!("public.outbox"), &json!(2)));
    for command in ["status", "check"] {
        let output =
            String::from_utf8(Relay::command(&fixture.settings, command, &[]).stdout).unwrap();
        assert!(
            output.lines().any(|line| line.contains("public.outbox") && line.contains(" 2 ")),
            "{output}"
        );
        assert!(output.contains("pgoutbox recover"), "{output}");
    }
    equal(&fixture.clean("outbox").await, &[1, 2])?;

    Relay::follow(&fixture.settings, &typed(gap["fix"].as_str().unwrap())[0]);
    relay.wait_status("the gap to close", |status| status["monitor"]["gaps"] == json!([])).await;
    delivers(&relay, &[2, 1]).await
}

/// `init` skips event 1. The old relay does not know the new table and confirms past event 2, which retention must keep
/// and the next relay must send.
async fn a_table_added_during_a_rollout_is_owed_from_init(mut fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    let mut old_relay = fixture.start().await;
    fixture.run(&[CREATE, &event("outbox_2", 1)].join(";")).await;
    fixture.set("tables", json!(["public.outbox", "public.outbox_2"]));
    fixture.admin(&["init"]);
    fixture.run(&event("outbox_2", 2)).await;
    fixture.fill(1).await;
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
    assert!(old_relay.terminate().await.success());

    equal(&fixture.clean("outbox_2").await, &[2])?;
    fixture.run(&event("outbox_2", 3)).await;
    delivers(&fixture.start().await, &[2, 3]).await
}

/// Retention keeps a row that a second relay has not processed. Removing the table from that relay's configuration is
/// not enough to release the row; that takes `init --prune`.
async fn another_relays_tenant_is_kept_until_it_is_pruned(mut fixture: Scene) -> Verdict {
    let second_without_pattern = fixture.second_relay();
    fixture.set("tables", json!(["public.outbox*"]));
    let (succeeded, _) = fixture.try_as(&fixture.second_relay(), &["init"]);
    assert!(succeeded);
    fixture.run(&[CREATE, &event("outbox_2", 1)].join(";")).await;
    fixture.admin(&["init"]);
    equal(&fixture.clean("outbox_2").await, &[1])?;

    let (succeeded, _) = fixture.try_as(&second_without_pattern, &["init"]);
    assert!(succeeded);
    equal(&fixture.clean("outbox_2").await, &[1])?;

    let (succeeded, _) = fixture.try_as(&second_without_pattern, &["init", "--prune"]);
    assert!(succeeded);
    equal(&fixture.clean("outbox_2").await.len(), &0)
}

/// The second relay's row filter matches no row, but its stored progress, the snapshot `published_to`, must still advance.
async fn a_relay_without_events_does_not_block_cleaning(fixture: Scene) -> Verdict {
    fixture.run("CREATE PUBLICATION second FOR TABLE outbox WHERE (type = 'other') WITH (publish = 'insert')").await;
    let second = fixture.second_relay();
    fixture.admin(&["init"]);
    let (succeeded, _) = fixture.try_as(&second, &["init"]);
    assert!(succeeded);
    let relay = fixture.start().await;
    let quiet = Relay::streaming(&second).await;

    fixture.insert(1).await;
    delivers(&relay, &[1]).await?;
    fixture.wait_for("SELECT bool_and(pg_visible_in_snapshot(xid, published_to)) FROM outbox, pgoutbox.relay").await;
    fixture.wait_cleaned("outbox").await;

    // Both relays must then become idle: one relay's writes of its state must not cause writes by the other.
    fixture.wait_for("SELECT max(updated_at) < now() - interval '6 s' FROM pgoutbox.relay").await;
    equal(&quiet.printed().len(), &0)
}

async fn run_with_init_sends_an_added_table_from_its_first_row(mut fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    fixture.run(&[CREATE, &event("outbox_2", 1)].join(";")).await;
    fixture.set("tables", json!(["public.outbox", "public.outbox_2"]));
    fixture.set("url", fixture.database.admin_url());
    let mut relay = Relay::start_with(&fixture.settings, &["--init"], &[]);
    relay.wait_state("streaming").await;
    fixture.run(&event("outbox_2", 2)).await;
    delivers(&relay, &[1, 2]).await
}

/// Event 1 goes to an unlogged partition, so it never reaches the slot.
async fn an_unlogged_partition_is_a_gap(fixture: Scene) -> Verdict {
    // The published table first becomes a partition, so `init` must publish its new parent.
    fixture.run(
        "ALTER PUBLICATION $name SET (publish_via_partition_root = true); ALTER TABLE outbox RENAME TO old;
         CREATE TABLE outbox (LIKE old INCLUDING DEFAULTS) PARTITION BY LIST (seq); ALTER TABLE outbox ATTACH PARTITION old DEFAULT",
    ).await;
    fixture.admin(&["init"]);
    let mut relay = fixture.start().await;

    fixture.run("CREATE UNLOGGED TABLE fast PARTITION OF outbox FOR VALUES IN (1)").await;
    fixture.insert(1).await;
    let status = relay.wait_status("a halt", |status| status["state"] == "halted").await;
    fixture.insert(2).await;
    equal(&fixture.clean("outbox").await, &[1, 2])?;
    fixture.run(&typed(status["fix"].as_str().unwrap())[0]).await;
    delivers(&relay, &[1, 2]).await
}

async fn no_row_overtakes_a_gap_while_a_column_is_missing(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    obstruct_backfill(
        fixture,
        "ALTER TABLE outbox RENAME payload TO body",
        "ALTER TABLE outbox RENAME body TO payload",
    )
    .await
}

/// A relay that switches to polling first drains its slot, which means that it delivers the events that are left in it.
async fn no_row_overtakes_a_gap_during_a_drain(mut fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    fixture.set("mode", "table");
    obstruct_backfill(fixture, UNPUBLISH, PUBLISH).await
}

async fn no_row_overtakes_a_gap_while_its_table_is_renamed(mut fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    let mut relay = start_obstructed(&fixture, "ALTER TABLE outbox RENAME payload TO body").await;
    fixture.wait_for_state("registry @? '$.tables.*.pin'").await;
    fixture
        .run("ALTER TABLE outbox RENAME body TO payload; ALTER TABLE outbox RENAME TO events")
        .await;
    relay
        .wait_status("the new name or an event", |status| {
            status["reason"].to_string().contains("was renamed") || status["events_received"] != 0
        })
        .await;

    fixture.set("tables", json!(["public.events"]));
    relay.reload(&fixture.settings);
    delivers(&relay, &[1, 2]).await
}

async fn no_row_overtakes_a_gap_that_is_detected_after_a_rename(mut fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    let mut relay = fixture.start().await;
    let rename = "ALTER TABLE outbox RENAME TO events";
    fixture
        .run(&[UNPUBLISH, &event("outbox", 1), PUBLISH, &event("outbox", 2), rename].join(";"))
        .await;
    fixture.wait_for_state("registry @? '$.tables.*.pin'").await;
    relay
        .wait_status("the new name", |status| status["reason"].to_string().contains("was renamed"))
        .await;

    fixture.set("tables", json!(["public.events"]));
    relay.reload(&fixture.settings);
    delivers(&relay, &[1, 2]).await
}

async fn a_replaced_table_delivers_its_backlog(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    fixture.insert(1).await;
    fixture
        .run(
            "ALTER TABLE outbox RENAME TO replaced; CREATE TABLE outbox (LIKE replaced INCLUDING ALL);
             GRANT SELECT ON outbox TO $name; ALTER PUBLICATION $name SET TABLE outbox",
        )
        .await;
    delivers(&fixture.start().await, &[1]).await
}

async fn a_new_tenant_is_read_under_its_current_name(mut fixture: Scene) -> Verdict {
    fixture.set("tables", json!(["public.outbox*"]));
    fixture.admin(&["init"]);
    let relay = fixture.start().await;
    fixture.run(&format!("{CREATE}; ALTER PUBLICATION $name ADD TABLE outbox_2")).await;
    fixture
        .wait_for_state("registry::text ~ 'outbox_2' AND NOT registry @? '$.tables.*.pin'")
        .await;

    let rename = "ALTER TABLE outbox_2 RENAME TO outbox_3";
    let rename_back = "ALTER TABLE outbox_3 RENAME TO outbox_2";
    fixture
        .run(&[rename, &event("outbox_3", 1), rename_back, &event("outbox_2", 2)].join(";"))
        .await;
    delivers(&relay, &[1, 2]).await?;
    equal(&relay.log().contains("created and renamed"), &true)
}

async fn a_gap_that_cannot_be_stored_is_reported_as_blocking(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    let mut relay = fixture.start().await;
    fixture.run("REVOKE UPDATE ON pgoutbox.relay FROM $name").await;
    fixture.run(&[UNPUBLISH, &event("outbox", 1), PUBLISH, &event("outbox", 2)].join(";")).await;
    let is_blocked = |status: &Value| {
        status["state"] == "blocked" && status["reason"].to_string().contains("pgoutbox.relay")
    };
    relay.wait_status("the failed write", is_blocked).await;

    // The relay retries every 500 ms, and must report `blocked` throughout several retries.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(150)).await;
        equal(&relay.status().await.is_some_and(|status| is_blocked(&status)), &true)?;
    }

    fixture.run("GRANT UPDATE ON pgoutbox.relay TO $name").await;
    delivers(&relay, &[1, 2]).await
}

async fn a_backlog_survives_the_rename_of_its_table_and_payload_column(
    mut fixture: Scene,
) -> Verdict {
    fixture.admin(&["init"]);
    fixture.insert(1).await;
    fixture
        .run("ALTER TABLE outbox RENAME payload TO body; ALTER TABLE outbox RENAME TO events")
        .await;
    fixture.run(&event("events", 2).replace("payload", "body")).await;

    // In the WAL, event 1 has the column `payload`, and event 2 has `body`. With the new name, the relay halts at event 1.
    let tables_with_payload_column =
        |payload| json!([{"table": "public.events", "columns": {"payload": payload}}]);
    fixture.set("tables", tables_with_payload_column("body"));
    let mut relay = Relay::start(&fixture.settings);
    let is_halted = |status: &serde_json::Value| status["state"] == "halted";
    let status = relay
        .wait_status("a halt or an event", |status| {
            is_halted(status) || status["events_received"].as_u64().is_some_and(|count| count > 0)
        })
        .await;
    equal(&status["state"], "halted")?;
    relay.terminate().await;

    // With the old name, it delivers event 1 and halts at event 2.
    fixture.set("tables", tables_with_payload_column("payload"));
    let mut relay = Relay::start(&fixture.settings);
    delivers(&relay, &[1]).await?;
    relay.wait_status("the newer row", is_halted).await;
    relay.terminate().await;

    fixture.set("tables", tables_with_payload_column("body"));
    delivers(&Relay::start(&fixture.settings), &[2]).await
}

/// Checks that a streamed event waits for an earlier one whose backfill `obstacle_sql` blocks, until `repair_sql` has run.
async fn obstruct_backfill(fixture: Scene, obstacle_sql: &str, repair_sql: &str) -> Verdict {
    let relay = start_obstructed(&fixture, obstacle_sql).await;
    fixture.run(repair_sql).await;
    delivers(&relay, &[1, 2]).await
}

/// Leaves event 1 in a gap and event 2 in the slot, and runs `obstacle_sql`, which prevents the backfill.
/// Then starts a relay, and waits until it is blocked or has received an event.
async fn start_obstructed(fixture: &Scene, obstacle_sql: &str) -> Relay {
    for statement in [UNPUBLISH, &event("outbox", 1), PUBLISH, &event("outbox", 2), obstacle_sql] {
        fixture.run(statement).await;
    }
    let mut relay = Relay::start(&fixture.settings);
    relay
        .wait_status("a stall or an event", |status| {
            status["state"] == "blocked" || status["events_received"] != 0
        })
        .await;
    relay
}
