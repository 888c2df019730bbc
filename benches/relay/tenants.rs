//! Measures what a relay costs PostgreSQL while the outbox tables of 1,000 tenants are idle, both
//! when it reads the WAL and when it polls the tables. These are the benchmarks `tenants/…`.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;
use tokio::time::sleep;

use crate::load::{Bench, SEQ_AND_XID_COLUMNS, create_table_sql_with, env_number};
use crate::report::Report;
use crate::run::{Runs, unique_name};
use crate::support::{Database, PrivatePostgres, Relay, Server, Settings};
use crate::usage::CpuMeter;

const TENANTS: u32 = 1000;
const WARM_UP: Duration = Duration::from_secs(20);
/// The default length of a run, which is the interval between two rounds of the relay's background
/// audit. A shorter run would either miss the audit, or overstate its share of the CPU time.
const AUDIT_PERIOD_SECONDS: u64 = 300;
/// How often a *busy* server commits to an unrelated table. A *quiet* one has no writes but the
/// relay's.
const UNRELATED_COMMIT_INTERVAL: Duration = Duration::from_millis(100);

struct Run {
    /// The CPU usage of all the relay's backends, in percent of a core.
    server_cpu_percent: f64,
    /// The number of the relay's write transactions.
    writes: f64,
}

/// Runs all cases concurrently, each on its own server.
pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects_any_in("tenants/") {
        return;
    }
    // Each case is a source mode, where `table` means polling, and the load on the server.
    let cases = [("wal", "quiet"), ("wal", "busy"), ("table", "quiet"), ("table", "busy")];
    let results = join_all(cases.map(|(mode, load)| {
        let run_count = bench.runs;
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || {
            runtime.block_on(measure(mode, load == "busy", run_count))
        })
    }));
    for ((mode, load), runs) in cases.into_iter().zip(results.await) {
        let name = format!("tenants/{mode}/{load}");
        let runs = runs.unwrap();
        report.record_absolute_median(&format!("{name}/server"), "% of a core", &runs, |run| {
            run.server_cpu_percent
        });
        report
            .record_absolute_median(&format!("{name}/writes"), "commits", &runs, |run| run.writes);
    }
}

/// Starts a server with the tenants' tables, and measures a relay whose `source.postgres.mode` is
/// `mode`.
async fn measure(mode: &str, is_busy: bool, run_count: usize) -> Runs<Run> {
    let postgres = PrivatePostgres::start(Server::Newest, &[("autovacuum", "off")]).await;
    let database = Database::create_on(&postgres.cluster(), "tenants").await;
    for n in 0..TENANTS {
        let table = create_table_sql_with(&format!("tenant_{n}.outbox"), SEQ_AND_XID_COLUMNS);
        // A polling relay finds new rows by their transaction ID `xid` and their sequence number
        // `seq`.
        let index = format!("CREATE INDEX ON tenant_{n}.outbox (xid, seq)");
        database.sql().run(&format!("CREATE SCHEMA tenant_{n}; {table}; {index}")).await;
    }
    database.sql().run("CREATE TABLE unrelated ()").await;
    database.sql().run("ANALYZE").await;

    let settings = Settings::stdout(&database)
        .with("source.postgres.mode", mode)
        .with("source.postgres.tables", json!(["tenant_*.outbox"]));
    let mut runs = Runs::empty();
    for _ in 0..run_count {
        runs.measure_each_build(&settings, async |settings| {
            run(&database, settings, is_busy).await
        })
        .await;
    }
    runs
}

/// Measures one new relay, and then removes its slot and its stored state.
async fn run(database: &Database, settings: &Settings, is_busy: bool) -> Run {
    let settings = settings.clone().with("source.postgres.slot", unique_name());
    let sql = database.sql();
    // The relay's role is named after the database.
    let role = database.name();
    Relay::init_skipping_rows(&settings, &database.admin_url());
    // Give the planner statistics for the tables that `init` has just created.
    sql.run("ANALYZE").await;
    let mut relay = Relay::streaming(&settings).await;
    sleep(WARM_UP).await;

    let next_xid = async || -> f64 {
        sql.value("SELECT pg_snapshot_xmax(pg_current_snapshot())").await.unwrap().parse().unwrap()
    };
    // An ordinary backend's process title is `postgres: ROLE DATABASE`, and both have the same name
    // here. A walsender's is `postgres: walsender ROLE`.
    let meters = [role, "walsender"]
        .map(|prefix| CpuMeter::for_processes_matching(format!("postgres: {prefix} {role}")));
    let mut next_xid_without_relay = next_xid().await;
    let began = Instant::now();
    while began.elapsed().as_secs() < env_number("BENCH_SECONDS", AUDIT_PERIOD_SECONDS) {
        if is_busy {
            sql.run("INSERT INTO unrelated DEFAULT VALUES").await;
            next_xid_without_relay += 1.0;
        }
        sleep(UNRELATED_COMMIT_INTERVAL).await;
    }

    let cpu_seconds: f64 = meters.map(CpuMeter::finish).iter().sum();
    let server_cpu_percent = cpu_seconds * 100.0 / began.elapsed().as_secs_f64();
    // Each write transaction uses one transaction ID. Any IDs beyond those of the inserts above
    // were used by the relay.
    let writes = next_xid().await - next_xid_without_relay;

    relay.terminate().await;
    database.drop_slots().await;
    sql.run("DROP SCHEMA pgoutbox CASCADE").await;
    Run { server_cpu_percent, writes }
}
