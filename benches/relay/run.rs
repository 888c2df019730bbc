//! Provides what most benchmarks need to run a relay: a slot for each run, a wait for a metric, and
//! [`Runs`], which measures the current build alternately with an older one.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::load::Bench;
use crate::support::{Relay, Settings, wait_until};

/// How long to wait for a metric. No healthy run takes this long.
const METRIC_TIMEOUT: Duration = Duration::from_secs(300);

/// The results of one repeated measurement, for each build of the relay.
pub(crate) struct Runs<T> {
    pub(crate) current_build: Vec<T>,
    /// This is empty unless `BENCH_OLD` names an older build.
    pub(crate) old_build: Vec<T>,
}

impl<T> Runs<T> {
    pub(crate) fn empty() -> Self {
        Self { current_build: Vec::new(), old_build: Vec::new() }
    }

    /// Calls `run` once for each build, with `settings` that name its executable, and stores the
    /// results. The builds alternate because a shared machine's speed drifts.
    pub(crate) async fn measure_each_build(
        &mut self,
        settings: &Settings,
        mut run: impl AsyncFnMut(&Settings) -> T,
    ) {
        self.current_build.push(run(settings).await);
        if let Some(program) = old_build() {
            let mut settings = settings.clone();
            settings.program = program;
            self.old_build.push(run(&settings).await);
        }
    }
}

/// Returns the executable of the older build to compare with, if there is one.
pub(crate) fn old_build() -> Option<PathBuf> {
    std::env::var_os("BENCH_OLD").map(PathBuf::from)
}

/// Creates a slot at the same position as `slot`, and returns its name.
pub(crate) async fn copy_slot(bench: &Bench, slot: &str) -> String {
    let name = unique_name();
    let copy = format!("SELECT pg_copy_logical_replication_slot('{slot}', '{name}')");
    bench.database.sql().run(&copy).await;
    name
}

/// Returns a random name for a slot or table.
pub(crate) fn unique_name() -> String {
    format!("run_{}", &Uuid::new_v4().simple().to_string()[..8])
}

/// Waits until `slot` is inactive, and drops it if it exists.
pub(crate) async fn drop_slot(bench: &Bench, slot: &str) {
    let sql = bench.database.sql();
    let from_clause = format!("FROM pg_replication_slots WHERE slot_name = '{slot}'");
    let is_active_query = format!("SELECT EXISTS (SELECT {from_clause} AND active)");
    wait_until("the slot is free", async || {
        (sql.value(&is_active_query).await.as_deref() == Some("f")).then_some(())
    })
    .await;
    sql.run(&format!("SELECT pg_drop_replication_slot(slot_name) {from_clause}")).await;
}

/// Waits until the relay's `metric` is at least `value`, and returns the time of the scrape that
/// showed it.
pub(crate) async fn wait_for_metric(relay: &Relay, metric: &str, value: f64) -> Instant {
    let deadline = Instant::now() + METRIC_TIMEOUT;
    loop {
        let now = Instant::now();
        if relay.metric(metric, /* labels */ &[]).await.is_some_and(|seen| seen >= value) {
            return now;
        }
        assert!(now < deadline, "{metric} does not reach {value}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
