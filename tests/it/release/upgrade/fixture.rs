//! Saves the schema and state of a stopped release as SQL, and loads them into another server.
//!
//! The relay's state contains PostgreSQL snapshots. One transaction inserts the whole seed, so each
//! snapshot sees either all seeded events or none.
//!
//! Server-specific values are stored as placeholders:
//!
//! - `${lsn:N}` is N bytes from the slot's position, or from the end of the WAL if the relay polls.
//!   With shards, it refers to the furthest slot, and all slots are loaded at the same position.
//! - `${before_seed}` and `${after_seed}` are snapshots that see none or all of the seeded events.
//! - `${before_seed_xid}` and `${after_seed_xid}` are the `xmax` of those two snapshots.
//! - `${writer}` is the ID of the transaction that loads the state. Version 2 of the state format
//!   stores its writer's transaction ID to detect a restore.
//! - `${yesterday}` replaces every date. If the release writes receipts, the seed's creation date
//!   is kept, because the receipts contain a digest of the creation time.
//! - `${tomorrow}` is the date until which a table waits for its grant, so that it still waits.
//! - `${statistics_period}` identifies the server's counts of deleted rows since their last reset.
//! - The others are names, OIDs and transaction IDs: see [`server_identifiers`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use regex::{Captures, NoExpand, Regex};
use uuid::Uuid;

use super::deployment::Deployment;
use super::release::Mode;
use super::{member, stored_schedule};
use crate::support::{Database, Lsn, Server, run_to_end};

/// The number of shards in the fixtures that have several.
pub(super) const SHARDS: u16 = 2;

const HEADER: &str = "-- Recorded by `dev/test-upgrade record`; do not edit. tests/it/release/upgrade/fixture.rs explains the placeholders.\n";
/// Separates the schema from the relay's state in a fixture file.
const STATE_SEPARATOR: &str = "\n-- State\n";
/// Precedes the last part of a fixture file, a JSON array of the numbers of the seeded shipments
/// that were resent.
const RESENT_SEPARATOR: &str = "\n-- Already resent: ";

/// The SQL expression that [`Deployment::seed_sql`] uses for `created_at`.
const SEEDED_AT: &str = "now() - interval '2 days'";

/// Selects the value of `${statistics_period}`, as a release computes it.
const STATISTICS_PERIOD_QUERY: &str = "\
SELECT hashtext(concat(extract(epoch FROM pg_stat_get_db_stat_reset_time(oid)), '/',
                       extract(epoch FROM (pg_stat_get_archiver()).stats_reset)))
FROM pg_database WHERE datname = current_database()";

/// PostgreSQL's WAL starts after the first 16 MiB, so no real LSN is smaller. A smaller position is
/// the counter that a polling relay uses in place of an LSN, which is the same on every server.
const FIRST_LSN: u64 = 1 << 24;

/// Writes the fixture file for the deployment's release, mode and number of shards.
pub(super) async fn save(deployment: &Deployment, server: Server) {
    let database = &deployment.database;
    let mut schema = dump_schema(database, server).replace(database.name(), "${name}");
    if deployment.has_schedule {
        schema = with_dropped_schedule_columns(database, &schema).await;
    }
    let state = with_placeholders(deployment, dump_state(database).await).await;
    let resent = serde_json::to_string(&deployment.resent_shipments().await).unwrap();
    fs::write(
        fixture_path(deployment),
        format!("{HEADER}{schema}{STATE_SEPARATOR}{state}{RESENT_SEPARATOR}{resent}\n"),
    )
    .unwrap();
}

