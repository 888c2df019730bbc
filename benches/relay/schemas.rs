//! Measures how Avro encoding, JSON Schema validation and tracing each affect the delivery of a
//! backlog. These are the benchmarks `schemas/…`, and their reference is the plain delivery of the
//! same rows.

use serde_json::{Value, json};

use crate::common::collector::MockCollector;
use crate::drain::{self, RowSource, SinkKind, Socket};
use crate::load::{
    Bench, Workload, create_publication_and_slot, create_table_sql_with, insert_rows_sql,
};
use crate::report::{Report, median};
use crate::run::{drop_slot, old_build};

const TABLE: &str = "schemas";
const ROWS_PER_TRANSACTION: u32 = 10;
/// The SQL for a column that gives every row a W3C `traceparent`: version `00`, a random trace ID,
/// a fixed parent ID, and the flags. The flags are `01` (sampled) for 1% of the rows, and `00` for
/// the rest.
const TRACE_COLUMN: &str = ", trace text DEFAULT concat('00-', md5(random()::text), '-b7ad6b7169203331-0', (random() < 0.01)::int)";
/// An SQL expression for the payload of row `n`: an order of about 400 bytes, with 15 values.
const ORDER_PAYLOAD_SQL: &str = "jsonb_build_object('id', n, 'customer', gen_random_uuid(), 'status', 'PAID', 'at', now(), 'total', n * 1.25,
    'note', repeat(md5(n::text), 2), 'lines', (SELECT jsonb_agg(jsonb_build_object('sku', 'sku-' || n + k, 'quantity', k, 'price', k * 9.99))
    FROM generate_series(1, 3) AS k))";

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects_any_in("schemas") {
        return;
    }
    let sql = bench.database.sql();
    let folder = tempfile::tempdir().unwrap();
    // This stands in for an OpenTelemetry collector, and receives the relay's spans.
    let collector = MockCollector::start().await;
    sql.run(&create_table_sql_with(TABLE, TRACE_COLUMN)).await;
    create_publication_and_slot(sql, TABLE, TABLE).await;
    sql.run(&insert_rows_sql(TABLE, bench.rows, ROWS_PER_TRANSACTION, ORDER_PAYLOAD_SQL)).await;
    let workload = Workload {
        rows_per_transaction: ROWS_PER_TRANSACTION,
        table: TABLE.into(),
        publication: TABLE.into(),
        slot: TABLE.into(),
        // The relay's runs need no end position.
        end_lsn: String::new(),
    };

    let write_schema_file = |name: &str, schema: Value| {
        std::fs::write(folder.path().join(name), schema.to_string()).unwrap();
        folder.path().join(name)
    };
    let mut plain = drain::relay_settings(bench, &workload, Socket::Tcp, SinkKind::Kafka);
    plain.environment.push(("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url.clone()));
    // The schemas come from files and have fixed schema IDs, so no registry is needed.
    let avro = json!({
        "key": {"file": write_schema_file("key", json!("string")), "id": 1},
        "value": {"file": write_schema_file("value", avro_schema()), "id": 2},
    });
    let mut variants = vec![
        ("plain", plain.clone()),
        ("tracing", plain.clone().with("routes.0.trace_context", "trace")),
        ("avro", plain.clone().with("routes.0.avro", avro)),
        (
            "validation",
            plain.clone().with(
                "routes.0.json_schema",
                json!({"file": write_schema_file("json", json_schema())}),
            ),
        ),
    ];
    // This run only warms up the servers.
    drain::run_relay(bench, &workload, &plain, RowSource::Slot).await;
    // If an older build is given for comparison, its plain delivery is another variant.
    if let Some(program) = old_build() {
        plain.program = program;
        variants.push(("old", plain));
    }

    let mut runs = Vec::from_iter(variants.iter().map(|_| Vec::new()));
    for round in 0..bench.runs {
        // Each round starts with a different variant, so that no variant always has the same
        // position in a round.
        for offset in 0..variants.len() {
            let index = (offset + round) % variants.len();
            let (name, settings) = &variants[index];
            let run = drain::run_relay(bench, &workload, settings, RowSource::Slot).await;
            report.note(&format!("{name}: {:.0} rows/s", run.rows_per_second));
            runs[index].push(run);
        }
    }
    assert!(!collector.requests.lock().is_empty(), "no span was exported");

    let rate = |runs: &[drain::Run]| median(runs.iter().map(|run| run.rows_per_second).collect());
    // This is the relay's CPU time, in microseconds per event.
    let cpu = |runs: &[drain::Run]| {
        median(runs.iter().map(|run| run.reader_cpu_seconds * 1e6 / bench.rows as f64).collect())
    };
    // The first variant, `plain`, is the reference of the others.
    for ((name, _), variant_runs) in variants.iter().zip(&runs).skip(1) {
        report.record(
            &format!("schemas/{name}"),
            rate(variant_runs),
            "rows/s",
            Some(rate(&runs[0])),
        );
        report.record(
            &format!("schemas/{name}/cpu"),
            cpu(variant_runs),
            "us/event",
            Some(cpu(&runs[0])),
        );
    }
    drop_slot(bench, TABLE).await;
}

/// Returns the Avro schema of [`ORDER_PAYLOAD_SQL`].
fn avro_schema() -> Value {
    let record = |name: &str, fields: Value| {
        let fields = fields
            .as_object()
            .unwrap()
            .iter()
            .map(|(name, kind)| json!({"name": name, "type": kind}));
        json!({"type": "record", "name": name, "fields": Vec::from_iter(fields)})
    };
    let money = json!({"type": "bytes", "logicalType": "decimal", "precision": 12, "scale": 2});
    record(
        "Order",
        json!({
            "id": "long", "note": ["null", "string"], "total": money,
            "customer": {"type": "string", "logicalType": "uuid"},
            "status": {"type": "enum", "name": "Status", "symbols": ["NEW", "PAID"]},
            "at": {"type": "long", "logicalType": "timestamp-micros"},
            "lines": {"type": "array", "items": record("Line", json!({"sku": "string", "quantity": "int", "price": money}))},
        }),
    )
}

/// Returns the JSON Schema of [`ORDER_PAYLOAD_SQL`].
fn json_schema() -> Value {
    let object = |properties: Value| {
        let required = Vec::from_iter(properties.as_object().unwrap().keys());
        json!({"type": "object", "required": required, "properties": properties, "additionalProperties": false})
    };
    let money = json!({"type": "number", "minimum": 0});
    object(json!({
        "id": {"type": "integer"}, "note": {"type": ["null", "string"]}, "total": money,
        "customer": {"type": "string", "format": "uuid"},
        "status": {"enum": ["NEW", "PAID"]},
        "at": {"type": "string", "format": "date-time"},
        "lines": {"type": "array", "items": object(json!({"sku": {"type": "string"}, "quantity": {"type": "integer"}, "price": money}))},
    }))
}
