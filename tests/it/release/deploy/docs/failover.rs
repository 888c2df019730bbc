//! Follows the section "PostgreSQL failover" of `docs/high-availability.md` on a primary with an
//! existing standby, and then promotes that standby.
//!
//! The test uses the newest server, and needs nothing but its programs. `POSTGRES_BIN` and
//! `POSTGRES_VERSION` can therefore select any version that has failover slots.

use std::collections::HashSet;
use std::fs;

use tempfile::NamedTempFile;
use tokio::task::block_in_place;

use crate::common::postgres::PASSWORD;
use crate::common::read_repo_file;
use crate::support::markdown::{code_blocks, section};
use crate::support::{
    Database, PrivatePostgres, Relay, Server, Settings, Sql, postgres_client, run_to_end,
    wait_until,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_loses_nothing_after_following_the_failover_guide() {
    let guide = section(&read_repo_file("docs/high-availability.md"), "PostgreSQL failover");
    let [on_every_server, on_primary, on_standby]: [String; 3] =
        code_blocks(&guide, "sql").try_into().unwrap();
    let (mut primary, mut standby) = start_existing_servers().await;

    // The guide says to skip this step from version 19.
    if Server::Newest.major() < 19 {
        for server in [&mut standby, &mut primary] {
            run_in_psql(server, &on_every_server);
            assert!(block_in_place(|| server.stop("fast")).has_stopped);
            server.start_again().await;
        }
    }
    let database = Database::create_on(&primary.cluster(), "guide").await;
    let settings = init_relay(&database, &standby).await;
    let mut first_relay = Relay::streaming(&settings).await;
    let all_settings = "lacks `primary_slot_name`, a `dbname` in `primary_conninfo`, \
                        `hot_standby_feedback`, `sync_replication_slots`";
    wait_for_check(&database, &settings, all_settings).await;

    run_in_psql(&primary, &on_primary);
    run_in_psql(&standby, &on_standby);
    wait_for_check(&database, &settings, "is synchronized to standby").await;
    insert_events(database.sql(), 1, 10).await;
    first_relay.wait_printed(10).await;

    // The backlog reaches the standby, but no relay reads it before the primary fails.
    assert!(first_relay.terminate().await.success());
    insert_events(database.sql(), 11, 200).await;
    let standby_sql = standby.cluster().connect(database.name()).await;
    let has_backlog = "SELECT 1 FROM outbox HAVING count(*) = 200";
    wait_until("the standby to have the backlog", async || standby_sql.value(has_backlog).await)
        .await;
    primary.kill();
    standby.promote().await;
    insert_events(&standby_sql, 201, 210).await;

    let rows = standby_sql.rows("SELECT id FROM outbox ORDER BY (payload ->> 'n')::int").await;
    let committed: Vec<String> = rows.into_iter().flatten().flatten().collect();
    let last_id = committed.last().unwrap();
    let second_relay = Relay::streaming(&settings).await;
    wait_until("the last event", async || {
        printed_ids(&second_relay).contains(last_id).then_some(())
    })
    .await;

    // The copy of the slot can be behind the original, so events may be repeated.
    let mut delivered = [printed_ids(&first_relay), printed_ids(&second_relay)].concat();
    let mut seen = HashSet::new();
    delivered.retain(|id| seen.insert(id.clone()));
    assert_eq!(delivered, committed);
}

/// Starts a primary and its standby, in that order, which meet none of the prerequisites of slot
/// synchronization.
async fn start_existing_servers() -> (PrivatePostgres, PrivatePostgres) {
    // The standby has no slot yet that would keep its WAL through the restarts.
    let settings = [("wal_level", "replica"), ("wal_keep_size", "128MB")];
    let primary = PrivatePostgres::start(Server::Newest, &settings).await;
    let standby = primary.start_standby(&settings).await;

    // Like the value that `pg_basebackup` writes, this has no `dbname`.
    let port = primary.cluster().port();
    let conninfo = format!("host=127.0.0.1 port={port} user=postgres password={PASSWORD}");
    standby.cluster().connect("postgres").await.alter_system("primary_conninfo", &conninfo).await;
    (primary, standby)
}

/// Creates an outbox, and runs `init` for a relay whose URL lists both servers.
async fn init_relay(database: &Database, standby: &PrivatePostgres) -> Settings {
    let name = database.name();
    database.create_outbox().await;
    database.sql().run(&format!("GRANT pg_monitor TO {name}")).await;

    let primary_port = database.cluster().port();
    let standby_port = standby.cluster().port();
    let url =
        format!("postgres://{name}:relay@127.0.0.1:{primary_port},127.0.0.1:{standby_port}/{name}");
    let settings = Settings::stdout(database).with("source.postgres.url", url);
    Relay::init(&settings, &database.admin_url());
    settings
}

/// Runs a code block of the guide on `server`, as if it were pasted into `psql`.
fn run_in_psql(server: &PrivatePostgres, block: &str) {
    let script = NamedTempFile::new().unwrap();
    fs::write(script.path(), block).unwrap();
    let mut psql = postgres_client("psql");
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-f"]).arg(script.path());
    psql.arg(server.cluster().url("postgres"));
    block_in_place(|| run_to_end(&mut psql));
}

/// Repeats `check` until it prints `text`. Each attempt also writes WAL that lets the slot advance,
/// because PostgreSQL keeps a new copy temporary until then.
async fn wait_for_check(database: &Database, settings: &Settings, text: &str) {
    wait_until(&format!("`check` to print \"{text}\""), async || {
        database.sql().run("SELECT pg_current_xact_id(), pg_log_standby_snapshot()").await;
        let output = block_in_place(|| Relay::command(settings, "check", &["--json"]));
        String::from_utf8_lossy(&output.stdout).contains(text).then_some(())
    })
    .await;
}

/// Commits the events with the numbers from `first` to `last`, which all have the same key.
async fn insert_events(sql: &Sql, first: u32, last: u32) {
    let insert = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         SELECT 'order', 'a', 'happened', jsonb_build_object('n', n)
         FROM generate_series({first}, {last}) AS n"
    );
    sql.run(&insert).await;
}

fn printed_ids(relay: &Relay) -> Vec<String> {
    relay.printed().iter().map(|event| event["id"].as_str().unwrap().to_owned()).collect()
}
