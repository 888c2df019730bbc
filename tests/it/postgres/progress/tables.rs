//! Tables that join or leave the configuration or the publication.

use std::time::Duration;

use serde_json::{Value, json};

use super::scene::{PUBLISH, Scene, UNPUBLISH, Verdict, delivers, equal, event};
use crate::support::{Relay, typed};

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

async fn a_publication_gap_is_backfilled(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    for statement in
        [&event("outbox", 1), UNPUBLISH, &event("outbox", 2), PUBLISH, &event("outbox", 3)]
    {
        scene.run(statement).await;
    }
    let relay = scene.start().await;
    delivers(&relay, &[1, 2, 3]).await?;
    scene.wait_cleaned("outbox").await;
    Ok(())
}

async fn no_row_overtakes_a_brief_gap(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let relay = scene.start().await;
    scene.insert(1).await;
    delivers(&relay, &[1]).await?;
    scene.run(&[UNPUBLISH, &event("outbox", 2), PUBLISH, &event("outbox", 3)].join(";")).await;
    delivers(&relay, &[1, 2, 3]).await
}

async fn a_tenant_is_sent_from_its_first_row(mut scene: Scene) -> Verdict {
    scene.set("tables", json!(["public.outbox*"]));
    scene.admin(&["init"]);
    let relay = scene.start().await;
    scene
        .run(
            &[CREATE, &event("outbox_2", 1), "ALTER PUBLICATION $name ADD TABLE outbox_2"]
                .join(";"),
        )
        .await;
    scene.run(&event("outbox_2", 2)).await;
    delivers(&relay, &[1, 2]).await
}

async fn an_unordered_gap_is_reported_until_recover(scene: Scene) -> Verdict {
    scene.run("ALTER TABLE outbox DROP seq").await;
    scene.admin(&["init"]);
    scene.run(&[UNPUBLISH, &event("outbox", 1), PUBLISH].join(";")).await;
    scene.insert(2).await;
    let mut relay = scene.start().await;
    delivers(&relay, &[2]).await?;
    let status = relay
        .wait_status("the alert", |it| it["alerts"].to_string().contains("PgoutboxTableGap"))
        .await;
    let gap = &status["monitor"]["gaps"][0];
    assert_eq!((&gap["table"], &gap["rows"]), (&json!("public.outbox"), &json!(2)));
    for command in ["status", "check"] {
        let output =
            String::from_utf8(Relay::command(&scene.settings, command, &[]).stdout).unwrap();
        assert!(
            output.lines().any(|line| line.contains("public.outbox") && line.contains(" 2 ")),
            "{output}"
        );
        assert!(output.contains("pgoutbox recover"), "{output}");
    }
    equal(&scene.clean("outbox").await, &[1, 2])?;
    Relay::follow(&scene.settings, &typed(gap["fix"].as_str().unwrap())[0]);
    relay.wait_status("the gap to close", |it| it["monitor"]["gaps"] == json!([])).await;
    delivers(&relay, &[2, 1]).await
}

async fn a_table_added_during_a_rollout_is_owed_from_init(mut scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let mut old = scene.start().await;
    scene.run(&[CREATE, &event("outbox_2", 1)].join(";")).await;
    scene.set("tables", json!(["public.outbox", "public.outbox_2"]));
    scene.admin(&["init"]);
    scene.run(&event("outbox_2", 2)).await;
    scene.fill(1).await;
    scene.database.wait_confirmed(scene.database.wal_end().await).await;
    assert!(old.terminate().await.success());
    equal(&scene.clean("outbox_2").await, &[2])?;
    scene.run(&event("outbox_2", 3)).await;
    delivers(&scene.start().await, &[2, 3]).await
}

async fn another_relays_tenant_is_kept_until_it_is_pruned(mut scene: Scene) -> Verdict {
    let narrow = scene.second_relay();
    scene.set("tables", json!(["public.outbox*"]));
    assert!(scene.try_as(&scene.second_relay(), &["init"]).0);
    scene.run(&[CREATE, &event("outbox_2", 1)].join(";")).await;
    scene.admin(&["init"]);
    equal(&scene.clean("outbox_2").await, &[1])?;
    assert!(scene.try_as(&narrow, &["init"]).0);
    equal(&scene.clean("outbox_2").await, &[1])?;
    assert!(scene.try_as(&narrow, &["init", "--prune"]).0);
    equal(&scene.clean("outbox_2").await.len(), &0)
}

