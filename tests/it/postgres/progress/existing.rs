//! `init --existing send` sends exactly what it announces.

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

async fn rows_without_xid_or_order_come_first(mut scene: Scene) -> Verdict {
    scene
        .run(
            &[
                &event("outbox", 1),
                &event("outbox", 2),
                "ALTER TABLE outbox ALTER seq DROP NOT NULL",
            ]
            .join(";"),
        )
        .await;
    scene.run("UPDATE outbox SET xid = NULL, seq = nullif(seq, 1)").await;
    scene.set("mode", "table");
    scene.admin(&["init", "--existing", "send"]);
    scene.insert(3).await;
    let relay = scene.start().await;
    delivers(&relay, &[1, 2, 3]).await?;
    scene.wait_cleaned("outbox").await;
    Ok(())
}

async fn a_corrected_condition_applies_to_existing_rows_only(mut scene: Scene) -> Verdict {
    scene.insert(1).await;
    scene.insert(2).await;
    scene.set("mode", "table");
    let init = |condition| {
        scene
            .try_as(&scene.settings, &["init", "--existing", "send", "--existing-where", condition])
            .0
    };
    assert!(!init("sqe = 2"));
    assert!(init("seq = 2"));
    scene.insert(3).await;
    delivers(&scene.start().await, &[2, 3]).await
}

async fn a_table_without_unsent_rows_sends_no_history(mut scene: Scene) -> Verdict {
    scene.run("ALTER TABLE outbox ADD processed_at timestamptz; CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL)").await;
    scene
        .run(
            &[&event("outbox", 1), "UPDATE outbox SET processed_at = now()", &event("outbox_2", 2)]
                .join(";"),
        )
        .await;
    scene.set("tables", json!(["public.outbox", "public.outbox_2"]));
    scene.admin(&["init", "--existing", "send"]);
    let relay = scene.start().await;
    delivers(&relay, &[2]).await?;
    scene.insert(3).await;
    delivers(&relay, &[2, 3]).await
}

async fn messages_written_before_the_first_run_are_kept(mut scene: Scene) -> Verdict {
    scene.fill(1).await;
    scene.set("messages", json!([{"prefix": "outbox"}]));
    scene.admin(&["init", "--existing", "send"]);
    scene.run(&message(1)).await;
    let mut relay = scene.start().await;
    relay.wait_printed(2).await;
    delivers(&relay, &[1]).await
}

async fn a_lock_does_not_restart_the_backfill(mut scene: Scene) -> Verdict {
    // The backfill takes 10 s, and must still be running when the lock is granted.
    let expected: Vec<_> = (1..=200).collect();
    scene.run(&expected.iter().map(|n| event("outbox", *n)).collect::<Vec<_>>().join(";")).await;
    scene.run("CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL)").await;
    scene.set("tables", json!(["public.outbox*"]));
    scene.admin(&["init", "--existing", "send"]);
    let mut relay = Relay::start(&scene.throttled());
    relay.wait_printed(10).await;
    let lock = scene.begin("LOCK outbox").await;
    scene.wait_for_state("jsonb_path_exists(registry, '$.tables.*.pin.error[0]')").await;
    // Each takes a polling round, after which the relay considers creating its slot.
    for n in 201..=203 {
        scene.run(&event("outbox_2", n)).await;
        wait_for_event(&relay, n).await;
    }
    lock.run("COMMIT").await;
    wait_for_event(&relay, 200).await;
    equal(&numbers(&relay).into_iter().filter(|n| *n <= 200).collect::<Vec<_>>(), &expected)
}

async fn wait_for_event(relay: &Relay, n: u32) {
    wait_until(&format!("event {n}"), async || numbers(relay).contains(&n).then_some(())).await;
}

async fn skip_applies_to_a_polled_status_column(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.insert(1).await;
    scene.insert(2).await;
    let (_, output) = scene.try_as(&scene.settings, &["init", "--existing", "skip"]);
    scene.insert(3).await;
    let locker = scene.begin("SELECT FROM outbox WHERE payload = '2' FOR UPDATE").await;
    let relay = scene.start().await;
    delivers(&relay, &[3]).await?;
    locker.run("COMMIT").await;
    scene.insert(4).await;
    scene.wait_for("NOT EXISTS (SELECT FROM outbox WHERE processed_at IS NULL)").await;
    delivers(&relay, &[3, 4]).await?;
    let notice =
        output.lines().find(|it| it.starts_with("skipped  2 rows")).ok_or(output.clone())?;
    let since = notice.split('\'').nth(1).ok_or(output.clone())?;
    assert!(typed(notice).last().unwrap().starts_with("pgoutbox resend"), "{notice}");
    assert!(Relay::command(&scene.settings, "resend", &["--since", since]).status.success());
    delivers(&relay, &[3, 4, 1, 2]).await
}

async fn a_condition_applies_to_a_polled_status_column(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.insert(1).await;
    scene.insert(2).await;
    scene.admin(&["init", "--existing", "send", "--existing-where", "seq = 2"]);
    scene.insert(3).await;
    let relay = scene.start().await;
    scene.wait_for("NOT EXISTS (SELECT FROM outbox WHERE processed_at IS NULL)").await;
    delivers(&relay, &[2, 3]).await
}

async fn skip_applies_to_an_added_table_with_a_status_column(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.insert(1).await;
    scene.admin(&["init"]);
    scene
        .run(&format!(
            "CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL); {}",
            event("outbox_2", 2)
        ))
        .await;
    scene.set("tables", json!(["public.outbox", "public.outbox_2"]));
    scene.admin(&["init", "--existing", "skip"]);
    scene.run(&event("outbox_2", 3)).await;
    delivers(&scene.start().await, &[1, 3]).await
}
