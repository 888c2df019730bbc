//! Tests that a backfill loses and reorders nothing when transactions commit while it is being prepared or is running.
//!
//! A backfill waits for the table's open writers, measures the *range* of the order column that it will read, and waits
//! for the writers again. Its cursor, `after`, is the order value that it has reached. A polling *round*, which reads
//! the rows that were committed since the previous round, has such a cursor too.
//!
//! The fixture's outbox has the order column `seq` and the transaction ID column `xid`. Event `n` has the payload `n`,
//! and all numbered events belong to one aggregate.
//! Filler rows belong to another aggregate, and only slow a throttled relay down.
//! Conditions on the stored state read two JSON values: `checkpoint` holds the progress and the read cursors, and
//! `registry` holds one entry per table, which has a `pin` until the table's gap is backfilled.

use super::scene::{PUBLISH, Scene, UNPUBLISH, Verdict, delivers, equal, event, numbers};
use crate::support::{Relay, Sql, wait_until};

// `unless "fault"` also runs the scenario with that sabotage enabled, and requires it to fail.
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

/// Returns an SQL condition that holds once the stored state says that the backfill is waiting for `writer`.
async fn is_awaited(writer: &Sql) -> String {
    format!(
        "registry::text ~ 'transaction of pid {}\\M'",
        writer.value("SELECT pg_backend_pid()").await.unwrap()
    )
}

/// Opens a transaction that inserts events 1 and 2. Committed filler rows lie between them, on which a throttled backfill
/// spends 100 s. One more follows, so that the visible rows extend beyond event 2.
async fn straddle(fixture: &Scene) -> Sql {
    let writer = fixture.begin(&event("outbox", 1)).await;
    fixture.fill(2000).await;
    writer.run(&event("outbox", 2)).await;
    fixture.fill(1).await;
    writer
}

/// Event 1 is inserted while the table is not published, and is still uncommitted when the backfill is prepared.
async fn a_writer_from_within_the_gap_is_awaited(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    fixture.run(UNPUBLISH).await;
    let writer = fixture.begin(&event("outbox", 1)).await;
    fixture.run(PUBLISH).await;

    let relay = fixture.start().await;
    // A sabotaged relay does not wait, and finishes the backfill instead.
    fixture
        .wait_for_state(&format!(
            "{} OR NOT registry @? '$.tables.*.pin'",
            is_awaited(&writer).await
        ))
        .await;
    writer.run("COMMIT").await;
    fixture.insert(2).await;
    delivers(&relay, &[1, 2]).await
}

/// A second writer begins during the backfill's first wait, so only the second wait covers its rows.
async fn a_writer_within_the_range_is_awaited(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    fixture.run(&[UNPUBLISH, PUBLISH].join(";")).await;
    let earlier = fixture.begin("LOCK outbox IN ROW EXCLUSIVE MODE").await;
    let mut relay = Relay::start(&fixture.throttled());
    fixture.wait_for_state(&is_awaited(&earlier).await).await;

    let writer = straddle(&fixture).await;
    earlier.run("COMMIT").await;
    // A sabotaged relay does not wait, and moves its cursor past the uncommitted event 1.
    fixture
        .wait_for_state(&format!(
            "{} OR checkpoint @@ '$.backfill.after > 1'",
            is_awaited(&writer).await
        ))
        .await;
    relay.kill();
    writer.run("COMMIT").await;
    delivers(&fixture.start().await, &[1, 2]).await
}

/// A resumed backfill must stop at the end of its range. Otherwise, it would pass the uncommitted event 1, and send
/// event 2 first.
async fn later_rows_are_left_to_the_slot(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    fixture.run(&[UNPUBLISH, PUBLISH].join(";")).await;
    fixture.fill(60).await;
    let mut relay = Relay::start(&fixture.throttled().with("max_rate", 1));
    relay.wait_printed(1).await;
    relay.kill();

    let writer = straddle(&fixture).await;
    let mut relay = Relay::start(&fixture.throttled());
    // The range ends at 60, and event 1 has the order value 61. Only a sabotaged relay moves its cursor past that.
    fixture
        .wait_for_state("checkpoint @@ '$.backfill.after > 61' OR NOT registry @? '$.tables.*.pin'")
        .await;
    relay.kill();
    writer.run("COMMIT").await;
    delivers(&fixture.start().await, &[1, 2]).await
}

/// The backfill and the slot both have event 2, which must be sent once. The row of event 3 is deleted, so the relay must
/// take that event from the slot.
async fn only_backfilled_events_are_suppressed(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    fixture.run(&[UNPUBLISH, &event("outbox", 1), PUBLISH].join(";")).await;
    fixture
        .run(
            &[&event("outbox", 2), &event("outbox", 3), "DELETE FROM outbox WHERE payload = '3'"]
                .join(";"),
        )
        .await;

    let end = fixture.database.wal_end().await;
    let relay = fixture.start().await;
    fixture.database.wait_confirmed(end).await;
    fixture.insert(4).await;
    delivers(&relay, &[1, 2, 3, 4]).await?;
    equal(&numbers(&relay), &[1, 2, 3, 4])
}

