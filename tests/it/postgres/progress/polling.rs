//! Polling on restricted servers and busy tables.

use std::process::Command;

use super::scene::{Scene, Verdict, delivers, equal, event, numbers};
use crate::support::{Refusal, Relay, run_to_end, typed, wait_until};

scenarios!(
    a_commit_is_flushed_before_its_event_is_sent unless "skip_flush",
    a_status_column_has_one_owner unless "share_mark",
    polling_needs_no_wal_function,
    polling_does_not_block_a_smart_shutdown,
    a_locked_row_delays_no_event,
    a_locked_row_holds_back_a_bounded_number_of_marks,
    an_excluded_row_stays_excluded,
    a_failing_mark_is_reported_and_repeats_no_event,
    a_transaction_keeps_its_order_with_random_ids,
    a_row_filter_outlives_its_publication,
    waiting_rows_go_first_after_the_advised_repair,
    waiting_rows_go_first_after_the_xid_column_is_replaced,
);

/// Nothing else flushes the WAL here, so a relay that waited for the open transaction's WAL would hang.
async fn a_commit_is_flushed_before_its_event_is_sent(mut scene: Scene) -> Verdict {
    scene.set("mode", "table");
    scene.set("receipts", "off");
    scene.admin(&["init"]);
    scene.sql.set("bgwriter_lru_maxpages", "0").await;
    scene.run(
        "CREATE FUNCTION no_flush() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN SET LOCAL synchronous_commit = off; RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER no_flush AFTER UPDATE ON pgoutbox.relay INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION no_flush();
         SELECT pg_switch_wal(); SET synchronous_commit = off",
    ).await;
    let relay = scene.start().await;
    let writer = scene
        .sql
        .value("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'")
        .await
        .unwrap();
    let signal = |name: &str| {
        run_to_end(Command::new("sh").args(["-c", r#"kill -s "$0" "$1""#, name, &writer]))
    };
    // It must not be stopped while it holds the lock for writing WAL.
    wait_until("the WAL writer to be stopped while idle", async || {
        signal("CONT");
        signal("STOP");
        scene
            .sql
            .rows("SELECT FROM pg_stat_activity WHERE wait_event = 'WalWriterMain'")
            .await
            .pop()
    })
    .await;
    let _open = scene.begin(&event("outbox", 9)).await;

    // Another write can flush one event's commit by chance, but not all of them.
    let mut sent = Vec::new();
    let mut unflushed = Vec::new();
    for n in 1..=8 {
        let insert = event("outbox", n) + " RETURNING pg_current_wal_insert_lsn()";
        let inserted = scene.sql.lsn(&insert).await;
        sent.push(n);
        delivers(&relay, &sent).await.unwrap();
        if scene.sql.lsn("SELECT pg_current_wal_flush_lsn()").await <= inserted {
            unflushed.push(n);
        }
    }
    signal("CONT");
    equal(&unflushed, &[0_u32; 0])
}

async fn a_status_column_has_one_owner(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.admin(&["init"]);
    let (is_accepted, output) = scene.try_as(&scene.second_relay(), &["init"]);
    equal(&is_accepted, &false)?;
    assert!(output.contains("ADD COLUMN \"second_sent_at\""), "{output}");
    Ok(())
}

async fn polling_needs_no_wal_function(mut scene: Scene) -> Verdict {
    for name in ["pg_current_wal_lsn", "pg_current_wal_insert_lsn", "pg_current_wal_flush_lsn"] {
        scene.run(&format!("ALTER FUNCTION {name} RENAME TO no_{name}")).await;
    }
    scene.run("REVOKE ALL ON pg_stat_wal FROM public").await;
    scene.set("mode", "table");
    scene.insert(1).await;
    scene.admin(&["init", "--existing", "send"]);
    scene.admin(&["recover"]);
    let relay = scene.start().await;
    scene.insert(2).await;
    delivers(&relay, &[1, 2]).await?;
    for command in ["pgoutbox check", "pgoutbox resend --all"] {
        Relay::follow(&scene.settings, command);
    }
    scene.wait_cleaned("outbox").await;
    Ok(())
}

async fn a_locked_row_delays_no_event(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.admin(&["init"]);
    scene.insert(1).await;
    let lock = scene.begin("SELECT FROM outbox FOR UPDATE").await;
    let relay = scene.start().await;
    for n in 2..=3 {
        scene.insert(n).await;
        delivers(&relay, &Vec::from_iter(1..=n)).await?;
    }
    lock.run("COMMIT").await;
    scene.wait_cleaned("outbox").await;
    equal(&numbers(&relay), &[1, 2, 3])
}

async fn a_locked_row_holds_back_a_bounded_number_of_marks(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.admin(&["init"]);
    let all = Vec::from_iter(1..=1001);
    scene.run(&Vec::from_iter(all.iter().map(|n| event("outbox", *n))).join(";")).await;
    let _lock = scene.begin("SELECT FROM outbox WHERE seq = 1 FOR UPDATE").await;
    let relay = scene.start().await;
    // A restart repeats the locked row, so the newest row must follow it.
    scene.wait_for("SELECT array_agg(seq ORDER BY seq) = '{1,1001}' FROM outbox WHERE processed_at IS NULL").await;
    delivers(&relay, &all).await
}

async fn a_failing_mark_is_reported_and_repeats_no_event(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene
        .run("ALTER TABLE outbox ADD CONSTRAINT frozen CHECK (seq > 1 OR processed_at IS NULL)")
        .await;
    scene.admin(&["init"]);
    let mut relay = scene.start().await;
    scene.run(&[event("outbox", 1), event("outbox", 2)].join(";")).await;
    relay.wait_status("the error", |it| it["reason"].to_string().contains("frozen")).await;
    assert!(!relay.status().await.unwrap().to_string().contains("Failing row"));
    scene.insert(3).await;
    delivers(&relay, &[1, 2, 3]).await?;
    scene.run("ALTER TABLE outbox DROP CONSTRAINT frozen").await;
    scene.wait_cleaned("outbox").await;
    equal(&numbers(&relay), &[1, 2, 3])
}

async fn a_transaction_keeps_its_order_with_random_ids(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.run("ALTER TABLE outbox DROP seq").await;
    scene.admin(&["init"]);
    let all: Vec<_> = (1..=40).collect();
    scene.run(&all.iter().map(|n| event("outbox", *n)).collect::<Vec<_>>().join(";")).await;
    delivers(&scene.start().await, &all).await
}

async fn a_row_filter_outlives_its_publication(mut scene: Scene) -> Verdict {
    scene.run("ALTER PUBLICATION $name SET TABLE outbox WHERE (seq <> 1)").await;
    scene.set("mode", "table");
    scene.admin(&["init"]);
    scene
        .run(&["DROP PUBLICATION $name", &event("outbox", 1), &event("outbox", 2)].join(";"))
        .await;
    delivers(&scene.start().await, &[2]).await
}

async fn an_excluded_row_stays_excluded(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.admin(&["init"]);
    scene.insert(1).await;
    scene.admin(&[
        "recover",
        "--without",
        &scene.sql.value("SELECT id FROM outbox").await.unwrap(),
    ]);
    let relay = scene.start().await;
    scene.wait_for_state("NOT registry @? '$.tables.*.pin'").await;
    scene.insert(2).await;
    delivers(&relay, &[2]).await
}

async fn waiting_rows_go_first_after_the_advised_repair(mut scene: Scene) -> Verdict {
    scene.set("mode", "table");
    scene.admin(&["init"]);
    scene.run("ALTER TABLE outbox DROP seq, DROP xid").await;
    scene.insert(1).await;
    let refusal = Refusal::of(&scene.settings, &[]).await.says(1, &["cannot be polled"]);
    scene.run(typed(&refusal.fix).first().unwrap()).await;
    scene.insert(2).await;
    delivers(&scene.start().await, &[1, 2]).await?;
    equal(&refusal.fix.contains("sends its delivered rows again"), &true)
}

async fn waiting_rows_go_first_after_the_xid_column_is_replaced(mut scene: Scene) -> Verdict {
    scene.set("mode", "table");
    scene.admin(&["init"]);
    let relay = scene.start().await;
    scene.insert(1).await;
    scene.wait_published().await;
    let replace = "ALTER TABLE outbox DROP xid, ADD xid xid8; ALTER TABLE outbox ALTER xid SET DEFAULT pg_current_xact_id()";
    scene.run(&[&event("outbox", 2), replace, &event("outbox", 3)].join(";")).await;
    delivers(&relay, &[1, 2, 3]).await
}

/// The relay is in the middle of a long pause, and has a second connection that listens.
async fn polling_does_not_block_a_smart_shutdown(mut scene: Scene) -> Verdict {
    scene.set("mode", "table");
    scene.set("poll_interval", "1h");
    scene.set("wal_sender_timeout", "2s");
    scene.admin(&["init", "--notify"]);
    let mut relay = Relay::streaming(&scene.settings.clone().with_short_waits()).await;
    relay.wait_for_log(&["listening for new rows"]).await;
    scene.insert(1).await;
    delivers(&relay, &[1]).await?;

    scene.sql.end().await;
    scene.database.disconnect().await;
    let stop = tokio::task::block_in_place(|| scene.postgres.stop("smart"));
    if !stop.done {
        return Err(format!("the server still runs after {:?}", stop.took));
    }

    scene.postgres.start_again().await;
    scene.database.reconnect().await;
    scene.sql = scene.database.connect().await;
    scene.insert(2).await;
    delivers(&relay, &[1, 2]).await
}
