//! Rows that an earlier poller has left with a status that is neither `unsent` nor `sent`.

use serde_json::json;

use super::scene::{Scene, Verdict, delivers, equal};
use crate::support::{Relay, typed, wait_until};

scenarios!(
    they_are_reported_and_kept,
    a_terminal_offers_to_send_them,
    a_row_that_is_reset_after_the_backfill_is_kept,
    one_of_many_rows_that_is_reset_is_kept,
    a_row_that_is_reset_after_polling_is_kept,
    a_row_that_is_reset_after_mark_was_added_is_kept,
    a_reset_row_is_kept_after_the_order_column_is_dropped,
    unsent_rows_are_kept_until_the_others_are_recorded,
    a_reset_row_is_sent_after_a_switch_to_polling,
    a_reset_row_is_polled_after_the_order_column_is_dropped,
    a_relay_without_mark_keeps_the_rows_of_another,
);

async fn leave_rows(scene: &mut Scene) {
    scene.run("ALTER TABLE outbox ADD status text DEFAULT 'PENDING'").await;
    for (n, status) in [(1, "'SENT'"), (2, "'RETRY'"), (3, "NULL"), (4, "'PENDING'")] {
        scene.insert(n).await;
        scene.run(&format!("UPDATE outbox SET status = {status} WHERE payload = '{n}'")).await;
    }
    let mark = json!({"column": "status", "unsent": "PENDING", "sent": "SENT"});
    scene.set("tables", json!([{"table": "public.outbox", "mark": mark}]));
}

async fn they_are_reported_and_kept(mut scene: Scene) -> Verdict {
    const ROWS: &str = "2 rows whose status is 'RETRY' or NULL";
    leave_rows(&mut scene).await;
    let (_, output) = scene.try_as(&scene.settings, &["init", "--existing", "send"]);
    let (_, fix) = output.lines().find_map(|line| line.split_once(ROWS)).ok_or(output.clone())?;
    equal(&Relay::follow(&scene.settings, "pgoutbox check").contains(ROWS), &true)?;
    let relay = scene.start().await;
    delivers(&relay, &[4]).await?;
    let left = async || Some(scene.clean("outbox").await).filter(|left| !left.contains(&4));
    equal(&wait_until("the backfilled row to be deleted", left).await, &[2, 3])?;
    scene.run(typed(fix).last().unwrap()).await;
    scene.wait_cleaned("outbox").await;
    Ok(())
}

async fn a_row_that_is_reset_after_the_backfill_is_kept(mut scene: Scene) -> Verdict {
    leave_rows(&mut scene).await;
    scene
        .run("ALTER TABLE outbox DROP xid, DROP seq; DELETE FROM outbox WHERE status IS NULL")
        .await;
    scene.admin(&["init", "--existing", "send"]);
    reset_row_is_kept(scene, 0, None).await
}

async fn one_of_many_rows_that_is_reset_is_kept(mut scene: Scene) -> Verdict {
    leave_many_rows(&mut scene).await;
    reset_row_is_kept(scene, 1201, None).await
}

async fn a_reset_row_is_kept_after_the_order_column_is_dropped(mut scene: Scene) -> Verdict {
    leave_many_rows(&mut scene).await;
    reset_row_is_kept(scene, 1201, Some("ALTER TABLE outbox DROP seq")).await
}

async fn unsent_rows_are_kept_until_the_others_are_recorded(mut scene: Scene) -> Verdict {
    leave_rows(&mut scene).await;
    let with_mark = scene.settings.clone();
    scene.set("tables", json!(["public.outbox"]));
    scene.admin(&["init", "--existing", "skip"]);
    scene.settings = with_mark;
    equal(&scene.clean("outbox").await, &[2, 3, 4])?;
    let _relay = scene.start().await;
    let left = async || Some(scene.clean("outbox").await).filter(|left| !left.contains(&4));
    equal(&wait_until("the skipped row to be deleted", left).await, &[2, 3])
}

