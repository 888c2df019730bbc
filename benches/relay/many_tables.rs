//! Measures the relay's CPU time per event with 1,000 tables and 200 routes, relative to one table
//! and one route.
//!
//! Each run drains a backlog into the `null` sink, which discards the events.

use serde_json::{Value, json};

use crate::drain::{self, RowSource, Run, SinkKind, Socket};
use crate::load::{Bench, PAYLOAD_SQL, Workload, create_table_sql};
use crate::report::{Report, median};
use crate::run::Runs;

const TABLES: u64 = 1000;
const ROUTES: u64 = 200;

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects_any_in("tables") {
        return;
    }

    // Each case is a backlog and a number of routes.
    let cases = [
        (write_backlog(bench, "one", /* tables */ 1).await, 1),
        (write_backlog(bench, "many", TABLES).await, ROUTES),
    ];
    let mut runs = [Runs::empty(), Runs::empty()];
    for _ in 0..bench.runs {
        for ((workload, route_count), runs) in cases.iter().zip(&mut runs) {
            let route =
                |n| json!({"match": {"event_type": format!("Type{n}")}, "topic": format!("t{n}")});
            // The last route has no condition, and takes the remaining events.
            let routes: Value =
                (1..*route_count).map(route).chain([json!({"topic": "t0"})]).collect();
            // `workload.table` holds the name of a schema here, so the pattern selects all of that
            // schema's outbox tables.
            let settings = drain::relay_settings(bench, workload, Socket::Tcp, SinkKind::Null)
                .with("source.postgres.tables", json!([format!("{}.outbox_*", workload.table)]))
                .with("routes", routes);
            runs.measure_each_build(&settings, async |build| {
                drain::run_relay(bench, workload, build, RowSource::Slot).await
            })
            .await;
        }
    }

    // `reader_cpu_seconds` is the CPU time of the process that reads the slot, here the relay.
    let cpu_micros_per_event = |run: &Run| run.reader_cpu_seconds * 1e6 / bench.rows as f64;
    let [one, many] = &runs;
    report.record_absolute_median("tables/1/cpu", "µs/event", one, cpu_micros_per_event);
    let reference = median(one.current_build.iter().map(cpu_micros_per_event).collect());
    report.record_median(
        &format!("tables/{TABLES}/cpu"),
        "µs/event",
        Some(reference),
        many,
        cpu_micros_per_event,
    );
}

/// Fills the tables of a new schema in rotation, so that consecutive events differ in table and
/// type. The result's `table` is the name of the schema, which its publication and slot have too.
async fn write_backlog(bench: &Bench, schema: &str, tables: u64) -> Workload {
    let sql = bench.database.sql();
    sql.run(&format!("CREATE SCHEMA {schema}")).await;
    for n in 0..tables {
        sql.run(&create_table_sql(&format!("{schema}.outbox_{n}"))).await;
    }
    let publication = format!("CREATE PUBLICATION {schema} FOR TABLES IN SCHEMA {schema}");
    sql.run(&format!("{publication} WITH (publish = 'insert')")).await;
    sql.run(&format!("SELECT pg_create_logical_replication_slot('{schema}', 'pgoutput')")).await;

    // Row `n` goes to table `n % tables`, with the key `n % 10000` and the event type `n % ROUTES`,
    // in transactions of ten rows. The table's name varies, so the insert is dynamic SQL: `%s`
    // is the table's number, `%%` is an escaped modulo operator, and the subquery `given` makes
    // the parameter `$1` available as `n`.
    sql.run(&format!(
        "DO $$ BEGIN FOR n IN 1..{} LOOP
           EXECUTE format($insert$INSERT INTO {schema}.outbox_%s SELECT gen_random_uuid(), 'bench',
             (n %% 10000)::text, 'Type' || n %% {ROUTES}, {PAYLOAD_SQL} FROM (SELECT $1) AS given (n)$insert$,
             n % {tables}) USING n;
           IF n % 10 = 0 THEN COMMIT; END IF;
         END LOOP; END $$",
        bench.rows
    ))
    .await;
    let end = sql.value("SELECT pg_current_wal_insert_lsn()").await.unwrap();
    let name = || schema.to_owned();
    Workload {
        rows_per_transaction: 10,
        table: name(),
        publication: name(),
        slot: name(),
        end_lsn: end,
    }
}
