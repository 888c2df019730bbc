//! Saves the schema and state of a stopped release as SQL, and loads them into another server.
//!
//! Server-specific values are stored as placeholders:
//!
//! - `${lsn:N}` is N bytes from the slot's position, or from the end of the WAL if the relay polls.
//! - `${before_seed}` and `${after_seed}` are snapshots that see none or all of the seeded events.
//! - `${before_seed_xid}` and `${after_seed_xid}` are the same as transaction IDs.
//! - `${writer}` is the transaction that loads the state. Format 2 stores it to detect a restore.
//! - `${yesterday}` replaces every date, except the creation time of the seeded events if receipts contain its digest.
//! - The others are names, OIDs and transaction IDs: see [`identifiers`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use pgoutbox::lsn::Lsn;
use regex::{Captures, NoExpand, Regex};
use uuid::Uuid;

use super::deployment::Deployment;
use super::release::Mode;
use crate::support::{Database, Server, run_to_end};

const HEADER: &str = "-- Recorded by `dev/test-upgrade record`; do not edit. tests/it/release/upgrade/fixture.rs explains the placeholders.\n";
const STATE: &str = "\n-- State\n";
const RESENT: &str = "\n-- Already resent: ";

/// The creation time in [`Deployment::seed`].
const SEEDED_AT: &str = "now() - interval '2 days'";

/// The WAL starts above this. Smaller values are a polling relay's counters, which no server determines.
const FIRST_LSN: u64 = 1 << 24;

pub(super) async fn save(deployment: &Deployment, server: Server) {
    let database = &deployment.database;
    let schema = dump_schema(database, server).replace(database.name(), "${name}");
    let state = with_placeholders(deployment, dump_state(database).await).await;
    let resent = serde_json::to_string(&deployment.resent().await).unwrap();
    fs::write(path(deployment), format!("{HEADER}{schema}{STATE}{state}{RESENT}{resent}\n"))
        .unwrap();
}

