//! What comes back is what was given, in any database.

use pgoutbox::internals::outbox::{RoleSource, Value};

use super::*;

on_postgres!(
    values_are_the_same_to_the_byte,
    a_large_value_stays_in_its_own_row,
    a_large_logical_message_is_nowhere_else,
    a_table_that_is_no_longer_configured_has_no_roles
);

async fn values_are_the_same_to_the_byte(server: Server) {
    for encoding in ["UTF8", "LATIN1", "SQL_ASCII"] {
        let options = format!("ENCODING '{encoding}' LOCALE 'C'");
        let scene = Scene::on(Database::create_with(server, "bytes", &options).await).await;
        let values = [
            Value::Text(b"\xff\0"),
            Value::Text("\u{20ac} \\ {\"a\": \"\t,}\"}".as_bytes()),
            Value::Null,
            Value::Text(b""),
        ];
        let event = scene.row("", "note", &["payload", "\u{20ac}", "n", "id"], values);
        let key = vec![None, Some("\u{20ac}\\".into()), Some(b"\xff\0"[..].into())];
        let mut given = parked_event(at(7, 0), event, "\u{20ac}", Some(key));
        given.refusal = Some(refusal("29"));
        scene.park(std::slice::from_ref(&given)).await;

        let units = parked::units(&scene.session, SLOT).await.unwrap();
        assert_eq!((&units[0].key, &units[0].id), (&given.key, &given.id), "{encoding}");
        let (events, _) = scene.load(&[at(7, 0)], 9, usize::MAX).await.remove(0);
        assert_eq!(format!("{:?}", events[0]), format!("{given:?}"), "{encoding}");
    }
}

async fn a_large_value_stays_in_its_own_row(server: Server) {
    let scene = Scene::new(server).await;
    let id = "5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21";
    let columns = ["id", "type", "payload"];
    let event = |length| {
        let values = [Value::Text(id.as_bytes()), Value::Text(b"Big"), Value::Omitted(length)];
        let event = scene.row("public", "outbox", &columns, values);
        parked_event(at(7, 0), event, id, None)
    };
    // Its row is not there.
    assert_eq!(scene.park(&[event(102), scene.event(at(7, 1), None)]).await, [at(7, 0)]);

    let insert = format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload)
         VALUES ('{id}', 'order', '1', 'Big', to_jsonb(repeat('x', 100)))"
    );
    scene.sql().run(&insert).await;
    assert_eq!(scene.park(&[event(102)]).await, []);
    let payload = async || {
        let (events, _) = scene.load(&[at(7, 0)], 9, usize::MAX).await.remove(0);
        match events[0].event.tuple.value(2).unwrap() {
            Value::Text(text) => String::from_utf8(text.to_vec()).unwrap(),
            other => format!("{other:?}"),
        }
    };
    assert_eq!(payload().await, format!("\"{}\"", "x".repeat(100)));
    // It has grown past `max_event_size`.
    scene.sql().run("UPDATE outbox SET payload = to_jsonb(repeat('x', 1100))").await;
    assert_eq!(payload().await, "Omitted(102)");
    scene.sql().run("DELETE FROM outbox").await;
    assert_eq!(payload().await, "Omitted(102)");
}

async fn a_large_logical_message_is_nowhere_else(server: Server) {
    let scene = Scene::new(server).await;
    let values = [Value::Omitted(1 << 20), Value::Text(b"1")];
    let event = scene.row("", "note", &["(content)", "id"], values);
    let event = parked_event(at(7, 0), event, "1", Some(Vec::new()));
    assert_eq!(scene.park(&[event]).await, [at(7, 0)]);
}

async fn a_table_that_is_no_longer_configured_has_no_roles(server: Server) {
    let scene = Scene::new(server).await;
    scene.park(&[scene.event(at(7, 0), Some("1"))]).await;
    scene.sql().run("UPDATE pgoutbox.parked SET table_name = 'former'").await;
    let (events, _) = scene.load(&[at(7, 0)], 9, usize::MAX).await.remove(0);
    let shape = &events[0].event.shape;
    assert_eq!((&*shape.table, shape.columns.len()), ("former", 5));
    assert!(shape.roles.iter().all(|role| *role == RoleSource::Missing));
}