/// Afterwards, neither relay's writes keep the other one writing.
async fn a_relay_without_events_does_not_block_cleaning(scene: Scene) -> Verdict {
    scene.run("CREATE PUBLICATION second FOR TABLE outbox WHERE (type = 'other') WITH (publish = 'insert')").await;
    let second = scene.second_relay();
    scene.admin(&["init"]);
    assert!(scene.try_as(&second, &["init"]).0);
    let relay = scene.start().await;
    let quiet = Relay::streaming(&second).await;
    scene.insert(1).await;
    delivers(&relay, &[1]).await?;
    scene.wait_for("SELECT bool_and(pg_visible_in_snapshot(xid, published_to)) FROM outbox, pgoutbox.relay").await;
    scene.wait_cleaned("outbox").await;
    scene.wait_for("SELECT max(updated_at) < now() - interval '6 s' FROM pgoutbox.relay").await;
    equal(&quiet.printed().len(), &0)
}

async fn run_with_init_sends_an_added_table_from_its_first_row(mut scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.run(&[CREATE, &event("outbox_2", 1)].join(";")).await;
    scene.set("tables", json!(["public.outbox", "public.outbox_2"]));
    scene.set("url", scene.database.admin_url());
    let mut relay = Relay::start_with(&scene.settings, &["--init"], &[]);
    relay.wait_state("streaming").await;
    scene.run(&event("outbox_2", 2)).await;
    delivers(&relay, &[1, 2]).await
}

/// The published table first becomes a partition, so `init` must publish its new parent.
async fn an_unlogged_partition_is_a_gap(scene: Scene) -> Verdict {
    scene.run(
        "ALTER PUBLICATION $name SET (publish_via_partition_root = true); ALTER TABLE outbox RENAME TO old;
         CREATE TABLE outbox (LIKE old INCLUDING DEFAULTS) PARTITION BY LIST (seq); ALTER TABLE outbox ATTACH PARTITION old DEFAULT",
    ).await;
    scene.admin(&["init"]);
    let mut relay = scene.start().await;
    scene.run("CREATE UNLOGGED TABLE fast PARTITION OF outbox FOR VALUES IN (1)").await;
    scene.insert(1).await;
    let status = relay.wait_status("a halt", |it| it["state"] == "halted").await;
    scene.insert(2).await;
    equal(&scene.clean("outbox").await, &[1, 2])?;
    scene.run(&typed(status["fix"].as_str().unwrap())[0]).await;
    delivers(&relay, &[1, 2]).await
}

async fn no_row_overtakes_a_gap_while_a_column_is_missing(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    obstruct_backfill(
        scene,
        "ALTER TABLE outbox RENAME payload TO body",
        "ALTER TABLE outbox RENAME body TO payload",
    )
    .await
}

async fn no_row_overtakes_a_gap_during_a_drain(mut scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.set("mode", "table");
    obstruct_backfill(scene, UNPUBLISH, PUBLISH).await
}

async fn no_row_overtakes_a_gap_while_its_table_is_renamed(mut scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let mut relay = start_obstructed(&scene, "ALTER TABLE outbox RENAME payload TO body").await;
    scene.wait_for_state("registry @? '$.tables.*.pin'").await;
    scene
        .run("ALTER TABLE outbox RENAME body TO payload; ALTER TABLE outbox RENAME TO events")
        .await;
    relay
        .wait_status("the new name or an event", |it| {
            it["reason"].to_string().contains("was renamed") || it["events_received"] != 0
        })
        .await;
    scene.set("tables", json!(["public.events"]));
    relay.reload(&scene.settings);
    delivers(&relay, &[1, 2]).await
}

async fn no_row_overtakes_a_gap_that_is_detected_after_a_rename(mut scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let mut relay = scene.start().await;
    let rename = "ALTER TABLE outbox RENAME TO events";
    scene
        .run(&[UNPUBLISH, &event("outbox", 1), PUBLISH, &event("outbox", 2), rename].join(";"))
        .await;
    scene.wait_for_state("registry @? '$.tables.*.pin'").await;
    relay.wait_status("the new name", |it| it["reason"].to_string().contains("was renamed")).await;
    scene.set("tables", json!(["public.events"]));
    relay.reload(&scene.settings);
    delivers(&relay, &[1, 2]).await
}

