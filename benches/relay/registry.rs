//! Measures the CPU time of starting a relay that loads many subjects from a mock schema registry,
//! over plain HTTP.

use serde_json::json;

use crate::common::mock_registry::MockRegistry;
use crate::load::{Bench, create_publication_and_slot, create_table_sql};
use crate::report::Report;
use crate::run::{Runs, copy_slot, drop_slot};
use crate::support::{Relay, Settings, Topics};
use crate::usage::CpuUsage;

const RESULT: &str = "registry/load/cpu";
/// The name of the empty outbox table, its publication and its slot.
const TABLE: &str = "registry";
const SUBJECTS: u32 = 60;
const VERSIONS_PER_SUBJECT: u32 = 6;

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects(RESULT) {
        return;
    }
    let registry = MockRegistry::start().await;
    for subject in 0..SUBJECTS {
        let mut fields = Vec::new();
        for version in 0..VERSIONS_PER_SUBJECT {
            fields.push(json!({"name": format!("field{version}"), "type": "long", "default": 0}));
            let schema = json!({"type": "record", "name": "Event", "fields": fields});
            registry.register(&format!("events.kind{subject}-value"), "AVRO", &schema);
        }
    }

    let sql = bench.database.sql();
    sql.run(&create_table_sql(TABLE)).await;
    create_publication_and_slot(sql, TABLE, TABLE).await;
    let avro = json!({"registry": registry.url, "value": {}});
    let settings = Settings::new(&bench.database, &Topics::new(&bench.kafka.brokers(), "bench"))
        .with("source.postgres.url", bench.database.admin_url())
        .with("source.postgres.publication", TABLE)
        .with("source.postgres.tables", json!([{"table": format!("public.{TABLE}")}]))
        .with("routes", json!([{"topic": "events.${aggregate_type}", "avro": avro}]));

    let mut runs = Runs::empty();
    for _ in 0..bench.runs {
        // `build` is `settings`, set up to run one of the builds.
        runs.measure_each_build(&settings, async |build| startup_cpu_seconds(bench, build).await)
            .await;
    }
    report.record_absolute_median(RESULT, "s", &runs, |seconds| *seconds);
    drop_slot(bench, TABLE).await;
}

/// Returns the CPU time that a relay uses until it streams, by which time it has loaded its
/// schemas.
async fn startup_cpu_seconds(bench: &Bench, settings: &Settings) -> f64 {
    let slot = copy_slot(bench, TABLE).await;
    let settings = settings.clone().with("source.postgres.slot", slot.as_str());
    Relay::init(&settings, &bench.database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    let seconds = CpuUsage::of(relay.pid()).cpu_seconds;
    relay.terminate().await;
    drop_slot(bench, &slot).await;
    seconds
}
