//! What a relay costs the server while 1,000 tenant tables are idle.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;
use tokio::time::sleep;

use crate::load::{Bench, SNAPSHOTS, create_table_with, variable};
use crate::report::Report;
use crate::run::{Runs, new_slot};
use crate::support::{Database, PrivatePostgres, Relay, Server, Settings};
use crate::usage::Meter;

const TENANTS: u32 = 1000;
const WARM_UP: Duration = Duration::from_secs(20);
/// A shorter run would miss the audit, or give it too much weight.
const AUDIT_PERIOD_SECONDS: u64 = 300;
const TICK: Duration = Duration::from_millis(100);

struct Run {
    /// Percent of a core, for all of the relay's connections.
    server: f64,
    /// The relay's write transactions.
    writes: f64,
}

/// The cases run concurrently, each on its own server. A busy server commits to an unrelated table ten times per second.
pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if !report.wants_some("tenants/") {
        return;
    }
    let cases = [("wal", "quiet"), ("wal", "busy"), ("table", "quiet"), ("table", "busy")];
    let results = join_all(cases.map(|(mode, load)| {
        let count = bench.runs;
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || runtime.block_on(measure(mode, load == "busy", count)))
    }));
    for ((mode, load), runs) in cases.into_iter().zip(results.await) {
        let name = format!("tenants/{mode}/{load}");
        let runs = runs.unwrap();
        report.runs(&format!("{name}/server"), "% of a core", None, &runs, |run| run.server);
        report.runs(&format!("{name}/writes"), "commits", None, &runs, |run| run.writes);
    }
}

async fn measure(mode: &str, is_busy: bool, count: usize) -> Runs<Run> {
    let postgres = PrivatePostgres::start(Server::Newest, &[("autovacuum", "off")]).await;
    let database = Database::create_on(&postgres.cluster(), "tenants").await;
    for n in 0..TENANTS {
        let table = create_table_with(&format!("tenant_{n}.outbox"), SNAPSHOTS);
        let index = format!("CREATE INDEX ON tenant_{n}.outbox (xid, seq)");
        database.sql().run(&format!("CREATE SCHEMA tenant_{n}; {table}; {index}")).await;
    }
    database.sql().run("CREATE TABLE unrelated ()").await;
    database.sql().run("ANALYZE").await;
    let settings = Settings::stdout(&database)
        .with("source.postgres.mode", mode)
        .with("source.postgres.tables", json!(["tenant_*.outbox"]));
    let mut runs = Runs::none();
    for _ in 0..count {
        runs.measure(&settings, async |settings| run(&database, settings, is_busy).await).await;
    }
    runs
}

async fn run(database: &Database, settings: &Settings, is_busy: bool) -> Run {
    let settings = settings.clone().with("source.postgres.slot", new_slot());
    let sql = database.sql();
    let role = database.name();
    Relay::init(&settings, &database.admin_url());
    sql.run("ANALYZE").await;
    let mut relay = Relay::streaming(&settings).await;
    sleep(WARM_UP).await;
    let xid = async || -> f64 {
        sql.value("SELECT pg_snapshot_xmax(pg_current_snapshot())").await.unwrap().parse().unwrap()
    };
    let meters = [role, "walsender"].map(|word| Meter::start(format!("postgres: {word} {role}")));
    let mut expected_xid = xid().await;
    let began = Instant::now();
    while began.elapsed().as_secs() < variable("BENCH_SECONDS", AUDIT_PERIOD_SECONDS) {
        if is_busy {
            sql.run("INSERT INTO unrelated DEFAULT VALUES").await;
            expected_xid += 1.0;
        }
        sleep(TICK).await;
    }
    let server =
        meters.map(Meter::finish).iter().sum::<f64>() * 100.0 / began.elapsed().as_secs_f64();
    let writes = xid().await - expected_xid;
    relay.terminate().await;
    database.drop_slots().await;
    sql.run("DROP SCHEMA pgoutbox CASCADE").await;
    Run { server, writes }
}
