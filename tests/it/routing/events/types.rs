//! A column of every type, in every place, is sent alike by all ways on which the relay reads rows.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::admin::verify::{count_as_published, verify};
use crate::support::{Database, Reader, Record, Relay, Server, Settings, Topics, kafka_brokers};

on_postgres!(a21_values_of_every_type_are_the_same_on_every_way);

const TYPES: &str = r#"
    CREATE EXTENSION hstore; CREATE EXTENSION citext;
    CREATE TYPE mood AS ENUM ('so so', 'glad');
    CREATE TYPE pair AS ("first one" int, second text);
    CREATE DOMAIN blob AS bytea; CREATE DOMAIN checked_blob AS blob CHECK (length(VALUE) > 0);
    CREATE DOMAIN document AS jsonb; CREATE DOMAIN padded AS char(6); CREATE DOMAIN count AS int;
    CREATE DOMAIN moods AS mood[]; CREATE DOMAIN moment AS timestamptz; CREATE DOMAIN "A Mood" AS mood"#;

/// How a value arrives where it is no payload.
#[derive(Clone, Copy)]
enum Form {
    /// As PostgreSQL prints it; in JSON a string.
    Text,
    /// The same, and a number in JSON.
    Number,
    /// The same, and in JSON as it is.
    Json,
    /// `true` or `false`, in JSON too.
    Bool,
    /// Without the blanks at its end.
    Padded,
    /// This, in ISO 8601.
    Time(&'static str),
    /// These bytes, and this base64.
    Bytes(&'static [u8], &'static str),
}

use Form::{Bool, Bytes, Json, Number, Padded, Text, Time};

/// A type, a value as SQL, what PostgreSQL prints of it, and what becomes of that.
const VALUES: &[(&str, &str, &str, Form)] = &[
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

impl Form {
    /// As key and header, and as a member of a JSON object.
    fn of(self, text: &str) -> (Vec<u8>, String) {
        let quoted = |text: &str| serde_json::to_string(text).unwrap();
        let own = text.as_bytes().to_vec();
        match self {
            Text => (own, quoted(text)),
            Number | Json => (own, text.to_owned()),
            Bool => (b"true".to_vec(), "true".to_owned()),
            Padded => (text.trim_end().into(), quoted(text.trim_end())),
            Time(iso) => (iso.into(), quoted(iso)),
            Bytes(bytes, base64) => (bytes.to_vec(), quoted(base64)),
        }
    }
}

/// What must be the same, however the row was read.
fn content(record: &Record) -> Record {
    let mut content = Record { partition: 0, offset: 0, ..record.clone() };
    content.headers.retain(|(name, _)| name != "pgoutbox-resent");
    content
}

/// The records by their table.
fn by_table(records: &[Record]) -> BTreeMap<String, Record> {
    let table = |record: &Record| record.header("table").unwrap().to_owned();
    records.iter().map(|record| (table(record), record.clone())).collect()
}

async fn a21_values_of_every_type_are_the_same_on_every_way(server: Server) {
    let database = Database::create_with(server, "types", "LOCALE 'C'").await;
    let sql = database.sql();
    sql.run(&format!("{TYPES}; CREATE TABLE r ()")).await;
    // Of two tables of each type, one has the column in an object.
    let mut create = String::new();
    let mut insert = String::new();
    let mut tables = Vec::new();
    for (number, (kind, value, ..)) in VALUES.iter().enumerate() {
        for word in ["plain", "member"] {
            let name = format!("{word}_{number}");
            create += &format!(
                "CREATE TABLE {name} (id {kind}, aggregate_type text, aggregate_id {kind}, event_type {kind},
                   payload {kind}, nothing {kind}, created_at timestamptz DEFAULT '2026-01-01',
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
    topics.create("all", 1, 1, &[]).await;
    let route = |more: Value| {
        let mut route = json!({
            "sink": "events", "topic": topics.name("all"), "timestamp": {"column": "created_at"},
            "headers": {"table": "${@table}", "nothing": "${nothing}"},
        });
        route.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        route
    };
    let member = json!({"value": {"v": "${payload}", "n": "${nothing}"},
                        "match": {"@table": {"regex": "public.member_.*"}}});
    let settings = Settings::new(&database, &topics)
        .with("source.postgres.tables", tables)
        .with("routes", json!([route(member), route(json!({}))]));
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    sql.run(&insert).await;
    let mut reader = Reader::new(&topics);
    let count = VALUES.len() * 2;
    let streamed = by_table(reader.read_count(count));
    let mut wrong = Vec::new();
    for (number, (kind, value, text, form)) in VALUES.iter().enumerate() {
        let (bytes, member) = form.of(text);
        let payload =
            if let Bytes(bytes, _) = form { bytes.to_vec() } else { text.as_bytes().to_vec() };
        for (word, expected) in
            [("plain", payload), ("member", format!("{{\"n\":null,\"v\":{member}}}").into())]
        {
            let record = &streamed[&format!("public.{word}_{number}")];
            let header = |name| record.headers.iter().find(|(it, _)| it == name).unwrap().1.clone();
            let seen = [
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
            if seen != wanted {
                let shown = seen.map(|it| it.map(|it| String::from_utf8_lossy(&it).into_owned()));
                wrong.push(format!("{word} {kind} {value}: {shown:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    // As `pgoutbox resend` reads them, and then as they are polled.
    let output = tokio::task::block_in_place(|| Relay::command(&settings, "resend", &["--all"]));
    assert!(output.status.success(), "{output:?}");
    let again = by_table(&reader.read_count(count * 2)[count..]);
    assert!(relay.terminate().await.success());
    // A record is known by its id, whatever that is.
    count_as_published(&database).await;
    let (is_good, report) = verify(&settings, &[]);
    assert!(is_good && report["events"] == count, "{report:#}");
    let polling = settings
        .with("source.postgres.mode", "table")
        .with("source.postgres.slot", format!("{}_polled", database.name()));
    let arguments = ["--url", &database.admin_url(), "--existing", "send"];
    let output = Relay::command(&polling, "init", &arguments);
    assert!(output.status.success(), "{output:?}");
    let _relay = Relay::streaming(&polling).await;
    let polled = by_table(&reader.read_count(count * 3)[count * 2..]);
    for (way, records) in [("resend", again), ("polling", polled)] {
        for (table, record) in &streamed {
            let other = records.get(table).map(content);
            if other.as_ref() != Some(&content(record)) {
                let kind = VALUES[number(table)].0;
                wrong.push(format!("{way}, {table} of {kind}: {other:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn number(table: &str) -> usize {
    table.rsplit('_').next().unwrap().parse().unwrap()
}
