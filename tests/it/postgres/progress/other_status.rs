//! Tests rows that an application's earlier poller has left with an *other status*: a value that is neither the `unsent`
//! nor the `sent` value of the `mark` setting, which configures the status column.
//!
//! Such rows may be undelivered, so the relay *records* them in its state, and retention keeps them. It records their
//! IDs, or from 1,000 rows on their highest order value. A row is *reset* when it is updated to `PENDING`. The stream
//! does not deliver updates, so a streaming relay must neither mark nor delete a reset row.
//!
//! The fixture's outbox has the order column `seq` and the transaction ID column `xid`. Event `n` has the payload `n`,
//! and all numbered events belong to one aggregate.
//! In SQL, `$name` stands for the shared name of the test's database, relay role, slot and publication.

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

/// Adds and configures a status column, and inserts four events: 1 is sent, 2 and 3 have another status, and 4 is pending.
async fn leave_rows(fixture: &mut Scene) {
    fixture.run("ALTER TABLE outbox ADD status text DEFAULT 'PENDING'").await;
    for (n, status) in [(1, "'SENT'"), (2, "'RETRY'"), (3, "NULL"), (4, "'PENDING'")] {
        fixture.insert(n).await;
        fixture.run(&format!("UPDATE outbox SET status = {status} WHERE payload = '{n}'")).await;
    }
    let mark = json!({"column": "status", "unsent": "PENDING", "sent": "SENT"});
    fixture.set("tables", json!([{"table": "public.outbox", "mark": mark}]));
}

/// Runs `pgoutbox clean` until it has deleted event `n`, and returns the numbers of the remaining events.
/// `description` names the wait if it times out.
async fn clean_until_deleted(fixture: &Scene, n: u32, description: &str) -> Vec<u32> {
    wait_until(description, async || {
        let remaining = fixture.clean("outbox").await;
        if remaining.contains(&n) { None } else { Some(remaining) }
    })
    .await
}

async fn they_are_reported_and_kept(mut fixture: Scene) -> Verdict {
    const ROWS: &str = "2 rows whose status is 'RETRY' or NULL";
    leave_rows(&mut fixture).await;
    let (_, output) = fixture.try_as(&fixture.settings, &["init", "--existing", "send"]);
    let (_, fix) = output.lines().find_map(|line| line.split_once(ROWS)).ok_or(output.clone())?;
    equal(&Relay::follow(&fixture.settings, "pgoutbox check").contains(ROWS), &true)?;

    let relay = fixture.start().await;
    delivers(&relay, &[4]).await?;
    let remaining = clean_until_deleted(&fixture, 4, "the backfilled row to be deleted").await;
    equal(&remaining, &[2, 3])?;

    // The last statement of the fix treats the rows as sent.
    fixture.run(typed(fix).last().unwrap()).await;
    fixture.wait_cleaned("outbox").await;
    Ok(())
}

async fn a_row_that_is_reset_after_the_backfill_is_kept(mut fixture: Scene) -> Verdict {
    leave_rows(&mut fixture).await;
    fixture
        .run("ALTER TABLE outbox DROP xid, DROP seq; DELETE FROM outbox WHERE status IS NULL")
        .await;
    fixture.admin(&["init", "--existing", "send"]);
    reset_row_is_kept(fixture, ResetCase { other_kept_rows: 0, migration: None }).await
}

async fn one_of_many_rows_that_is_reset_is_kept(mut fixture: Scene) -> Verdict {
    leave_many_rows(&mut fixture).await;
    reset_row_is_kept(fixture, ResetCase { other_kept_rows: 1201, migration: None }).await
}

async fn a_reset_row_is_kept_after_the_order_column_is_dropped(mut fixture: Scene) -> Verdict {
    leave_many_rows(&mut fixture).await;
    let migration = Some("ALTER TABLE outbox DROP seq");
    reset_row_is_kept(fixture, ResetCase { other_kept_rows: 1201, migration }).await
}

async fn unsent_rows_are_kept_until_the_others_are_recorded(mut fixture: Scene) -> Verdict {
    leave_rows(&mut fixture).await;
    // `init` runs without `mark`, so nothing is recorded until the relay starts.
    let with_mark = fixture.settings.clone();
    fixture.set("tables", json!(["public.outbox"]));
    fixture.admin(&["init", "--existing", "skip"]);
    fixture.settings = with_mark;
    equal(&fixture.clean("outbox").await, &[2, 3, 4])?;

    let _relay = fixture.start().await;
    let remaining = clean_until_deleted(&fixture, 4, "the skipped row to be deleted").await;
    equal(&remaining, &[2, 3])
}

