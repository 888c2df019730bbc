//! A30, JSON that a parser would harm or refuse, wherever the relay has to look into it. (`events::messages` has the brokers.)

use serde_json::{Value, json};

use crate::support::{Database, Relay, Server, Settings};

on_each_postgres!(a30_json_that_is_looked_into_is_whole);

const NUMBERS: &str =
    r#"{"n":18446744073709551623, "n" : 1.10,"e":1E400, "s":["\ud800", "\u0000", "😀"]}"#;

/// In an object of the route's, in text that is said to be JSON, in a CloudEvent, as headers, and in a logical message.
async fn a30_json_that_is_looked_into_is_whole(server: Server) {
    let database = Database::create(server, "a30").await;
    let sql = database.sql();
    sql.run(
        "CREATE TABLE outbox (id text, aggregate_type text, aggregate_id text, event_type text, payload json, more text)",
    )
    .await;
    let route = |event_type: &str, more: Value| {
        let mut route = json!({"sink": "out", "match": {"event_type": event_type}});
        route.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        route
    };
    let settings = Settings::stdout(&database)
        .with("source.postgres.messages", json!([{"prefix": "outbox"}]))
        .with(
            "routes",
            json!([
                route("member", json!({"value": {"p": "${payload}"}})),
                route("text", json!({"value": {"p": "${more|json}"}})),
                route("cloud", json!({"cloudevents": {"mode": "structured", "source": "/shop"}})),
                route("headers", json!({"headers_from": "more"})),
                {"sink": "out"},
            ]),
        );
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    // Five megabytes, a thousand levels deep.
    let deep = format!("{}\"{}\"{}", "[".repeat(1000), "x".repeat(5_000_000), "]".repeat(1000));
    let places = ["plain", "member", "text", "cloud", "headers", "message"];
    for (round, text) in [NUMBERS, &deep].into_iter().enumerate() {
        for place in places {
            let (payload, more) = match place {
                "text" => ("1".to_owned(), text.to_owned()),
                "headers" => ("1".to_owned(), format!("{{\"h\": {text}}}")),
                _ => (text.to_owned(), String::new()),
            };
            let write = match place {
                "message" => format!(
                    "SELECT pg_logical_emit_message(true, 'outbox',
                       $t${{\"aggregate_type\": \"a\", \"aggregate_id\": \"k\", \"event_type\": \"message\", \"payload\": {payload}}}$t$)"
                ),
                _ => format!(
                    "INSERT INTO outbox VALUES ('1', 'a', 'k', '{place}', $t${payload}$t$, $t${more}$t$)"
                ),
            };
            sql.run(&write).await;
        }
        let events = relay.wait_printed(places.len() * (round + 1)).await;
        for (event, place) in events[places.len() * round..].iter().zip(places) {
            let payload = event["payload"].as_str().unwrap();
            let is_whole = match place {
                "plain" | "message" => payload == text,
                "headers" => event["headers"]["h"] == *text,
                "cloud" => payload.ends_with(&format!(",\"data\":{text}}}")),
                _ => payload == format!("{{\"p\":{text}}}"),
            };
            assert!(is_whole, "{place}: {}", payload.chars().take(500).collect::<String>());
        }
    }

    // What no text can hold is not left out, nor changed.
    let lone = r#"{"aggregate_type": "a", "payload": "\ud800"}"#;
    sql.run(&format!("SELECT pg_logical_emit_message(true, 'outbox', $t${lone}$t$)")).await;
    relay.wait_for_log(&["not a JSON object with a payload"]).await;
}
