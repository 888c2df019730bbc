//! What every measured run of the relay needs: a slot of its own, and to know when it is done.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::load::Bench;
use crate::support::{Relay, Settings, wait_until};

/// No run takes this long.
const LIMIT: Duration = Duration::from_secs(300);

/// Runs of one kind: by this build of the relay and, where `BENCH_OLD` names one, by an older build.
pub(crate) struct Runs<T> {
    pub(crate) new: Vec<T>,
    pub(crate) old: Vec<T>,
}

impl<T> Runs<T> {
    pub(crate) fn none() -> Self {
        Self { new: Vec::new(), old: Vec::new() }
    }

    /// One more run of each build, one after the other, since a shared machine's speed drifts.
    pub(crate) async fn measure(
        &mut self,
        settings: &Settings,
        mut run: impl AsyncFnMut(&Settings) -> T,
    ) {
        self.new.push(run(settings).await);
        if let Some(program) = old_build() {
            let mut settings = settings.clone();
            settings.program = program;
            self.old.push(run(&settings).await);
        }
    }
}

pub(crate) fn old_build() -> Option<PathBuf> {
    std::env::var_os("BENCH_OLD").map(PathBuf::from)
}

/// A copy of `slot`, which stands where that stands.
pub(crate) async fn copy_slot(bench: &Bench, slot: &str) -> String {
    let name = new_slot();
    let copy = format!("SELECT pg_copy_logical_replication_slot('{slot}', '{name}')");
    bench.database.sql().run(&copy).await;
    name
}

/// A name that no slot has.
pub(crate) fn new_slot() -> String {
    format!("run_{}", &Uuid::new_v4().simple().to_string()[..8])
}

/// Drops `slot` as soon as nobody holds it. A relay that stops right after its backfill has none yet.
pub(crate) async fn drop_slot(bench: &Bench, slot: &str) {
    let sql = bench.database.sql();
    let found = format!("FROM pg_replication_slots WHERE slot_name = '{slot}'");
    let held = format!("SELECT EXISTS (SELECT {found} AND active)");
    wait_until("the slot is free", async || {
        (sql.value(&held).await.as_deref() == Some("f")).then_some(())
    })
    .await;
    sql.run(&format!("SELECT pg_drop_replication_slot(slot_name) {found}")).await;
}

/// When the relay's metric has reached `value`.
pub(crate) async fn reached(relay: &Relay, metric: &str, value: f64) -> Instant {
    let limit = Instant::now() + LIMIT;
    loop {
        let now = Instant::now();
        if relay.metric(metric, &[]).await.is_some_and(|seen| seen >= value) {
            return now;
        }
        assert!(now < limit, "{metric} does not reach {value}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