async fn a_resend_does_not_overtake_the_backlog(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    fixture.fill(60).await;
    fixture.insert(1).await;
    fixture.insert(2).await;
    let id = fixture.sql.value("SELECT id FROM outbox WHERE payload = '2'").await.unwrap();
    let relay = Relay::streaming(&fixture.throttled()).await;
    Relay::follow(&fixture.settings, &format!("pgoutbox resend --id {id} --no-wait"));
    // The resent event is the third delivery.
    wait_until("the replay", async || numbers(&relay).get(2).copied()).await;
    equal(&numbers(&relay), &[1, 2, 2])
}

/// Event 1 is uncommitted when the range is measured, and its order value is below that of every visible row.
async fn an_awaited_row_before_the_range_comes_first(fixture: Scene) -> Verdict {
    fixture.admin(&["init"]);
    fixture.run(&[UNPUBLISH, PUBLISH].join(";")).await;
    let earlier = fixture.begin("LOCK outbox IN ROW EXCLUSIVE MODE").await;
    let relay = Relay::start(&fixture.settings);
    fixture.wait_for_state(&is_awaited(&earlier).await).await;
    let writer = straddle(&fixture).await;
    earlier.run("COMMIT").await;
    fixture.wait_for_state(&is_awaited(&writer).await).await;
    writer.run("COMMIT").await;
    delivers(&relay, &[1, 2]).await
}

async fn rows_that_get_an_order_column_are_still_sent(fixture: Scene) -> Verdict {
    number_during_backfill(
        fixture,
        "ALTER TABLE outbox DROP seq",
        "ALTER TABLE outbox ADD seq bigserial",
    )
    .await
}

async fn rows_that_get_an_order_value_are_still_sent(fixture: Scene) -> Verdict {
    let before = "ALTER TABLE outbox ALTER seq DROP NOT NULL; UPDATE outbox SET seq = NULL";
    number_during_backfill(fixture, before, "UPDATE outbox SET seq = DEFAULT").await
}

/// Checks that event 1 is still sent if its row gets an order value in the middle of a backfill.
async fn number_during_backfill(
    fixture: Scene,
    remove_order_sql: &str,
    assign_order_sql: &str,
) -> Verdict {
    fixture.fill(2000).await;
    fixture.insert(1).await;
    fixture.run(remove_order_sql).await;
    fixture.admin(&["init", "--existing", "send"]);
    interrupt_backfill(&fixture).await;
    fixture.run(assign_order_sql).await;
    fixture.insert(2).await;
    delivers(&fixture.start().await, &[1, 2]).await
}

/// `init --prune` removes the state of a table that is no longer configured. When the table is added again, its backfill
/// must start at event 1, which the cursor of the interrupted backfill had passed.
async fn a_pruned_table_leaves_no_cursor(fixture: Scene) -> Verdict {
    fixture.insert(1).await;
    fixture.fill(2000).await;
    fixture.admin(&["init", "--existing", "send", "--existing-where", "seq > 1"]);
    interrupt_backfill(&fixture).await;

    let without_outbox =
        fixture.settings.clone().with("source.postgres.tables", vec!["public.other"]);
    let (succeeded, _) = fixture.try_as(&without_outbox, &["init", "--prune", "--create-table"]);
    assert!(succeeded);
    fixture.admin(&["init", "--existing", "send"]);
    fixture.insert(2).await;
    delivers(&fixture.start().await, &[1, 2]).await
}

async fn a_replaced_order_column_restarts_a_round(mut fixture: Scene) -> Verdict {
    fixture.set("mode", "table");
    fixture.admin(&["init"]);
    fixture.fill(2000).await;
    fixture.insert(1).await;
    let relay = Relay::start(&fixture.throttled());
    fixture.wait_for_state("checkpoint @@ '$.round.after > 1'").await;

    // Without the filler rows, event 1 gets the new order value 1, which the round's cursor has already passed.
    fixture.run("DELETE FROM outbox WHERE payload = '{}'; ALTER TABLE outbox DROP seq, ADD seq bigserial").await;
    fixture.insert(2).await;
    delivers(&relay, &[1, 2]).await
}

async fn a_condition_without_its_column_is_named(fixture: Scene) -> Verdict {
    fixture.insert(1).await;
    fixture.run("ALTER TABLE outbox ADD done boolean").await;
    fixture.admin(&["init", "--existing", "send", "--existing-where", "done IS NULL"]);
    fixture.run("ALTER TABLE outbox RENAME done TO other").await;
    let mut relay = Relay::start(&fixture.settings);
    relay
        .wait_status("the fix", |status| {
            status["monitor"]["gaps"][0]["fix"].to_string().contains("`done IS NULL`")
        })
        .await;
    fixture.run("ALTER TABLE outbox RENAME other TO done").await;
    delivers(&relay, &[1]).await
}

/// Starts a throttled relay, and kills it once its backfill has stored a cursor.
async fn interrupt_backfill(fixture: &Scene) {
    let mut relay = Relay::start(&fixture.throttled());
    fixture.wait_for_state("checkpoint @@ '$.backfill.after > 1'").await;
    relay.kill();
}
