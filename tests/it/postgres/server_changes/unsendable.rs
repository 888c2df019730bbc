//! Tests rows that PostgreSQL cannot send to the relay. The relay must halt, and print a fix that
//! skips them.
//!
//! A WIN1252 database accepts the byte `chr(129)`, which has no equivalent in the relay's client
//! encoding, UTF-8. Reading it fails with SQLSTATE 22P05 (`untranslatable_character`). The option
//! `--without <id>` of `pgoutbox recover` skips such a row.

use super::{Fixture, payload};
use crate::support::{Database, Reader, Relay, Server, deduplicated_texts, wait_until};

on_postgres!(
    an_untranslatable_row_halts_the_stream_until_the_printed_fix_skips_it,
    an_untranslatable_row_halts_a_backfill_until_the_printed_fix_skips_it,
);

async fn an_untranslatable_row_halts_the_stream_until_the_printed_fix_skips_it(server: Server) {
    let encoding = "ENCODING 'WIN1252' LC_COLLATE 'C' LC_CTYPE 'C'";
    let fixture = Fixture::new(Database::create_with(server, "byte", encoding).await).await;
    let relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=2).await;
    fixture.assert_delivered_up_to(2);

    // The first untranslatable row is between two valid rows of its transaction.
    let sql = fixture.database.sql();
    sql.run(
        r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
           SELECT 'order', 'a', 'happened', payload::jsonb
           FROM unnest(ARRAY['{"n": 3}', '{"n": "' || chr(129) || '"}', '{"n": 4}']) AS payload"#,
    )
    .await;
    // The second one has its own transaction.
    sql.run(
        r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
           VALUES ('order', 'a', 'happened', ('{"n": "' || chr(129) || '"}')::jsonb)"#,
    )
    .await;
    let first_id_query = "SELECT id FROM outbox WHERE payload->>'n' = chr(129) ORDER BY seq";
    let second_id_query = format!("{first_id_query} OFFSET 1");
    let bad_ids =
        [sql.value(first_id_query).await.unwrap(), sql.value(&second_id_query).await.unwrap()];
    fixture.insert(5..=5).await;

    // This closure waits until the relay halts at the given event, and returns the fix.
    let wait_for_halt_at = async |event_id: &str| {
        let event = format!("event `{event_id}` of `public.outbox`");
        wait_until(&format!("a halt at {event}"), async || {
            let status = relay.status().await?;
            let reason = status["reason"].as_str()?;
            let names_cause = reason.contains("committed at") && reason.contains("(22P05)");
            (reason.starts_with(&event) && names_cause).then_some(status["fix"].clone())
        })
        .await
    };
    let fix = wait_for_halt_at(&bad_ids[0]).await;
    // A halted relay periodically checks whether the cause is gone, and logs `halted` each time. It
    // must not restart replication for that check, because each restart would redeliver event
    // 3, which precedes the bad row in its transaction.
    wait_until("a second `halted`", async || {
        (relay.log().matches("\"message\":\"halted\"").count() >= 2).then_some(())
    })
    .await;
    assert_eq!(relay.log().matches("replication started").count(), 1);

    // The fix names both rows, and the relay then continues without them.
    let fix = fix.as_str().unwrap();
    assert!(bad_ids.iter().all(|id| fix.contains(&format!(" --without {id}"))), "{fix}");
    fixture.apply_fix(fix).await;
    fixture.insert(6..=6).await;
    let mut reader = Reader::new(&fixture.topics);
    reader.read_until("the valid events", |all| deduplicated_texts(all).len() == 6);
    assert_eq!(deduplicated_texts(reader.read_to_end()), (1..=6).map(payload).collect::<Vec<_>>());
}

/// The relay encounters the row in the backfill that follows the loss of its slot.
async fn an_untranslatable_row_halts_a_backfill_until_the_printed_fix_skips_it(server: Server) {
    let encoding = "ENCODING 'WIN1252' LC_COLLATE 'C' LC_CTYPE 'C'";
    let fixture = Fixture::new(Database::create_with(server, "bytes", encoding).await).await;
    fixture.insert(1..=2).await;
    let sql = fixture.database.sql();
    sql.run(
        r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
           VALUES ('order', 'a', 'happened', ('{"n": "' || chr(129) || '"}')::jsonb)"#,
    )
    .await;

    // The slot is named after the database. After its loss, `recover` requests a backfill of the
    // three rows.
    sql.value("SELECT pg_drop_replication_slot(current_database())").await;
    fixture.apply_fix("`pgoutbox recover`").await;
    let mut relay = Relay::start(&fixture.settings);
    let has_halted_with_fix = |status: &serde_json::Value| {
        status["state"] == "halted" && status["fix"].as_str().unwrap().contains(" --without ")
    };
    let status = relay.wait_status("the event to be named", has_halted_with_fix).await;
    fixture.apply_fix(status["fix"].as_str().unwrap()).await;
    fixture.insert(3..=3).await;
    fixture.assert_delivered_up_to(3);
}
