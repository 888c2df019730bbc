//! Transactions that commit while a backfill is prepared or running.

use super::scene::{PUBLISH, Scene, UNPUBLISH, Verdict, delivers, equal, event, numbers};
use crate::support::{Relay, Sql, wait_until};

scenarios!(
    a_writer_from_within_the_gap_is_awaited unless "skip_first_wait",
    a_writer_within_the_range_is_awaited unless "skip_second_wait",
    later_rows_are_left_to_the_slot unless "unbounded_backfill",
    only_backfilled_events_are_suppressed unless "discard_overlap",
    a_resend_does_not_overtake_the_backlog,
    an_awaited_row_before_the_range_comes_first,
    rows_that_get_an_order_column_are_still_sent,
    rows_that_get_an_order_value_are_still_sent,
    a_pruned_table_leaves_no_cursor,
    a_replaced_order_column_restarts_a_round,
    a_condition_without_its_column_is_named,
);

/// The condition that the stored state names this writer as the cause of a delay.
async fn is_awaited(writer: &Sql) -> String {
    format!(
        "registry::text ~ 'transaction of pid {}\\M'",
        writer.value("SELECT pg_backend_pid()").await.unwrap()
    )
}

/// Opens a transaction with events 1 and 2, between which a throttled backfill spends 100 s.
async fn straddle(scene: &Scene) -> Sql {
    let writer = scene.begin(&event("outbox", 1)).await;
    scene.fill(2000).await;
    writer.run(&event("outbox", 2)).await;
    scene.fill(1).await;
    writer
}

async fn a_writer_from_within_the_gap_is_awaited(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.run(UNPUBLISH).await;
    let writer = scene.begin(&event("outbox", 1)).await;
    scene.run(PUBLISH).await;
    let relay = scene.start().await;
    scene
        .wait_for_state(&format!(
            "{} OR NOT registry @? '$.tables.*.pin'",
            is_awaited(&writer).await
        ))
        .await;
    writer.run("COMMIT").await;
    scene.insert(2).await;
    delivers(&relay, &[1, 2]).await
}

async fn a_writer_within_the_range_is_awaited(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.run(&[UNPUBLISH, PUBLISH].join(";")).await;
    let earlier = scene.begin("LOCK outbox IN ROW EXCLUSIVE MODE").await;
    let mut relay = Relay::start(&scene.throttled());
    scene.wait_for_state(&is_awaited(&earlier).await).await;
    let writer = straddle(&scene).await;
    earlier.run("COMMIT").await;
    scene
        .wait_for_state(&format!(
            "{} OR checkpoint @@ '$.backfill.after > 1'",
            is_awaited(&writer).await
        ))
        .await;
    relay.kill();
    writer.run("COMMIT").await;
    delivers(&scene.start().await, &[1, 2]).await
}

async fn later_rows_are_left_to_the_slot(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.run(&[UNPUBLISH, PUBLISH].join(";")).await;
    scene.fill(60).await;
    let mut relay = Relay::start(&scene.throttled().with("max_rate", 1));
    relay.wait_printed(1).await;
    relay.kill();
    let writer = straddle(&scene).await;
    let mut relay = Relay::start(&scene.throttled());
    scene
        .wait_for_state("checkpoint @@ '$.backfill.after > 61' OR NOT registry @? '$.tables.*.pin'")
        .await;
    relay.kill();
    writer.run("COMMIT").await;
    delivers(&scene.start().await, &[1, 2]).await
}

async fn only_backfilled_events_are_suppressed(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.run(&[UNPUBLISH, &event("outbox", 1), PUBLISH].join(";")).await;
    scene
        .run(
            &[&event("outbox", 2), &event("outbox", 3), "DELETE FROM outbox WHERE payload = '3'"]
                .join(";"),
        )
        .await;
    let end = scene.database.wal_end().await;
    let relay = scene.start().await;
    scene.database.wait_confirmed(end).await;
    scene.insert(4).await;
    delivers(&relay, &[1, 2, 3, 4]).await?;
    equal(&numbers(&relay), &[1, 2, 3, 4])
}