async fn a_reset_row_is_sent_after_a_switch_to_polling(mut fixture: Scene) -> Verdict {
    leave_rows(&mut fixture).await;
    fixture.admin(&["init", "--existing", "skip"]);
    fixture.run("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    fixture.set("mode", "table");
    fixture.admin(&["init"]);
    delivers(&fixture.start().await, &[2]).await
}

async fn a_reset_row_is_polled_after_the_order_column_is_dropped(mut fixture: Scene) -> Verdict {
    leave_many_rows(&mut fixture).await;
    let relay = fixture.start().await;
    fixture.wait_for("EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')").await;
    fixture.wait_for("NOT EXISTS (SELECT FROM outbox WHERE status = 'PENDING')").await;
    fixture.run("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    fixture.insert(5).await;
    fixture.wait_for("EXISTS (SELECT FROM outbox WHERE payload = '5' AND status = 'SENT')").await;

    fixture.set("mode", "table");
    drop(relay);
    // Drop the slot, because the relay would otherwise drain it first, and record the rows again before polling starts.
    fixture.wait_for("NOT EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database() AND active)").await;
    fixture.run("SELECT pg_drop_replication_slot('$name'); ALTER TABLE outbox DROP seq").await;
    fixture.admin(&["init"]);
    delivers(&fixture.start().await, &[2]).await
}

async fn a_relay_without_mark_keeps_the_rows_of_another(mut fixture: Scene) -> Verdict {
    leave_rows(&mut fixture).await;
    fixture.admin(&["init", "--existing", "skip"]);
    fixture.run("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    fixture.settings = fixture.second_relay();
    fixture.set("tables", json!(["public.outbox"]));
    fixture.admin(&["init", "--existing", "skip"]);
    equal(&fixture.clean("outbox").await, &[2, 3])
}

/// Inserts the four usual events and 1,200 failed rows, which are too many to record by ID, and runs `init`.
/// The failed rows get the payload 3, so that 1,201 rows have it.
async fn leave_many_rows(fixture: &mut Scene) {
    leave_rows(fixture).await;
    fixture.fill(1200).await;
    fixture
        .run("UPDATE outbox SET status = 'FAILED', payload = '3' WHERE aggregate_id = 'filler'")
        .await;
    fixture.admin(&["init", "--existing", "send"]);
}

async fn a_row_that_is_reset_after_polling_is_kept(mut fixture: Scene) -> Verdict {
    leave_rows(&mut fixture).await;
    fixture.set("mode", "table");
    fixture.admin(&["init"]);
    fixture.set("mode", "wal");
    fixture.admin(&["init"]);
    reset_row_is_kept(fixture, ResetCase { other_kept_rows: 1, migration: None }).await
}

async fn a_row_that_is_reset_after_mark_was_added_is_kept(mut fixture: Scene) -> Verdict {
    leave_rows(&mut fixture).await;
    let with_mark = fixture.settings.clone();
    fixture.set("tables", json!(["public.outbox"]));
    fixture.admin(&["init", "--existing", "send", "--existing-where", "status = 'PENDING'"]);
    fixture.settings = with_mark;
    fixture.admin(&["init"]);
    reset_row_is_kept(fixture, ResetCase { other_kept_rows: 1, migration: None }).await
}

/// The parameters of `expect_reset_row_is_kept`.
struct ResetCase {
    /// How many rows besides event 2 have another status, and must therefore be kept too.
    other_kept_rows: usize,
    /// A statement that drops the order column after the reset.
    migration: Option<&'static str>,
}

/// Resets event 2 while the relay streams, and checks that its row is kept and reported until an operator applies the fix.
async fn reset_row_is_kept(fixture: Scene, case: ResetCase) -> Verdict {
    let relay = fixture.start().await;
    fixture.wait_for("EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')").await;
    fixture.insert(5).await;
    fixture.wait_for("NOT EXISTS (SELECT FROM outbox WHERE status = 'PENDING')").await;

    fixture.run("UPDATE outbox SET status = 'PENDING' WHERE payload = '2'").await;
    if let Some(migration) = case.migration {
        fixture.run(migration).await;
        // Wait until the stored state, in the column `resend`, no longer records the rows by their highest order value.
        fixture
            .wait_for("NOT EXISTS (SELECT FROM pgoutbox.relay WHERE resend::text ~ 'max_order')")
            .await;
    }

    // Once the later event 6 is marked and deleted, both marking and retention have passed the reset row.
    fixture.insert(6).await;
    delivers(&relay, &[4, 5, 6]).await?;
    fixture.wait_for("EXISTS (SELECT FROM outbox WHERE payload = '6' AND status = 'SENT')").await;
    let remaining = clean_until_deleted(&fixture, 6, "the streamed row to be deleted").await;
    equal(&(remaining.contains(&2), remaining.len()), &(true, case.other_kept_rows + 1))?;

    // `check` reports the reset row, and its fix lets retention delete all rows.
    let check = Relay::follow(&fixture.settings, "pgoutbox check");
    let (before_warning, _) = check.split_once("; they may be undelivered").ok_or(check.clone())?;
    equal(&before_warning.lines().last().unwrap().contains("'PENDING'"), &true)?;
    let (_, fix) = check.split_once("treat all as sent").ok_or(check.clone())?;
    fixture.run(&typed(fix)[0]).await;
    fixture.wait_cleaned("outbox").await;
    Ok(())
}

async fn a_terminal_offers_to_send_them(mut fixture: Scene) -> Verdict {
    leave_rows(&mut fixture).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, fixture.settings.text()).unwrap();
    let path = file.path().display();
    let url = fixture.database.admin_url();
    let mut init =
        Relay::typed_on_a_terminal(&format!("pgoutbox init -c {path} --url {url}"), "y\n");
    assert!(init.wait_exit().await.success(), "{}", init.log());
    delivers(&fixture.start().await, &[2, 3, 4]).await
}
