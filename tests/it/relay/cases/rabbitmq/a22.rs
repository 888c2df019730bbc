//! A22, NULL and empty text: two things, though a message always has a body.

use super::Scene;
use crate::support::{Message, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay};

on_rabbitmq!(a22_null_is_not_empty_and_arrives_all_the_same);

async fn a22_null_is_not_empty_and_arrives_all_the_same(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "a22");
    let scene = Scene::new(rabbit, version, QueueKind::Classic, |settings| settings).await;
    let sql = scene.database.sql();
    sql.run("ALTER TABLE outbox ALTER aggregate_id DROP NOT NULL, ALTER payload TYPE text").await;
    let _relay = Relay::streaming(&scene.settings).await;
    sql.run(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) VALUES
           ('order', 'k', 'a', NULL), ('order', 'k', 'b', ''), ('order', NULL, 'c', 'v'), ('order', '', 'd', 'v')",
    )
    .await;
    let mut reader = RabbitReader::new(&scene.rabbit, &["order"]).await;
    let seen = |message: &Message| {
        let kind = message.properties.kind().as_ref().map(ToString::to_string);
        (
            kind.unwrap_or_default(),
            message.text().to_owned(),
            message.field("pgoutbox-null").is_some(),
        )
    };
    let mut messages: Vec<_> = reader.read_count(4).await.iter().map(seen).collect();
    messages.sort();
    let expected = [("a", "", true), ("b", "", false), ("c", "v", false), ("d", "v", false)];
    assert_eq!(messages, expected.map(|(kind, text, is_null)| (kind.into(), text.into(), is_null)));
}
