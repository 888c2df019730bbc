//! Tests polling (`mode: table`) on servers with restricted functions, and on tables that are locked or altered.
//!
//! The fixture's outbox has the order column `seq` and the transaction ID column `xid`. Event `n` has the payload `n`,
//! and all numbered events belong to one aggregate.
//! In SQL, `$name` stands for the shared name of the test's database, relay role, slot and publication.

use std::process::Command;

use super::scene::{Scene, Verdict, delivers, equal, event, numbers};
use crate::support::{Refusal, Relay, run_to_end, typed, wait_until};

// `unless "fault"` also runs the scenario with that sabotage enabled, and requires it to fail.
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

/// An asynchronous commit is visible before it is durable, so the relay must flush the WAL before it sends the event.
/// Nothing else flushes the WAL here, so a relay that merely waited for the open transaction's WAL would hang.
async fn a_commit_is_flushed_before_its_event_is_sent(mut fixture: Scene) -> Verdict {
    fixture.set("mode", "table");
    fixture.set("receipts", "off");
    fixture.admin(&["init"]);

    // Disable the other causes of flushes: the background writer, the relay's updates of its state, and this SQL session.
    fixture.sql.set("bgwriter_lru_maxpages", "0").await;
    fixture.run(
        "CREATE FUNCTION no_flush() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN SET LOCAL synchronous_commit = off; RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER no_flush AFTER UPDATE ON pgoutbox.relay INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION no_flush();
         SELECT pg_switch_wal(); SET synchronous_commit = off",
    ).await;
    let relay = fixture.start().await;

    let wal_writer_pid = fixture
        .sql
        .value("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'")
        .await
        .unwrap();
    let signal = |name: &str| {
        run_to_end(Command::new("sh").args(["-c", r#"kill -s "$0" "$1""#, name, &wal_writer_pid]))
    };
    // Suspend the WAL writer too. Retry until it is caught idle, because it must not hold the lock for writing WAL.
    wait_until("the WAL writer to be stopped while idle", async || {
        signal("CONT");
        signal("STOP");
        fixture
            .sql
            .rows("SELECT FROM pg_stat_activity WHERE wait_event = 'WalWriterMain'")
            .await
            .pop()
    })
    .await;
    let _open = fixture.begin(&event("outbox", 9)).await;

    // Another write can flush one event's commit by chance, but not all of them.
    let mut sent = Vec::new();
    let mut unflushed = Vec::new();
    for n in 1..=8 {
        let insert = event("outbox", n) + " RETURNING pg_current_wal_insert_lsn()";
        let inserted = fixture.sql.lsn(&insert).await;
        sent.push(n);
        delivers(&relay, &sent).await.unwrap();
        if fixture.sql.lsn("SELECT pg_current_wal_flush_lsn()").await <= inserted {
            unflushed.push(n);
        }
    }
    signal("CONT");
    equal(&unflushed, &[0_u32; 0])
}

async fn a_status_column_has_one_owner(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.admin(&["init"]);
    let (is_accepted, output) = fixture.try_as(&fixture.second_relay(), &["init"]);
    equal(&is_accepted, &false)?;
    // The fix suggests a separate status column for the second relay.
    assert!(output.contains("ADD COLUMN \"second_sent_at\""), "{output}");
    Ok(())
}

async fn polling_needs_no_wal_function(mut fixture: Scene) -> Verdict {
    for name in ["pg_current_wal_lsn", "pg_current_wal_insert_lsn", "pg_current_wal_flush_lsn"] {
        fixture.run(&format!("ALTER FUNCTION {name} RENAME TO no_{name}")).await;
    }
    fixture.run("REVOKE ALL ON pg_stat_wal FROM public").await;
    fixture.set("mode", "table");
    fixture.insert(1).await;
    fixture.admin(&["init", "--existing", "send"]);
    fixture.admin(&["recover"]);
    let relay = fixture.start().await;
    fixture.insert(2).await;
    delivers(&relay, &[1, 2]).await?;
    for command in ["pgoutbox check", "pgoutbox resend --all"] {
        Relay::follow(&fixture.settings, command);
    }
    fixture.wait_cleaned("outbox").await;
    Ok(())
}

async fn a_locked_row_delays_no_event(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.admin(&["init"]);
    fixture.insert(1).await;
    let lock = fixture.begin("SELECT FROM outbox FOR UPDATE").await;
    let relay = fixture.start().await;
    for n in 2..=3 {
        fixture.insert(n).await;
        delivers(&relay, &Vec::from_iter(1..=n)).await?;
    }
    lock.run("COMMIT").await;
    fixture.wait_cleaned("outbox").await;
    equal(&numbers(&relay), &[1, 2, 3])
}

/// The relay cannot mark the locked first row, but must still mark all later rows of its key except the newest.
async fn a_locked_row_holds_back_a_bounded_number_of_marks(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.admin(&["init"]);
    let all = Vec::from_iter(1..=1001);
    fixture.run(&Vec::from_iter(all.iter().map(|n| event("outbox", *n))).join(";")).await;
    let _lock = fixture.begin("SELECT FROM outbox WHERE seq = 1 FOR UPDATE").await;
    let relay = fixture.start().await;
    // A restart would redeliver the locked row. The newest row stays unmarked, so that the key would still end on it.
    fixture.wait_for("SELECT array_agg(seq ORDER BY seq) = '{1,1001}' FROM outbox WHERE processed_at IS NULL").await;
    delivers(&relay, &all).await
}

async fn a_failing_mark_is_reported_and_repeats_no_event(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    // This constraint makes the marking of event 1 fail.
    fixture
        .run("ALTER TABLE outbox ADD CONSTRAINT frozen CHECK (seq > 1 OR processed_at IS NULL)")
        .await;
    fixture.admin(&["init"]);
    let mut relay = fixture.start().await;
    fixture.run(&[event("outbox", 1), event("outbox", 2)].join(";")).await;
    relay.wait_status("the error", |status| status["reason"].to_string().contains("frozen")).await;
    // PostgreSQL's error detail quotes the row, and must not reach the status.
    assert!(!relay.status().await.unwrap().to_string().contains("Failing row"));
    fixture.insert(3).await;
    delivers(&relay, &[1, 2, 3]).await?;

    fixture.run("ALTER TABLE outbox DROP CONSTRAINT frozen").await;
    fixture.wait_cleaned("outbox").await;
    equal(&numbers(&relay), &[1, 2, 3])
}

async fn a_transaction_keeps_its_order_with_random_ids(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.run("ALTER TABLE outbox DROP seq").await;
    fixture.admin(&["init"]);
    let all: Vec<_> = (1..=40).collect();
    fixture.run(&all.iter().map(|n| event("outbox", *n)).collect::<Vec<_>>().join(";")).await;
    delivers(&fixture.start().await, &all).await
}

async fn a_row_filter_outlives_its_publication(mut fixture: Scene) -> Verdict {
    fixture.run("ALTER PUBLICATION $name SET TABLE outbox WHERE (seq <> 1)").await;
    fixture.set("mode", "table");
    fixture.admin(&["init"]);
    fixture
        .run(&["DROP PUBLICATION $name", &event("outbox", 1), &event("outbox", 2)].join(";"))
        .await;
    delivers(&fixture.start().await, &[2]).await
}

async fn an_excluded_row_stays_excluded(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.admin(&["init"]);
    fixture.insert(1).await;
    let id = fixture.sql.value("SELECT id FROM outbox").await.unwrap();
    fixture.admin(&["recover", "--without", &id]);
    let relay = fixture.start().await;
    // Wait until no table is pinned, which means that the recovery's backfill has ended.
    fixture.wait_for_state("NOT registry @? '$.tables.*.pin'").await;
    fixture.insert(2).await;
    delivers(&relay, &[2]).await
}

async fn waiting_rows_go_first_after_the_advised_repair(mut fixture: Scene) -> Verdict {
    fixture.set("mode", "table");
    fixture.admin(&["init"]);
    fixture.run("ALTER TABLE outbox DROP seq, DROP xid").await;
    fixture.insert(1).await;
    let refusal = Refusal::of(&fixture.settings, &[]).await.says(1, &["cannot be polled"]);
    fixture.run(typed(&refusal.fix).first().unwrap()).await;
    fixture.insert(2).await;
    delivers(&fixture.start().await, &[1, 2]).await?;
    equal(&refusal.fix.contains("sends its delivered rows again"), &true)
}

async fn waiting_rows_go_first_after_the_xid_column_is_replaced(mut fixture: Scene) -> Verdict {
    fixture.set("mode", "table");
    fixture.admin(&["init"]);
    let relay = fixture.start().await;
    fixture.insert(1).await;
    fixture.wait_published().await;
    let replace = "ALTER TABLE outbox DROP xid, ADD xid xid8; ALTER TABLE outbox ALTER xid SET DEFAULT pg_current_xact_id()";
    fixture.run(&[&event("outbox", 2), replace, &event("outbox", 3)].join(";")).await;
    delivers(&relay, &[1, 2, 3]).await
}

/// The relay must disconnect although its next poll is an hour away, and must also close its LISTEN connection.
async fn polling_does_not_block_a_smart_shutdown(mut fixture: Scene) -> Verdict {
    fixture.set("mode", "table");
    fixture.set("poll_interval", "1h");
    // This timeout also sets how often the relay logs in again, which is how it notices the shutdown.
    fixture.set("wal_sender_timeout", "2s");
    fixture.admin(&["init", "--notify"]);
    let mut relay = Relay::streaming(&fixture.settings.clone().with_short_waits()).await;
    relay.wait_for_log(&["listening for new rows"]).await;
    fixture.insert(1).await;
    delivers(&relay, &[1]).await?;

    // Close the test's own connections, so that only the relay could delay the shutdown.
    fixture.sql.end().await;
    fixture.database.disconnect().await;
    let stop = tokio::task::block_in_place(|| fixture.postgres.stop("smart"));
    if !stop.done {
        return Err(format!("the server still runs after {:?}", stop.took));
    }

    fixture.postgres.start_again().await;
    fixture.database.reconnect().await;
    fixture.sql = fixture.database.connect().await;
    fixture.insert(2).await;
    delivers(&relay, &[1, 2]).await
}