async fn a_resend_does_not_overtake_the_backlog(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.fill(60).await;
    scene.insert(1).await;
    scene.insert(2).await;
    let id = scene.sql.value("SELECT id FROM outbox WHERE payload = '2'").await.unwrap();
    let relay = Relay::streaming(&scene.throttled()).await;
    Relay::follow(&scene.settings, &format!("pgoutbox resend --id {id} --no-wait"));
    wait_until("the replay", async || numbers(&relay).get(2).copied()).await;
    equal(&numbers(&relay), &[1, 2, 2])
}

async fn an_awaited_row_before_the_range_comes_first(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.run(&[UNPUBLISH, PUBLISH].join(";")).await;
    let earlier = scene.begin("LOCK outbox IN ROW EXCLUSIVE MODE").await;
    let relay = Relay::start(&scene.settings);
    scene.wait_for_state(&is_awaited(&earlier).await).await;
    let writer = straddle(&scene).await;
    earlier.run("COMMIT").await;
    scene.wait_for_state(&is_awaited(&writer).await).await;
    writer.run("COMMIT").await;
    delivers(&relay, &[1, 2]).await
}

async fn rows_that_get_an_order_column_are_still_sent(scene: Scene) -> Verdict {
    number_during_backfill(
        scene,
        "ALTER TABLE outbox DROP seq",
        "ALTER TABLE outbox ADD seq bigserial",
    )
    .await
}

async fn rows_that_get_an_order_value_are_still_sent(scene: Scene) -> Verdict {
    let before = "ALTER TABLE outbox ALTER seq DROP NOT NULL; UPDATE outbox SET seq = NULL";
    number_during_backfill(scene, before, "UPDATE outbox SET seq = DEFAULT").await
}

async fn number_during_backfill(scene: Scene, before: &str, during: &str) -> Verdict {
    scene.fill(2000).await;
    scene.insert(1).await;
    scene.run(before).await;
    scene.admin(&["init", "--existing", "send"]);
    interrupt_backfill(&scene).await;
    scene.run(during).await;
    scene.insert(2).await;
    delivers(&scene.start().await, &[1, 2]).await
}

async fn a_pruned_table_leaves_no_cursor(scene: Scene) -> Verdict {
    scene.insert(1).await;
    scene.fill(2000).await;
    scene.admin(&["init", "--existing", "send", "--existing-where", "seq > 1"]);
    interrupt_backfill(&scene).await;
    let without = scene.settings.clone().with("source.postgres.tables", vec!["public.other"]);
    assert!(scene.try_as(&without, &["init", "--prune", "--create-table"]).0);
    scene.admin(&["init", "--existing", "send"]);
    scene.insert(2).await;
    delivers(&scene.start().await, &[1, 2]).await
}

async fn a_replaced_order_column_restarts_a_round(mut scene: Scene) -> Verdict {
    scene.set("mode", "table");
    scene.admin(&["init"]);
    scene.fill(2000).await;
    scene.insert(1).await;
    let relay = Relay::start(&scene.throttled());
    scene.wait_for_state("checkpoint @@ '$.round.after > 1'").await;
    scene.run("DELETE FROM outbox WHERE payload = '{}'; ALTER TABLE outbox DROP seq, ADD seq bigserial").await;
    scene.insert(2).await;
    delivers(&relay, &[1, 2]).await
}

async fn a_condition_without_its_column_is_named(scene: Scene) -> Verdict {
    scene.insert(1).await;
    scene.run("ALTER TABLE outbox ADD done boolean").await;
    scene.admin(&["init", "--existing", "send", "--existing-where", "done IS NULL"]);
    scene.run("ALTER TABLE outbox RENAME done TO other").await;
    let mut relay = Relay::start(&scene.settings);
    relay
        .wait_status("the fix", |it| {
            it["monitor"]["gaps"][0]["fix"].to_string().contains("`done IS NULL`")
        })
        .await;
    scene.run("ALTER TABLE outbox RENAME other TO done").await;
    delivers(&relay, &[1]).await
}

async fn interrupt_backfill(scene: &Scene) {
    let mut relay = Relay::start(&scene.throttled());
    scene.wait_for_state("checkpoint @@ '$.backfill.after > 1'").await;
    relay.kill();
}
