//! Rows that the server itself cannot send.

use super::{Scene, payload};
use crate::support::{Database, Reader, Relay, Server, first_texts, wait_until};

on_postgres!(
    a_row_that_the_server_cannot_send_halts_and_is_passed_as_printed,
    a_recovery_names_such_a_row_too,
);

/// WIN1252 takes a byte that UTF-8 has no character for, and every client reads UTF-8.
async fn a_row_that_the_server_cannot_send_halts_and_is_passed_as_printed(server: Server) {
    let encoding = "ENCODING 'WIN1252' LC_COLLATE 'C' LC_CTYPE 'C'";
    let scene = Scene::new(Database::create_with(server, "byte", encoding).await).await;
    let relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=2).await;
    scene.reads(2);
    let sql = scene.database.sql();
    sql.run(
        r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
           SELECT 'order', 'a', 'happened', payload::jsonb
           FROM unnest(ARRAY['{"n": 3}', '{"n": "' || chr(129) || '"}', '{"n": 4}']) AS payload"#,
    )
    .await;
    // One more, in a transaction of its own.
    sql.run(
        r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
           VALUES ('order', 'a', 'happened', ('{"n": "' || chr(129) || '"}')::jsonb)"#,
    )
    .await;
    let bad = "SELECT id FROM outbox WHERE payload->>'n' = chr(129) ORDER BY seq";
    let bad = [bad.to_owned(), format!("{bad} OFFSET 1")];
    let bad = [sql.value(&bad[0]).await.unwrap(), sql.value(&bad[1]).await.unwrap()];
    scene.insert(5..=5).await;

    let halted = async |bad: &str| {
        let event = format!("event `{bad}` of `public.outbox`");
        wait_until(&format!("a halt at {event}"), async || {
            let status = relay.status().await?;
            let reason = status["reason"].as_str()?;
            let is_told = reason.contains("committed at") && reason.contains("(22P05)");
            (reason.starts_with(&event) && is_told).then_some(status["fix"].clone())
        })
        .await
    };
    let fix = halted(&bad[0]).await;
    // It looks again, and does not read again, which would send the transaction's first event each time.
    wait_until("a second look", async || {
        (relay.log().matches("\"message\":\"halted\"").count() >= 2).then_some(())
    })
    .await;
    assert_eq!(relay.log().matches("replication started").count(), 1);

    // It names both, and the relay goes on without them.
    let fix = fix.as_str().unwrap();
    assert!(bad.iter().all(|id| fix.contains(&format!(" --without {id}"))), "{fix}");
    scene.follow(fix).await;
    scene.insert(6..=6).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_until("all others", |all| first_texts(all).len() == 6);
    assert_eq!(first_texts(reader.read_to_end()), (1..=6).map(payload).collect::<Vec<_>>());
}

/// It is met while the table is read in place of a slot that is gone.
async fn a_recovery_names_such_a_row_too(server: Server) {
    let encoding = "ENCODING 'WIN1252' LC_COLLATE 'C' LC_CTYPE 'C'";
    let scene = Scene::new(Database::create_with(server, "bytes", encoding).await).await;
    scene.insert(1..=2).await;
    let sql = scene.database.sql();
    sql.run(
        r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
           VALUES ('order', 'a', 'happened', ('{"n": "' || chr(129) || '"}')::jsonb)"#,
    )
    .await;
    sql.value("SELECT pg_drop_replication_slot(current_database())").await;
    scene.follow("`pgoutbox recover`").await;
    let mut relay = Relay::start(&scene.settings);
    let is_told = |status: &serde_json::Value| {
        status["state"] == "halted" && status["fix"].as_str().unwrap().contains(" --without ")
    };
    let status = relay.wait_status("the event to be named", is_told).await;
    scene.follow(status["fix"].as_str().unwrap()).await;
    scene.insert(3..=3).await;
    scene.reads(3);
}
