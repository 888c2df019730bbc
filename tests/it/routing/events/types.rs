//! Tests how a value of each PostgreSQL type is encoded as a payload, a key, a header and a JSON
//! member. Streaming, resending and polling must all produce the same records.
//!
//! `reader.read_count(n)` waits until the topic has `n` records in total, and returns all of them,
//! including those read before.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::admin::verify::{record_all_rows_as_processed, verify};
use crate::support::{Database, Reader, Record, Relay, Server, Settings, Topics, kafka_brokers};

on_postgres!(every_type_is_encoded_alike_by_streaming_resending_and_polling);

const CREATE_TYPES: &str = r#"
    CREATE EXTENSION hstore; CREATE EXTENSION citext;
    CREATE TYPE mood AS ENUM ('so so', 'glad');
    CREATE TYPE pair AS ("first one" int, second text);
    CREATE DOMAIN blob AS bytea; CREATE DOMAIN checked_blob AS blob CHECK (length(VALUE) > 0);
    CREATE DOMAIN document AS jsonb; CREATE DOMAIN padded AS char(6); CREATE DOMAIN count AS int;
    CREATE DOMAIN moods AS mood[]; CREATE DOMAIN moment AS timestamptz; CREATE DOMAIN "A Mood" AS mood"#;

/// How a value is encoded in a key, a header or a JSON member. This does not apply when the value
/// is a record's whole payload, which is always PostgreSQL's text output, or the raw bytes of a
/// `bytea`.
#[derive(Clone, Copy)]
enum Encoding {
    /// The value is PostgreSQL's text output, and a string in JSON.
    Text,
    /// The value is PostgreSQL's text output, and a number in JSON.
    Number,
    /// The value is PostgreSQL's text output, and is embedded in JSON without quotes.
    Json,
    /// The value is `true` or `false`, and a Boolean in JSON.
    Bool,
    /// The value is PostgreSQL's text output without its trailing spaces.
    Padded,
    /// The value is the given ISO 8601 timestamp.
    Time(&'static str),
    /// The value is the given bytes, and the given Base64 string in JSON.
    Bytes(&'static [u8], &'static str),
}

use Encoding::{Bool, Bytes, Json, Number, Padded, Text, Time};

/// Each case has a column type, an SQL expression, PostgreSQL's text output for it, and the
/// expected encoding.
const VALUES: &[(&str, &str, &str, Encoding)] = &[
    ("smallint", "-7", "-7", Number),
    ("bigint", "9223372036854775807", "9223372036854775807", Number),
    ("count", "7", "7", Number),
    ("numeric", "1.10", "1.10", Number),
    ("numeric(12,4)", "12345678.9", "12345678.9000", Number),
    ("numeric", "'NaN'", "NaN", Text),
    ("float8", "0.1::float8 + 0.2", "0.30000000000000004", Number),
    ("float8", "1e300", "1e+300", Number),
    ("float8", "'-Infinity'", "-Infinity", Text),
    ("real", "0.1", "0.1", Number),
    ("money", "12.5", "$12.50", Text),
    ("bool", "true", "t", Bool),
    ("text", "E' ä\\t\\\\ '", " ä\t\\ ", Text),
    ("varchar(9)", "'x '", "x ", Text),
    ("char(5)", "'k'", "k    ", Padded),
    ("padded", "'k k'", "k k   ", Padded),
    ("\"char\"", "'c'", "c", Text),
    ("name", "'a name'", "a name", Text),
    ("citext", "'MiXed'", "MiXed", Text),
    ("bytea", r"'\x00ff41'", r"\x00ff41", Bytes(b"\x00\xffA", "AP9B")),
    ("blob", r"'\x00ff41'", r"\x00ff41", Bytes(b"\x00\xffA", "AP9B")),
    ("checked_blob", r"'\x00ff41'", r"\x00ff41", Bytes(b"\x00\xffA", "AP9B")),
    ("json", r#"'{"b" : 1.10,"b":1E400}'"#, r#"{"b" : 1.10,"b":1E400}"#, Json),
    ("jsonb", r#"'{"b":1.10, "a":"ä"}'"#, r#"{"a": "ä", "b": 1.10}"#, Json),
    ("document", "'[null]'", "[null]", Json),
    ("xml", "'<a>ä</a>'", "<a>ä</a>", Text),
    ("hstore", "'b=>1, a=>NULL'", r#""a"=>NULL, "b"=>"1""#, Text),
    (
        "uuid",
        "'AAAAAAAA-0000-4000-8000-000000000001'",
        "aaaaaaaa-0000-4000-8000-000000000001",
        Text,
    ),
    ("inet", "'10.0.0.1'", "10.0.0.1", Text),
    ("cidr", "'10.0.0.0/8'", "10.0.0.0/8", Text),
    ("macaddr", "'08-00-2B-01-02-03'", "08:00:2b:01:02:03", Text),
    (
        "timestamptz",
        "'2026-01-02 03:04:05.6789+02'",
        "2026-01-02 01:04:05.6789+00",
        Time("2026-01-02T01:04:05.678900Z"),
    ),
    (
        "moment",
        "'2026-01-02 03:04:05+02'",
        "2026-01-02 01:04:05+00",
        Time("2026-01-02T01:04:05.000000Z"),
    ),
    ("timestamptz", "'infinity'", "infinity", Text),
    ("timestamptz", "'0044-03-15 12:00:00+00 BC'", "0044-03-15 12:00:00+00 BC", Text),
    ("timestamp", "'2026-01-02 03:04:05.5'", "2026-01-02 03:04:05.5", Text),
    ("timestamp", "'-infinity'", "-infinity", Text),
    ("date", "'2026-01-02'", "2026-01-02", Text),
    ("date", "'0044-03-15 BC'", "0044-03-15 BC", Text),
    ("time", "'03:04:05.5'", "03:04:05.5", Text),
    ("timetz", "'03:04:05+02'", "03:04:05+02", Text),
    ("interval", "'1 year 2 days -3:04:05'", "1 year 2 days -03:04:05", Text),
    ("bit(3)", "B'101'", "101", Text),
    ("varbit", "B'01'", "01", Text),
    ("mood", "'so so'", "so so", Text),
    ("\"A Mood\"", "'so so'", "so so", Text),
    ("pair", "ROW(1, 'a, b')", "(1,\"a, b\")", Text),
    ("int[]", "'{1,NULL,3}'", "{1,NULL,3}", Text),
    ("text[]", "ARRAY['a b', 'c']", "{\"a b\",c}", Text),
    ("bytea[]", r"ARRAY['\x00'::bytea]", "{\"\\\\x00\"}", Text),
    ("moods", "ARRAY['so so']::mood[]", "{\"so so\"}", Text),
    ("int4range", "'[1,4]'", "[1,5)", Text),
    ("tstzrange", "'[2026-01-02,)'", "[\"2026-01-02 00:00:00+00\",)", Text),
    ("int4multirange", "'{[1,2]}'", "{[1,3)}", Text),
    ("point", "'(1,2)'", "(1,2)", Text),
    ("tsvector", "'b:2 a:1'", "'a':1 'b':2", Text),
    ("pg_lsn", "'16/B374D848'", "16/B374D848", Text),
    ("xid8", "'7'", "7", Text),
    ("oid", "4000000000", "4000000000", Text),
    ("regclass", "'public.r'", "public.r", Text),
];

impl Encoding {
    /// Returns the bytes expected in a key or header, and the JSON expected in a member, for
    /// PostgreSQL's output `text`.
    fn encode(self, text: &str) -> (Vec<u8>, String) {
        let quoted = |text: &str| serde_json::to_string(text).unwrap();
        let text_bytes = text.as_bytes().to_vec();
        match self {
            Text => (text_bytes, quoted(text)),
            Number | Json => (text_bytes, text.to_owned()),
            Bool => (b"true".to_vec(), "true".to_owned()),
            Padded => (text.trim_end().into(), quoted(text.trim_end())),
            Time(iso) => (iso.into(), quoted(iso)),
            Bytes(bytes, base64) => (bytes.to_vec(), quoted(base64)),
        }
    }
}

/// Returns `record` without the parts that may differ between deliveries of the same row.
fn comparable_content(record: &Record) -> Record {
    let mut content = Record { partition: 0, offset: 0, ..record.clone() };
    content.headers.retain(|(name, _)| name != "pgoutbox-resent");
    content
}

/// Maps the name of each source table to its one record.
fn by_table(records: &[Record]) -> BTreeMap<String, Record> {
    let table = |record: &Record| record.header("table").unwrap().to_owned();
    records.iter().map(|record| (table(record), record.clone())).collect()
}

async fn every_type_is_encoded_alike_by_streaming_resending_and_polling(server: Server) {
    let database = Database::create_with(server, "types", "LOCALE 'C'").await;
    let sql = database.sql();
    // The table `r` exists only for the `regclass` case.
    sql.run(&format!("{CREATE_TYPES}; CREATE TABLE r ()")).await;

    // Case N has the tables `plain_N` and `member_N`. Each gets one row, with the case's value as
    // its ID, aggregate ID, event type and payload. The payload of `plain_N` becomes the whole
    // record value, and that of `member_N` becomes a member of a JSON object. The column
    // `nothing` is always NULL.
    let mut create = String::new();
    let mut insert = String::new();
    let mut tables = Vec::new();
    for (number, (column_type, value, ..)) in VALUES.iter().enumerate() {
        // A payload cannot have the type `oid`, so that case covers only the other columns.
        let payload_type = if *column_type == "oid" { "text" } else { *column_type };
        for placement in ["plain", "member"] {
            let name = format!("{placement}_{number}");
            create += &format!(
                "CREATE TABLE {name} (id {column_type}, aggregate_type text, aggregate_id {column_type}, event_type {column_type},
                   payload {payload_type}, nothing {column_type}, created_at timestamptz DEFAULT '2026-01-01',
                   seq bigint GENERATED ALWAYS AS IDENTITY, xid xid8 DEFAULT pg_current_xact_id());"
            );
            insert += &format!(
                "INSERT INTO {name} VALUES ({value}, 'a', {value}, {value}, {value}, NULL);"
            );
            tables.push(json!({"table": format!("public.{name}")}));
        }
    }
    sql.run(&create).await;

    let topics = Topics::new(&kafka_brokers(), "types");
    // The records have the rows' fixed creation time, for which the default retention is too short.
    topics.create("all", 1, 1, &[("retention.ms", "-1")]).await;
    let route = |options: Value| {
        let mut route = json!({
            "sink": "events", "topic": topics.name("all"), "timestamp": {"column": "created_at"},
            "headers": {"table": "${@table}", "nothing": "${nothing}"},
        });
        route.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
        route
    };
    let member_options = json!({"value": {"v": "${payload}", "n": "${nothing}"},
                        "match": {"@table": {"regex": "public.member_.*"}}});
    let settings = Settings::new(&database, &topics)
        .with("source.postgres.tables", tables)
        .with("routes", json!([route(member_options), route(json!({}))]));
    Relay::init(&settings, &database.admin_url());

    // Stream the rows, and compare each record with its expected encoding.
    let mut relay = Relay::streaming(&settings).await;
    sql.run(&insert).await;
    let mut reader = Reader::new(&topics);
    // Each case has two rows, one in each of its tables.
    let count = VALUES.len() * 2;
    let streamed = by_table(reader.read_count(count));
    let mut mismatches = Vec::new();
    for (number, (column_type, value, text, encoding)) in VALUES.iter().enumerate() {
        let (bytes, member) = encoding.encode(text);
        let payload =
            if let Bytes(bytes, _) = encoding { bytes.to_vec() } else { text.as_bytes().to_vec() };
        for (placement, expected) in
            [("plain", payload), ("member", format!("{{\"n\":null,\"v\":{member}}}").into())]
        {
            let record = &streamed[&format!("public.{placement}_{number}")];
            let header =
                |name| record.headers.iter().find(|(key, _)| key == name).unwrap().1.clone();
            let actual = [
                record.value.clone(),
                record.key.clone(),
                header("id"),
                header("eventType"),
                header("nothing"),
            ];
            let wanted = [
                Some(expected),
                Some(bytes.clone()),
                Some(bytes.clone()),
                Some(bytes.clone()),
                None,
            ];
            if actual != wanted {
                let to_text = |raw: Vec<u8>| String::from_utf8_lossy(&raw).into_owned();
                let shown = actual.map(|part| part.map(to_text));
                mismatches.push(format!("{placement} {column_type} {value}: {shown:?}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));

    // Deliver all rows a second time with `pgoutbox resend`.
    let output = tokio::task::block_in_place(|| Relay::command(&settings, "resend", &["--all"]));
    assert!(output.status.success(), "{output:?}");
    let resent = by_table(&reader.read_count(count * 2)[count..]);
    assert!(relay.terminate().await.success());

    // `verify` must match each row with its record by ID, whatever the type of that ID. It examines
    // only processed rows, so first advance the stored progress past all of them.
    record_all_rows_as_processed(&database).await;
    let (is_complete, report) = verify(&settings, &[]);
    assert!(is_complete && report["events"] == count, "{report:#}");

    // Deliver all rows a third time with a polling relay. It creates no slot, but a new name in
    // `slot` gives it a stored state of its own.
    let polling = settings
        .with("source.postgres.mode", "table")
        .with("source.postgres.slot", format!("{}_polled", database.name()));
    let arguments = ["--url", &database.admin_url(), "--existing", "send"];
    let output = Relay::command(&polling, "init", &arguments);
    assert!(output.status.success(), "{output:?}");
    let _relay = Relay::streaming(&polling).await;
    let polled = by_table(&reader.read_count(count * 3)[count * 2..]);

    for (read_method, records) in [("resend", resent), ("polling", polled)] {
        for (table, record) in &streamed {
            let other = records.get(table).map(comparable_content);
            if other.as_ref() != Some(&comparable_content(record)) {
                let (column_type, ..) = VALUES[case_index(table)];
                mismatches.push(format!("{read_method}, {table} of {column_type}: {other:?}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Returns the index into [`VALUES`] that a table's name ends with.
fn case_index(table: &str) -> usize {
    table.rsplit('_').next().unwrap().parse().unwrap()
}
