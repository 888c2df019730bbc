//! Tests that JSON which a typical parser would alter or reject stays unchanged wherever the relay
//! inspects or embeds it. The test uses the stdout sink; `routing::events::messages` covers the
//! brokers.

use serde_json::{Value, json};

use crate::support::{Database, Relay, Server, Settings};

on_each_postgres!(json_stays_unchanged_wherever_the_relay_inspects_it);

/// This has a duplicate key, numbers beyond `u64` and `f64`, a trailing zero, uneven spacing, a
/// lone surrogate and a NUL.
const EDGE_CASE_JSON: &str =
    r#"{"n":18446744073709551623, "n" : 1.10,"e":1E400, "s":["\ud800", "\u0000", "😀"]}"#;

/// Each case is an event type that passes the JSON through the relay in a different way:
///
/// | Case | Where the JSON goes |
/// |---|---|
/// | `plain` | It is the payload. |
/// | `member` | It becomes a member of an object that the route builds. |
/// | `text` | It becomes such a member too, but comes from the text column `more`. |
/// | `cloud` | It becomes the `data` of a structured CloudEvent. |
/// | `headers` | It becomes a header, from an object in the column `more`. |
/// | `message` | It is the payload within a logical message. |
async fn json_stays_unchanged_wherever_the_relay_inspects_it(server: Server) {
    let database = Database::create(server, /* name hint */ "a30").await;
    let sql = database.sql();
    sql.run(
        "CREATE TABLE outbox (id text, aggregate_type text, aggregate_id text, event_type text, payload json, more text)",
    )
    .await;

    let route = |event_type: &str, route_options: Value| {
        let mut route = json!({"sink": "out", "match": {"event_type": event_type}});
        route.as_object_mut().unwrap().extend(route_options.as_object().unwrap().clone());
        route
    };
    // This relay prints its events through the sink `out`. In a template, the filter `|json` embeds
    // a column's text as JSON.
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

    // The second document has 5 MB and is nested a thousand levels deep.
    let deep = format!("{}\"{}\"{}", "[".repeat(1000), "x".repeat(5_000_000), "]".repeat(1000));
    let cases = ["plain", "member", "text", "cloud", "headers", "message"];
    for (round, text) in [EDGE_CASE_JSON, &deep].into_iter().enumerate() {
        for case in cases {
            // The cases that read the column `more` get a placeholder payload.
            let (payload, more) = match case {
                "text" => ("1".to_owned(), text.to_owned()),
                "headers" => ("1".to_owned(), format!("{{\"h\": {text}}}")),
                _ => (text.to_owned(), String::new()),
            };
            // The SQL uses the dollar quote `$t$`, so that the JSON needs no escaping.
            let write = match case {
                "message" => format!(
                    "SELECT pg_logical_emit_message(true, 'outbox',
                       $t${{\"aggregate_type\": \"a\", \"aggregate_id\": \"k\", \"event_type\": \"message\", \"payload\": {payload}}}$t$)"
                ),
                _ => format!(
                    "INSERT INTO outbox VALUES ('1', 'a', 'k', '{case}', $t${payload}$t$, $t${more}$t$)"
                ),
            };
            sql.run(&write).await;
        }

        // The output accumulates, so skip the events of the previous round.
        let events = relay.wait_printed(cases.len() * (round + 1)).await;
        for (event, case) in events[cases.len() * round..].iter().zip(cases) {
            let payload = event["payload"].as_str().unwrap();
            let is_unchanged = match case {
                "plain" | "message" => payload == text,
                "headers" => event["headers"]["h"] == *text,
                "cloud" => payload.ends_with(&format!(",\"data\":{text}}}")),
                // These are the cases `member` and `text`.
                _ => payload == format!("{{\"p\":{text}}}"),
            };
            assert!(is_unchanged, "{case}: {}", payload.chars().take(500).collect::<String>());
        }
    }

    // A string payload with a lone surrogate has no UTF-8 form. The relay must report it, not drop
    // or alter it.
    let lone_surrogate = r#"{"aggregate_type": "a", "payload": "\ud800"}"#;
    sql.run(&format!("SELECT pg_logical_emit_message(true, 'outbox', $t${lone_surrogate}$t$)"))
        .await;
    relay.wait_for_log(&["not a JSON object with a payload"]).await;
}