/// Returns the numbers of the shipments that the release had already resent.
pub(super) async fn load(deployment: &Deployment) -> BTreeSet<u64> {
    let text = fs::read_to_string(path(deployment)).expect("run `dev/test-upgrade record`");
    let (schema, rest) = text.split_once(STATE).unwrap();
    let (state, resent) = rest.split_once(RESENT).unwrap();
    let sql = deployment.database.sql();
    let name = deployment.database.name();
    sql.run(&schema.replace("${name}", name)).await;
    let before = sql.value("SELECT pg_current_snapshot()").await.unwrap();
    let seeded_at = regex(r#""oldest_created": "(.+?)""#).captures(state);
    let seeded_at = seeded_at.map_or(SEEDED_AT.to_owned(), |found| format!("'{}'", &found[1]));
    sql.run(&deployment.seed().replace(SEEDED_AT, &seeded_at)).await;
    let after = sql.value("SELECT pg_current_snapshot()").await.unwrap();
    if deployment.mode == Mode::Wal {
        sql.run(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")).await;
    }
    let yesterday = sql.value("SELECT current_date - 1").await.unwrap();
    let mut values = identifiers(deployment).await;
    let xmax = |snapshot: &str| snapshot.split(':').nth(1).unwrap().to_owned();
    values.extend([("before_seed_xid", xmax(&before)), ("after_seed_xid", xmax(&after))]);
    values.extend([("before_seed", before), ("after_seed", after), ("yesterday", yesterday)]);
    let base = base_lsn(&deployment.database).await;
    sql.run("BEGIN").await;
    values.insert("writer", sql.value("SELECT pg_current_xact_id()").await.unwrap());
    let state = regex(r"\$\{(.+?)\}").replace_all(state, |found: &Captures<'_>| {
        match found[1].strip_prefix("lsn:") {
            Some(offset) => {
                Lsn::new(base.saturating_add_signed(offset.parse().unwrap())).to_string()
            }
            None => values[&found[1]].clone(),
        }
    });
    sql.run(&format!("{state} COMMIT")).await;
    serde_json::from_str(resent).unwrap()
}

fn dump_schema(database: &Database, server: Server) -> String {
    let mut pg_dump = Command::new(server.programs().join("pg_dump"));
    let dump = run_to_end(pg_dump.args(["--schema-only", "--no-owner", &database.admin_url()]));
    let noise = regex(r"(?m)^((--|\\|SET |SELECT pg_catalog\.set_config).*)?\n");
    noise.replace_all(&dump, "").into_owned()
}

async fn dump_state(database: &Database) -> String {
    let tables =
        "SELECT 'pgoutbox.' || tablename FROM pg_tables WHERE schemaname = 'pgoutbox' ORDER BY 1";
    let mut state = String::new();
    for table in database.sql().rows(tables).await.into_iter().flatten().flatten() {
        let query = format!("SELECT coalesce(jsonb_pretty(jsonb_agg(t)), '[]') FROM {table} t");
        let rows = database.sql().value(&query).await.unwrap();
        state += &format!(
            "INSERT INTO {table} OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::{table}, $rows${rows}$rows$);\n"
        );
    }
    state
}

async fn with_placeholders(deployment: &Deployment, mut state: String) -> String {
    let database = &deployment.database;
    let snapshot = regex(r#""(\d+:\d+:[\d,]*)\\?""#);
    while let Some(range) = snapshot.captures(&state).map(|found| found.get(1).unwrap().range()) {
        let text = &state[range.clone()];
        let query = format!("SELECT bool_and(pg_visible_in_snapshot(xid, '{text}')) FROM outbox");
        let sees_seed = database.sql().value(&query).await.unwrap() == "t";
        state.replace_range(range, if sees_seed { "${after_seed}" } else { "${before_seed}" });
    }
    let seed = database.sql().value("SELECT xid FROM outbox LIMIT 1").await.unwrap();
    let horizon = |found: &Captures<'_>| {
        let is_after = found[2].parse::<u64>().unwrap() > seed.parse().unwrap();
        format!("{}${{{}_seed_xid}}", &found[1], if is_after { "after" } else { "before" })
    };
    state = regex(r#"("horizon\\?": ?(?:\{\s*"xid": )?)(\d+)"#)
        .replace_all(&state, horizon)
        .into_owned();
    state =
        regex(r#"(/state",\s+"epoch": )\d+"#).replace_all(&state, "${1}$${writer}").into_owned();
    let seeded_on = database
        .sql()
        .value("SELECT (created_at AT TIME ZONE 'UTC')::date FROM outbox LIMIT 1")
        .await;
    let kept = seeded_on.filter(|_| deployment.release.has_receipts());
    let date = |found: &Captures<'_>| match kept.as_deref() == Some(&found[1]) {
        true => found[0].to_owned(),
        false => format!("${{yesterday}}{}", &found[2]),
    };
    state = regex(r"\b(\d{4}-\d\d-\d\d)([T ])").replace_all(&state, date).into_owned();
    // The polling lease names the recording machine and its boot ID.
    let other_machine = format!(" on example, process {}", Uuid::nil());
    state = regex(r" on \S+, process [0-9a-f-]+").replace_all(&state, other_machine).into_owned();
    // A resend's hashes of the routes cover this run's addresses. Without them, it takes the routes as unchanged.
    state = regex(r#""routes": \[[\d,\s]+\]"#).replace_all(&state, r#""routes": []"#).into_owned();
    for (name, value) in identifiers(deployment).await {
        let value = regex(&format!(r"\b{}\b", regex::escape(&value)));
        state = value.replace_all(&state, NoExpand(&format!("${{{name}}}"))).into_owned();
    }
    let base = base_lsn(database).await;
    let relative = |found: &Captures<'_>| match found[1].parse::<Lsn>().unwrap() {
        lsn if !(FIRST_LSN..u64::MAX).contains(&lsn.as_u64()) => found[0].to_owned(),
        lsn => format!("\"${{lsn:{}}}", i128::from(lsn.as_u64()) - i128::from(base)),
    };
    regex(r#""([0-9A-F]+/[0-9A-F]+)\b"#).replace_all(&state, relative).into_owned()
}

/// The values of this server and database, by placeholder name.
async fn identifiers(deployment: &Deployment) -> BTreeMap<&'static str, String> {
    let mut values = BTreeMap::from([
        ("topics", deployment.topics.prefix().to_owned()),
        ("brokers", deployment.topics.brokers().to_owned()),
    ]);
    for (name, query) in [
        ("name", "SELECT current_database()"),
        ("system_identifier", "SELECT system_identifier FROM pg_control_system()"),
        ("seed_xid", "SELECT xid FROM outbox LIMIT 1"),
        ("outbox_oid", "SELECT 'outbox'::regclass::oid"),
        ("relay_oid", "SELECT 'pgoutbox.relay'::regclass::oid"),
        ("publication_oid", "SELECT oid FROM pg_publication"),
        ("publication_xmin", "SELECT xmin FROM pg_publication"),
        ("publication_rel_oid", "SELECT oid FROM pg_publication_rel"),
    ] {
        values.extend(deployment.database.sql().value(query).await.map(|value| (name, value)));
    }
    values
}

async fn base_lsn(database: &Database) -> u64 {
    database.confirmed().await.unwrap_or(database.wal_end().await).as_u64()
}

fn path(deployment: &Deployment) -> String {
    let commit = deployment.release.0;
    let mode = deployment.mode.name();
    format!("{}/tests/upgrade/{commit}-{mode}.sql", env!("CARGO_MANIFEST_DIR"))
}

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).unwrap()
}