/// Loads the recorded schema, the seed and the recorded state into the deployment's empty database.
/// Returns the numbers of the seeded shipments that the release had already resent.
pub(super) async fn load(deployment: &Deployment) -> BTreeSet<u64> {
    let text = fs::read_to_string(fixture_path(deployment)).expect("run `dev/test-upgrade record`");
    let (schema, rest) = text.split_once(STATE_SEPARATOR).unwrap();
    let (state, resent) = rest.split_once(RESENT_SEPARATOR).unwrap();
    let sql = deployment.database.sql();
    let name = deployment.database.name();
    sql.run(&schema.replace("${name}", name)).await;

    // Insert the seed between two snapshots. If the state has receipts, use the creation time that
    // they recorded.
    let before = sql.value("SELECT pg_current_snapshot()").await.unwrap();
    let seeded_at = regex(r#""oldest_created": "(.+?)""#).captures(state);
    let seeded_at = seeded_at.map_or(SEEDED_AT.to_owned(), |found| format!("'{}'", &found[1]));
    sql.run(&deployment.seed_sql().replace(SEEDED_AT, &seeded_at)).await;
    let after = sql.value("SELECT pg_current_snapshot()").await.unwrap();
    if deployment.mode == Mode::Wal {
        create_slots(deployment).await;
    }

    // Determine this server's value for each placeholder.
    let mut values = server_identifiers(deployment).await;
    let xmax = |snapshot: &str| snapshot.split(':').nth(1).unwrap().to_owned();
    for (name, value) in [
        ("before_seed_xid", xmax(&before)),
        ("after_seed_xid", xmax(&after)),
        ("before_seed", before),
        ("after_seed", after),
        ("yesterday", sql.value("SELECT current_date - 1").await.unwrap()),
        ("tomorrow", sql.value("SELECT current_date + 1").await.unwrap()),
        ("statistics_period", sql.value(STATISTICS_PERIOD_QUERY).await.unwrap()),
    ] {
        values.insert(name.to_owned(), value);
    }
    let base = base_lsn(&deployment.database).await;

    // Insert the state in the transaction that it names as its writer.
    sql.run("BEGIN").await;
    values.insert("writer".to_owned(), sql.value("SELECT pg_current_xact_id()").await.unwrap());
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

/// Creates the slot of each shard. All of them get the same tagged position, as a relay leaves it.
/// At any other position past the stored one, the slot would count as moved by another client.
async fn create_slots(deployment: &Deployment) {
    let sql = deployment.database.sql();
    let names = deployment.slot_names();
    let (first, others) = names.split_first().unwrap();
    sql.run(&format!("SELECT pg_create_logical_replication_slot('{first}', 'pgoutput')")).await;
    // A slot can only advance, so write some WAL first.
    sql.run(
        "SET LOCAL synchronous_commit = local; SELECT pg_logical_emit_message(true, 'fixture', '')",
    )
    .await;
    let tagged = "pg_current_wal_flush_lsn() - 1";
    sql.run(&format!("SELECT pg_replication_slot_advance('{first}', {tagged})")).await;
    for other in others {
        sql.run(&format!("SELECT pg_copy_logical_replication_slot('{first}', '{other}')")).await;
    }
}

fn dump_schema(database: &Database, server: Server) -> String {
    let mut pg_dump = Command::new(server.programs().join("pg_dump"));
    let dump = run_to_end(pg_dump.args(["--schema-only", "--no-owner", &database.admin_url()]));
    // Remove empty lines, comments, psql meta-commands and session settings.
    let noise = regex(r"(?m)^((--|\\|SET |SELECT pg_catalog\.set_config).*)?\n");
    noise.replace_all(&dump, "").into_owned()
}

/// Adds the schedule table's dropped columns to the dumped `schema`, and drops them again at its
/// end. A dump omits them, which would change the column numbers that the state refers to.
async fn with_dropped_schedule_columns(database: &Database, schema: &str) -> String {
    let table = stored_schedule::TABLE;
    let mut lines: Vec<_> = schema.lines().map(str::to_owned).collect();
    // Each column has one line after this one.
    let heading = format!("CREATE TABLE {table} (");
    let heading_index = lines.iter().position(|line| *line == heading).unwrap();

    let query = format!(
        "SELECT attnum FROM pg_attribute WHERE attrelid = '{table}'::regclass AND attisdropped ORDER BY 1"
    );
    for row in database.sql().rows(&query).await {
        let number: usize = row[0].as_ref().unwrap().parse().unwrap();
        lines.insert(heading_index + number, format!("    dropped_{number} integer,"));
        lines.push(format!("ALTER TABLE {table} DROP dropped_{number};"));
    }
    lines.join("\n") + "\n"
}

/// Returns an `INSERT` statement for each table in the schema `pgoutbox`, which restores its
/// current rows.
async fn dump_state(database: &Database) -> String {
    let tables =
        "SELECT 'pgoutbox.' || tablename FROM pg_tables WHERE schemaname = 'pgoutbox' ORDER BY 1";
    let mut state = String::new();
    let table_rows = database.sql().rows(tables).await;
    for table_row in table_rows {
        let table = table_row[0].as_deref().unwrap();
        let query = format!("SELECT coalesce(jsonb_pretty(jsonb_agg(t)), '[]') FROM {table} t");
        let rows = database.sql().value(&query).await.unwrap();
        state += &format!(
            "INSERT INTO {table} OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::{table}, $rows${rows}$rows$);\n"
        );
    }
    state
}

/// Replaces the server-specific values in the dumped `state` with the placeholders that the module
/// comment lists.
async fn with_placeholders(deployment: &Deployment, mut state: String) -> String {
    let database = &deployment.database;
    // Replace each snapshot, which has the form `xmin:xmax:xip_list`.
    let snapshot = regex(r#""(\d+:\d+:[\d,]*)\\?""#);
    while let Some(range) = snapshot.captures(&state).map(|found| found.get(1).unwrap().range()) {
        let text = &state[range.clone()];
        let query = format!("SELECT bool_and(pg_visible_in_snapshot(xid, '{text}')) FROM outbox");
        let sees_seed = database.sql().value(&query).await.unwrap() == "t";
        state.replace_range(range, if sees_seed { "${after_seed}" } else { "${before_seed}" });
    }

    // The state's `horizon` fields hold transaction IDs that act as cutoffs, such as the one from
    // which rows must have receipts. It only matters whether the seed is before or after such a
    // cutoff, so each becomes `${before_seed_xid}` or `${after_seed_xid}`.
    let seed_xid = database.sql().value("SELECT xid FROM outbox LIMIT 1").await.unwrap();
    let horizon_placeholder = |found: &Captures<'_>| {
        let is_after = found[2].parse::<u64>().unwrap() > seed_xid.parse().unwrap();
        format!("{}${{{}_seed_xid}}", &found[1], if is_after { "after" } else { "before" })
    };
    // Group 1 is `"horizon": ` or `"horizon": {"xid": `, and group 2 is the ID. JSON from a text
    // column has escaped quotes.
    state = regex(r#"("horizon\\?": ?(?:\{\s*"xid": )?)(\d+)"#)
        .replace_all(&state, horizon_placeholder)
        .into_owned();

    // In the row whose slot name ends with `/state`, `epoch` holds the writer's transaction ID. The
    // replacement keeps group 1, and appends the literal text `${writer}`, because `$$` is an
    // escaped dollar sign.
    state =
        regex(r#"(/state",\s+"epoch": )\d+"#).replace_all(&state, "${1}$${writer}").into_owned();

    // Replace the dates, except for the one that receipts depend on.
    let seeded_on = database
        .sql()
        .value("SELECT (created_at AT TIME ZONE 'UTC')::date FROM outbox LIMIT 1")
        .await;
    let kept_date = if deployment.release.has_receipts() { seeded_on } else { None };
    let date_placeholder = |found: &Captures<'_>| {
        if kept_date.as_deref() == Some(&found[1]) {
            found[0].to_owned()
        } else {
            format!("${{yesterday}}{}", &found[2])
        }
    };
    state = regex(r"\b(\d{4}-\d\d-\d\d)([T ])").replace_all(&state, date_placeholder).into_owned();
    state = regex(r#"("grant_wait": \{\s*"until": ")\$\{yesterday\}[^"]+"#)
        .replace_all(&state, "${1}$${tomorrow}T12:00:00Z")
        .into_owned();
    state = regex(r#""period": -?\d+"#)
        .replace_all(&state, NoExpand(r#""period": ${statistics_period}"#))
        .into_owned();

    // A polling relay stores which process owns the outbox, with its host name and boot ID. Replace
    // those with fixed values.
    let other_machine = format!(" on example, process {}", Uuid::nil());
    state = regex(r" on \S+, process [0-9a-f-]+").replace_all(&state, other_machine).into_owned();
    // The fix of a parked event can name the configuration, which is in a temporary directory.
    state = regex(r" -c /[^ `]+").replace_all(&state, " -c relays").into_owned();
    // A resend stores hashes of the routes, which depend on this run's addresses. Remove them, so
    // that the resumed resend treats the routes as unchanged.
    state = regex(r#""routes": \[[\d,\s]+\]"#).replace_all(&state, r#""routes": []"#).into_owned();

    for (name, value) in server_identifiers(deployment).await {
        let value = regex(&format!(r"\b{}\b", regex::escape(&value)));
        state = value.replace_all(&state, NoExpand(&format!("${{{name}}}"))).into_owned();
    }

    // Replace each LSN with its offset from the base. Polling counters and the maximum LSN depend
    // on no server, and stay.
    let base = base_lsn(database).await;
    let lsn_placeholder = |found: &Captures<'_>| match found[1].parse::<Lsn>().unwrap() {
        lsn if !(FIRST_LSN..u64::MAX).contains(&lsn.as_u64()) => found[0].to_owned(),
        lsn => format!("\"${{lsn:{}}}", i128::from(lsn.as_u64()) - i128::from(base)),
    };
    regex(r#""([0-9A-F]+/[0-9A-F]+)\b"#).replace_all(&state, lsn_placeholder).into_owned()
}

/// Returns the names, OIDs and transaction IDs of this deployment, by placeholder name.
async fn server_identifiers(deployment: &Deployment) -> BTreeMap<String, String> {
    let sql = deployment.database.sql();
    let schedule = format!("to_regclass('{}')", stored_schedule::TABLE);
    let mut values = BTreeMap::from([
        ("topics".to_owned(), deployment.topics.prefix().to_owned()),
        ("brokers".to_owned(), deployment.topics.brokers().to_owned()),
    ]);
    for (name, query) in [
        ("name", "SELECT current_database()"),
        ("system_identifier", "SELECT system_identifier FROM pg_control_system()"),
        ("seed_xid", "SELECT xid FROM outbox LIMIT 1"),
        ("outbox_oid", "SELECT 'outbox'::regclass::oid"),
        ("relay_oid", "SELECT 'pgoutbox.relay'::regclass::oid"),
        ("schedule_oid", &format!("SELECT {schedule}::oid")),
        ("schedule_file", &format!("SELECT pg_relation_filenode({schedule})")),
    ] {
        // Not every deployment has a schedule table.
        if let Some(value) = sql.value(query).await {
            values.insert(name.to_owned(), value);
        }
    }

    for table in member::OTHER_TABLES {
        let query = format!(
            "SELECT prrelid, oid FROM pg_publication_rel WHERE prrelid = to_regclass('{table}')"
        );
        // Only a member has these tables.
        let Some(row) = sql.rows(&query).await.pop() else { continue };
        for (name, value) in ["oid", "publication_rel_oid"].into_iter().zip(row) {
            values.insert(format!("{table}_{name}"), value.unwrap());
        }
    }

    for (index, slot) in deployment.slot_names().into_iter().enumerate() {
        let query = format!(
            "SELECT publication.oid, publication.xmin, member.oid FROM pg_publication AS publication
             JOIN pg_publication_rel AS member ON prpubid = publication.oid
             WHERE pubname = '{slot}' AND prrelid = 'outbox'::regclass"
        );
        // The names of a shard's placeholders end with its index.
        let mut suffix = String::new();
        if deployment.shards > 1 {
            suffix = format!("_{index}");
            values.insert(format!("slot{suffix}"), slot);
        }
        // A polling relay has no publication.
        let Some(row) = sql.rows(&query).await.pop() else { continue };
        let names = ["publication_oid", "publication_xmin", "publication_rel_oid"];
        for (name, value) in names.into_iter().zip(row) {
            values.insert(format!("{name}{suffix}"), value.unwrap());
        }
    }
    values
}

/// Returns the LSN that `${lsn:N}` is relative to: the furthest confirmed position of a slot, or
/// without a slot the end of the WAL.
async fn base_lsn(database: &Database) -> u64 {
    // A tagged position is one byte short of a multiple of 8, and that byte is added back.
    let query =
        "SELECT coalesce(max(confirmed_flush_lsn + ((confirmed_flush_lsn - '0/0') % 8 = 7)::int),
                                 pg_current_wal_lsn())
                 FROM pg_replication_slots WHERE database = current_database()";
    database.sql().lsn(query).await.as_u64()
}

fn fixture_path(deployment: &Deployment) -> String {
    let mode = deployment.mode.name();
    let variant = match deployment {
        Deployment { is_member: true, .. } => "-member",
        Deployment { shards: 2.., .. } => "-shards",
        _ => "",
    };
    deployment.release.fixture_path(&format!("{mode}{variant}.sql"))
}

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).unwrap()
}