async fn a_replaced_table_delivers_its_backlog(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.insert(1).await;
    scene
        .run(
            "ALTER TABLE outbox RENAME TO replaced; CREATE TABLE outbox (LIKE replaced INCLUDING ALL);
             GRANT SELECT ON outbox TO $name; ALTER PUBLICATION $name SET TABLE outbox",
        )
        .await;
    delivers(&scene.start().await, &[1]).await
}

async fn a_new_tenant_is_read_under_its_current_name(mut scene: Scene) -> Verdict {
    scene.set("tables", json!(["public.outbox*"]));
    scene.admin(&["init"]);
    let relay = scene.start().await;
    scene.run(&format!("{CREATE}; ALTER PUBLICATION $name ADD TABLE outbox_2")).await;
    scene.wait_for_state("registry::text ~ 'outbox_2' AND NOT registry @? '$.tables.*.pin'").await;
    let away = "ALTER TABLE outbox_2 RENAME TO outbox_3";
    let back = "ALTER TABLE outbox_3 RENAME TO outbox_2";
    scene.run(&[away, &event("outbox_3", 1), back, &event("outbox_2", 2)].join(";")).await;
    delivers(&relay, &[1, 2]).await?;
    equal(&relay.log().contains("created and renamed"), &true)
}

async fn a_gap_that_cannot_be_stored_is_reported_as_blocking(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let mut relay = scene.start().await;
    scene.run("REVOKE UPDATE ON pgoutbox.relay FROM $name").await;
    scene.run(&[UNPUBLISH, &event("outbox", 1), PUBLISH, &event("outbox", 2)].join(";")).await;
    let is_blocked = |it: &Value| {
        it["state"] == "blocked" && it["reason"].to_string().contains("pgoutbox.relay")
    };
    relay.wait_status("the failed write", is_blocked).await;
    // The relay retries every 500 ms, and each retry must keep the state.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(150)).await;
        equal(&relay.status().await.is_some_and(|it| is_blocked(&it)), &true)?;
    }
    scene.run("GRANT UPDATE ON pgoutbox.relay TO $name").await;
    delivers(&relay, &[1, 2]).await
}

async fn a_backlog_survives_the_rename_of_its_table_and_payload_column(
    mut scene: Scene,
) -> Verdict {
    scene.admin(&["init"]);
    scene.insert(1).await;
    scene
        .run("ALTER TABLE outbox RENAME payload TO body; ALTER TABLE outbox RENAME TO events")
        .await;
    scene.run(&event("events", 2).replace("payload", "body")).await;
    let table = |payload| json!([{"table": "public.events", "columns": {"payload": payload}}]);
    scene.set("tables", table("body"));
    let mut relay = Relay::start(&scene.settings);
    let is_halted = |it: &serde_json::Value| it["state"] == "halted";
    let status = relay
        .wait_status("a halt or an event", |it| {
            is_halted(it) || it["events_received"].as_u64() > Some(0)
        })
        .await;
    equal(&status["state"], "halted")?;
    relay.terminate().await;
    scene.set("tables", table("payload"));
    let mut relay = Relay::start(&scene.settings);
    delivers(&relay, &[1]).await?;
    relay.wait_status("the newer row", is_halted).await;
    relay.terminate().await;
    scene.set("tables", table("body"));
    delivers(&Relay::start(&scene.settings), &[2]).await
}

async fn obstruct_backfill(scene: Scene, obstacle: &str, repair: &str) -> Verdict {
    let relay = start_obstructed(&scene, obstacle).await;
    scene.run(repair).await;
    delivers(&relay, &[1, 2]).await
}

/// Leaves event 1 in a gap that cannot be backfilled yet, and event 2 in the slot.
async fn start_obstructed(scene: &Scene, obstacle: &str) -> Relay {
    for statement in [UNPUBLISH, &event("outbox", 1), PUBLISH, &event("outbox", 2), obstacle] {
        scene.run(statement).await;
    }
    let mut relay = Relay::start(&scene.settings);
    relay
        .wait_status("a stall or an event", |it| {
            it["state"] == "blocked" || it["events_received"] != 0
        })
        .await;
    relay
}
