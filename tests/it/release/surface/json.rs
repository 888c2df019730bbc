//! Tests that the JSON fields of HTTP responses, webhook requests, `--json` output and records on
//! standard output match `tests/surface/json.txt`.
//!
//! Many fields appear only in a certain state of the relay, so the scenarios bring about one such
//! state after another. `wait_parked` and `event_id` identify events by their number.

use serde_json::{Deserializer, Value, json};
use tokio::task::block_in_place;

use crate::support::surface_list::{Entries, assert_matches_list, member_paths, read_list};
use crate::support::{
    Database, Rabbit, RabbitVersion, Reader, Relay, Server, Settings, Topics, Webhook,
    kafka_brokers, wait_until,
};

/// The objects whose members are ignored, because their keys are data or depend on the server's
/// other slots.
const IGNORED_OBJECT_PATHS: [&str; 4] =
    [".other_slots[].decoding.", ".annotations.", ".labels.", ".not_read."];

/// The file that lists the fields which the scenarios below do not produce in every run.
/// `src/cli/json_fields.rs` tests those.
const CONDITIONAL_FIELDS_FILE: &str = "json-conditional.txt";

#[tokio::test(flavor = "multi_thread")]
async fn json_fields_match_the_list() {
    let mut fields = ObservedFields::default();
    observe_kafka_relay(&mut fields).await;
    observe_stdout_relay(&mut fields).await;
    let ObservedFields(observed) = fields;
    let unconditional = &observed - &read_list(CONDITIONAL_FIELDS_FILE);
    assert_matches_list("json.txt", &unconditional);
}

/// Takes a relay through parking, a reconnect, a standby, a halt and the removal of its table from
/// the publication.
async fn observe_kafka_relay(fields: &mut ObservedFields) {
    let database = create_outbox_database().await;
    let sql = database.sql();
    let name = database.name();
    let topics = Topics::new(&kafka_brokers(), "surface");
    topics.create("order", 1, 1, &[]).await;
    let webhook = Webhook::start().await;
    let settings = Settings::new(&database, &topics)
        .with("alerts.webhook", format!("http://127.0.0.1:{}", webhook.port()))
        .with("routes.0.match", json!({"aggregate_type": ["order", "invalid topic"]}))
        .with("routes.0.refused", "halt")
        .with("monitor", json!({"interval": "200ms", "all_slots": true, "wal_volume_path": "/"}))
        .with("alerts.rules", json!([{"parked_events": {"above": 0, "for": "0s"}}]));
    Relay::init(&settings, &database.admin_url());
    // The relay's role needs `pg_monitor` for the walsender's details, and `DELETE` for `clean`.
    sql.run(&format!("GRANT pg_monitor TO {name}; GRANT DELETE ON outbox TO {name}")).await;
    // Create a second slot, which the relay does not use, so that `/monitor/other_slots` has an
    // entry.
    database.create_witness_slot().await;
    fields.add_command_output(&settings, "check", &[]);

    // Event 1 will be delivered. Event 2 matches no route, and will be parked.
    database.insert("order", "a", 1).await;
    database.insert("unmatched", "b", 2).await;
    fields.add_command_output(&settings, "tail", &["--unconfirmed", "-n", "2"]);
    // Collect the fields that `tail` prints for a RabbitMQ sink too.
    let rabbit = Rabbit::create(RabbitVersion::Newest, "surface");
    fields.add_command_output(
        &Settings::rabbit(&database, &rabbit),
        "tail",
        &["--unconfirmed", "-n", "1"],
    );
    let mut relay = Relay::streaming(&settings).await;
    database.wait_parked([2]).await;
    // Wait until event 1 has arrived.
    Reader::new(&topics).read_count(1);
    // Wait for each optional part of `/status`. An *obstacle* is a cause for which events are
    // parked.
    for pointer in [
        "/parked/obstacles/0",
        "/alerts/0",
        "/monitor/walsender",
        "/monitor/slot/decoding",
        "/monitor/other_slots/0",
    ] {
        fields.add_status(&mut relay, pointer).await;
    }

    let (_, alerts_body) = relay.get("/alerts").await.unwrap();
    fields.add("/alerts", &serde_json::from_str(&alerts_body).unwrap());
    let alert_request = wait_until("an alert", async || webhook.requests().pop()).await;
    fields.add("webhook", &alert_request.body);
    fields.add_command_output(&settings, "alerts list", &[]);
    fields.add_command_output(&settings, "parked list", &[]);
    fields.add_command_output(&settings, "parked show", &[&database.event_id(2).await]);
    fields.add_command_output(&settings, "verify", &[]);
    fields.add_command_output(&settings, "trace", &[&database.event_id(1).await, "--record"]);
    fields.add_command_output(&settings, "audit", &[]);
    // Make the rows old enough for `clean` to consider them.
    sql.run("UPDATE outbox SET created_at = now() - interval '1 day'").await;
    fields.add_command_output(&settings, "clean", &["--keep", "1h", "--dry-run"]);

    let walsender = database.walsender().await.unwrap().pid;
    sql.run(&format!("SELECT pg_terminate_backend({walsender})")).await;
    relay.wait_status("the reconnect", |it| it["reconnects"] == 1).await;
    fields.add_status(&mut relay, "/last_error").await;
    relay.wait_state("streaming").await;
    // A second instance becomes a standby, and reports who holds the slot.
    fields.add_status(&mut Relay::start(&settings.clone().with_free_http_port()), "/holder").await;

    // This event halts the relay, because a topic name cannot contain a space.
    database.insert("invalid topic", "c", 3).await;
    relay.wait_state("halted").await;
    let status = fields.add_status(&mut relay, "/blocked_by").await;
    // `status --json` prints the document of `/status`, so the list has its fields only once.
    let keys = |it: &Value| Vec::from_iter(it.as_object().unwrap().keys().cloned());
    assert_eq!(keys(&run_with_json(&settings, "status", &[])[0]), keys(&status));

    sql.run(&format!("ALTER PUBLICATION {name} DROP TABLE outbox")).await;
    fields.add_status(&mut relay, "/publication_gap").await;
}

