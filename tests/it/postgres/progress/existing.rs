//! Tests that `init --existing` and `--existing-where` send exactly the selected rows that precede the relay's setup.
//!
//! The fixture's outbox has the order column `seq` and the transaction ID column `xid`. Event `n` has the payload `n`,
//! and all numbered events belong to one aggregate.

use serde_json::json;

use super::scene::{Scene, Verdict, delivers, equal, event, message, numbers};
use crate::support::{Relay, typed, wait_until};

scenarios!(
    rows_without_xid_or_order_come_first,
    a_corrected_condition_applies_to_existing_rows_only,
    a_table_without_unsent_rows_sends_no_history,
    messages_written_before_the_first_run_are_kept,
    a_lock_does_not_restart_the_backfill,
    skip_applies_to_a_polled_status_column,
    a_condition_applies_to_a_polled_status_column,
    skip_applies_to_an_added_table_with_a_status_column,
);

async fn rows_without_xid_or_order_come_first(mut fixture: Scene) -> Verdict {
    fixture
        .run(
            &[
                &event("outbox", 1),
                &event("outbox", 2),
                "ALTER TABLE outbox ALTER seq DROP NOT NULL",
            ]
            .join(";"),
        )
        .await;
    // Both rows lose their `xid`, and event 1 also loses its order value.
    fixture.run("UPDATE outbox SET xid = NULL, seq = nullif(seq, 1)").await;
    fixture.set("mode", "table");
    fixture.admin(&["init", "--existing", "send"]);
    fixture.insert(3).await;
    let relay = fixture.start().await;
    delivers(&relay, &[1, 2, 3]).await?;
    fixture.wait_cleaned("outbox").await;
    Ok(())
}

async fn a_corrected_condition_applies_to_existing_rows_only(mut fixture: Scene) -> Verdict {
    fixture.insert(1).await;
    fixture.insert(2).await;
    fixture.set("mode", "table");
    let init_succeeds = |condition| {
        let arguments = ["init", "--existing", "send", "--existing-where", condition];
        let (succeeded, _) = fixture.try_as(&fixture.settings, &arguments);
        succeeded
    };
    // The first condition misspells the column.
    assert!(!init_succeeds("sqe = 2"));
    assert!(init_succeeds("seq = 2"));
    fixture.insert(3).await;
    delivers(&fixture.start().await, &[2, 3]).await
}

async fn a_table_without_unsent_rows_sends_no_history(mut fixture: Scene) -> Verdict {
    fixture.run("ALTER TABLE outbox ADD processed_at timestamptz; CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL)").await;
    fixture
        .run(
            &[&event("outbox", 1), "UPDATE outbox SET processed_at = now()", &event("outbox_2", 2)]
                .join(";"),
        )
        .await;
    fixture.set("tables", json!(["public.outbox", "public.outbox_2"]));
    fixture.admin(&["init", "--existing", "send"]);
    let relay = fixture.start().await;
    delivers(&relay, &[2]).await?;
    fixture.insert(3).await;
    delivers(&relay, &[2, 3]).await
}

async fn messages_written_before_the_first_run_are_kept(mut fixture: Scene) -> Verdict {
    // This unnumbered row makes the relay start with a backfill. It is one of the two printed events.
    fixture.fill(1).await;
    fixture.set("messages", json!([{"prefix": "outbox"}]));
    fixture.admin(&["init", "--existing", "send"]);
    fixture.run(&message(1)).await;
    let mut relay = fixture.start().await;
    relay.wait_printed(2).await;
    delivers(&relay, &[1]).await
}

async fn a_lock_does_not_restart_the_backfill(mut fixture: Scene) -> Verdict {
    // The backfill takes 10 s, and must still be running when the lock is granted.
    let expected: Vec<_> = (1..=200).collect();
    fixture.run(&expected.iter().map(|n| event("outbox", *n)).collect::<Vec<_>>().join(";")).await;
    fixture.run("CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL)").await;
    fixture.set("tables", json!(["public.outbox*"]));
    fixture.admin(&["init", "--existing", "send"]);
    let mut relay = Relay::start(&fixture.throttled());
    relay.wait_printed(10).await;

    let lock = fixture.begin("LOCK outbox").await;
    // Wait until the stored entry of the pinned table records that the backfill has failed to read it.
    fixture.wait_for_state("jsonb_path_exists(registry, '$.tables.*.pin.error[0]')").await;
    // Each of these events takes another poll, after which the relay considers creating its slot.
    for n in 201..=203 {
        fixture.run(&event("outbox_2", n)).await;
        wait_for_event(&relay, n).await;
    }

    lock.run("COMMIT").await;
    wait_for_event(&relay, 200).await;
    let backfilled: Vec<_> = numbers(&relay).into_iter().filter(|n| *n <= 200).collect();
    equal(&backfilled, &expected)
}

async fn wait_for_event(relay: &Relay, n: u32) {
    wait_until(&format!("event {n}"), async || numbers(relay).contains(&n).then_some(())).await;
}

async fn skip_applies_to_a_polled_status_column(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.insert(1).await;
    fixture.insert(2).await;
    let (_, output) = fixture.try_as(&fixture.settings, &["init", "--existing", "skip"]);
    fixture.insert(3).await;

    // The lock delays the marking of a skipped row, which must still not be sent.
    let locker = fixture.begin("SELECT FROM outbox WHERE payload = '2' FOR UPDATE").await;
    let relay = fixture.start().await;
    delivers(&relay, &[3]).await?;
    locker.run("COMMIT").await;
    fixture.insert(4).await;
    fixture.wait_for("NOT EXISTS (SELECT FROM outbox WHERE processed_at IS NULL)").await;
    delivers(&relay, &[3, 4]).await?;

    // `init` has printed a `resend` command for the skipped rows. The first quoted text in that line is its start time.
    let notice =
        output.lines().find(|it| it.starts_with("skipped  2 rows")).ok_or(output.clone())?;
    let since = notice.split('\'').nth(1).ok_or(output.clone())?;
    assert!(typed(notice).last().unwrap().starts_with("pgoutbox resend"), "{notice}");
    assert!(Relay::command(&fixture.settings, "resend", &["--since", since]).status.success());
    delivers(&relay, &[3, 4, 1, 2]).await
}

async fn a_condition_applies_to_a_polled_status_column(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.insert(1).await;
    fixture.insert(2).await;
    fixture.admin(&["init", "--existing", "send", "--existing-where", "seq = 2"]);
    fixture.insert(3).await;
    let relay = fixture.start().await;
    fixture.wait_for("NOT EXISTS (SELECT FROM outbox WHERE processed_at IS NULL)").await;
    delivers(&relay, &[2, 3]).await
}

async fn skip_applies_to_an_added_table_with_a_status_column(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.insert(1).await;
    fixture.admin(&["init"]);
    fixture
        .run(&format!(
            "CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL); {}",
            event("outbox_2", 2)
        ))
        .await;
    fixture.set("tables", json!(["public.outbox", "public.outbox_2"]));
    fixture.admin(&["init", "--existing", "skip"]);
    fixture.run(&event("outbox_2", 3)).await;
    delivers(&fixture.start().await, &[1, 3]).await
}