async fn a_reset_row_is_sent_after_a_switch_to_polling(mut scene: Scene) -> Verdict {
    leave_rows(&mut scene).await;
    scene.admin(&["init", "--existing", "skip"]);
    scene.run("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    scene.set("mode", "table");
    scene.admin(&["init"]);
    delivers(&scene.start().await, &[2]).await
}

async fn a_reset_row_is_polled_after_the_order_column_is_dropped(mut scene: Scene) -> Verdict {
    leave_many_rows(&mut scene).await;
    let relay = scene.start().await;
    scene.wait_for("EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')").await;
    scene.wait_for("NOT EXISTS (SELECT FROM outbox WHERE status = 'PENDING')").await;
    scene.run("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    scene.insert(5).await;
    scene.wait_for("EXISTS (SELECT FROM outbox WHERE payload = '5' AND status = 'SENT')").await;
    scene.set("mode", "table");
    drop(relay);
    // The drain must not record the rows again before polling starts.
    scene.wait_for("NOT EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database() AND active)").await;
    scene.run("SELECT pg_drop_replication_slot('$name'); ALTER TABLE outbox DROP seq").await;
    scene.admin(&["init"]);
    delivers(&scene.start().await, &[2]).await
}

async fn a_relay_without_mark_keeps_the_rows_of_another(mut scene: Scene) -> Verdict {
    leave_rows(&mut scene).await;
    scene.admin(&["init", "--existing", "skip"]);
    scene.run("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    scene.settings = scene.second_relay();
    scene.set("tables", json!(["public.outbox"]));
    scene.admin(&["init", "--existing", "skip"]);
    equal(&scene.clean("outbox").await, &[2, 3])
}

async fn leave_many_rows(scene: &mut Scene) {
    leave_rows(scene).await;
    scene.fill(1200).await;
    scene
        .run("UPDATE outbox SET status = 'FAILED', payload = '3' WHERE aggregate_id = 'filler'")
        .await;
    scene.admin(&["init", "--existing", "send"]);
}

async fn a_row_that_is_reset_after_polling_is_kept(mut scene: Scene) -> Verdict {
    leave_rows(&mut scene).await;
    scene.set("mode", "table");
    scene.admin(&["init"]);
    scene.set("mode", "wal");
    scene.admin(&["init"]);
    reset_row_is_kept(scene, 1, None).await
}

async fn a_row_that_is_reset_after_mark_was_added_is_kept(mut scene: Scene) -> Verdict {
    leave_rows(&mut scene).await;
    let with_mark = scene.settings.clone();
    scene.set("tables", json!(["public.outbox"]));
    scene.admin(&["init", "--existing", "send", "--existing-where", "status = 'PENDING'"]);
    scene.settings = with_mark;
    scene.admin(&["init"]);
    reset_row_is_kept(scene, 1, None).await
}

/// Row 2 is set to `PENDING` while the relay streams, and then `migration` runs. `failed` rows have the payload 3.
async fn reset_row_is_kept(scene: Scene, failed: usize, migration: Option<&str>) -> Verdict {
    let relay = scene.start().await;
    scene.wait_for("EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')").await;
    scene.insert(5).await;
    scene.wait_for("NOT EXISTS (SELECT FROM outbox WHERE status = 'PENDING')").await;
    scene.run("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    if let Some(migration) = migration {
        scene.run(migration).await;
        scene
            .wait_for("NOT EXISTS (SELECT FROM pgoutbox.relay WHERE resend::text ~ 'max_order')")
            .await;
    }
    scene.insert(6).await;
    delivers(&relay, &[4, 5, 6]).await?;
    let left = async || Some(scene.clean("outbox").await).filter(|left| !left.contains(&6));
    scene.wait_for("EXISTS (SELECT FROM outbox WHERE payload = '6' AND status = 'SENT')").await;
    let left = wait_until("the streamed row to be deleted", left).await;
    equal(&(left.contains(&2), left.len()), &(true, failed + 1))?;
    let check = Relay::follow(&scene.settings, "pgoutbox check");
    let (rows, _) = check.split_once("; they may be undelivered").ok_or(check.clone())?;
    equal(&rows.lines().last().unwrap().contains("'PENDING'"), &true)?;
    let (_, fix) = check.split_once("treat all as sent").ok_or(check.clone())?;
    scene.run(&typed(fix)[0]).await;
    scene.wait_cleaned("outbox").await;
    Ok(())
}

async fn a_terminal_offers_to_send_them(mut scene: Scene) -> Verdict {
    leave_rows(&mut scene).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, scene.settings.text()).unwrap();
    let path = file.path().display();
    let url = scene.database.admin_url();
    let mut init =
        Relay::typed_on_a_terminal(&format!("pgoutbox init -c {path} --url {url}"), "y\n");
    assert!(init.wait_exit().await.success(), "{}", init.log());
    delivers(&scene.start().await, &[2, 3, 4]).await
}