/// Polls a table, and prints a record with the default fields and one with the optional ones.
async fn observe_stdout_relay(fields: &mut ObservedFields) {
    let database = create_outbox_database().await;
    let sql = database.sql();
    sql.run(r"ALTER TABLE outbox ADD bytes bytea DEFAULT '\xff', ADD part int DEFAULT 0").await;
    // The payload column `bytes` is not valid UTF-8. The first route replaces it with text, which
    // gives the default fields. The second produces a binary key and payload and an explicit
    // partition, which need the optional fields.
    let routes = json!([
        {"match": {"aggregate_type": "text"}, "value": {"n": "${part}"}},
        {"key": "${bytes}", "partition": "part", "timestamp": "broker"},
    ]);
    let settings = Settings::stdout(&database)
        .with("source.postgres.mode", "table")
        .with(
            "source.postgres.tables",
            json!([{"table": "public.outbox", "columns": {"payload": "bytes"}}]),
        )
        .with("monitor.interval", "200ms")
        .with("routes", routes);
    Relay::init(&settings, &database.admin_url());
    database.insert("text", "a", 1).await;
    database.insert("binary", "a", 2).await;
    let mut relay = Relay::start(&settings);
    for record in relay.wait_printed(2).await {
        fields.add("stdout", &record);
    }
    fields.add_status(&mut relay, "/monitor/unsent_events").await;
}

/// The JSON fields seen so far. Each entry is an origin and a path, such as `/status
/// .sinks[].name`.
#[derive(Default)]
struct ObservedFields(Entries);

impl ObservedFields {
    /// Adds the fields of `document`. Its `origin` is the command, HTTP path or output that
    /// produced it.
    fn add(&mut self, origin: &str, document: &Value) {
        let paths = member_paths(&format!("{origin} "), document).into_iter();
        self.0.extend(
            paths.filter(|path| !IGNORED_OBJECT_PATHS.iter().any(|ignored| path.contains(ignored))),
        );
    }

    /// Waits until `/status` has a value at the JSON `pointer`, then adds the fields of that
    /// document and returns it.
    async fn add_status(&mut self, relay: &mut Relay, pointer: &str) -> Value {
        let has_value = |status: &Value| status.pointer(pointer).is_some_and(|it| !it.is_null());
        let status = relay.wait_status(&format!("{pointer} in /status"), has_value).await;
        self.add("/status", &status);
        status
    }

    /// Runs a command with `--json`, and adds the fields of its output.
    fn add_command_output(&mut self, settings: &Settings, command: &str, arguments: &[&str]) {
        for document in run_with_json(settings, command, arguments) {
            self.add(command, &document);
        }
    }
}

/// Runs a command with `--json`, and returns the documents that it prints.
fn run_with_json(settings: &Settings, command: &str, arguments: &[&str]) -> Vec<Value> {
    let words: Vec<_> =
        command.split(' ').chain(arguments.iter().copied()).chain(["--json"]).collect();
    let output = block_in_place(|| Relay::subcommand(settings, words[0], &words[1..]));
    assert!(!output.stdout.is_empty(), "{command}: {output:?}");
    Deserializer::from_slice(&output.stdout).into_iter().map(Result::unwrap).collect()
}

/// Creates a database whose outbox table can be both streamed and polled.
async fn create_outbox_database() -> Database {
    let database = Database::create(Server::Newest, "surface").await;
    database.create_outbox().await;
    let columns = "ALTER TABLE outbox ADD seq bigint GENERATED BY DEFAULT AS IDENTITY,
                                      ADD xid xid8 NOT NULL DEFAULT pg_current_xact_id()";
    database.sql().run(columns).await;
    database
}
