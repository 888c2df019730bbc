//! Tests the scan of a table by ranges of blocks.

use std::time::Duration;

use pgoutbox_config::Config;
use pgoutbox_postgres_client as postgres;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_postgres_table::scan::{BlockScan, REWRITTEN, ScanLimits, TableFile};
use pgoutbox_postgres_table::sql::Condition;
use serde_json::json;

use crate::support::{Database, Server};

on_postgres!(a_scan_notices_a_rewrite);

/// A rewrite moves rows to other blocks, so a scan by block ranges must fail after VACUUM FULL, but
/// not after VACUUM.
async fn a_scan_notices_a_rewrite(server: Server) {
    let database = Database::create(server, "scan").await;
    database.create_outbox().await;
    database.insert("order", "a", 1).await;

    let text =
        json!({"source": {"postgres": {"url": database.admin_url(), "tables": ["public.outbox"]}}});
    // The configuration has no file, and uses no environment variables.
    let config = Config::parse(&text.to_string(), None, &|_| None).unwrap();
    let config = config.for_postgres(config.source.postgres().unwrap());
    let session = postgres::connect(&postgres::Settings::from_config(&config).unwrap(), "test")
        .await
        .unwrap();
    let additional_table_oids = Vec::new();
    let (oid, table) = Catalog::read(&session, &config.source, additional_table_oids)
        .await
        .unwrap()
        .tables
        .pop_first()
        .unwrap();

    // A timeout of zero means no timeout.
    let limits = ScanLimits {
        lock_timeout: Duration::ZERO,
        statement_timeout: Duration::ZERO,
        max_blocks: 8,
    };
    for (statement, expected_error_code) in
        [("VACUUM outbox", None), ("VACUUM FULL outbox", Some(REWRITTEN))]
    {
        // The scan remembers the table's data files as they are before the statement. The table has
        // one block, so one step finishes it.
        let files = TableFile::all(&session, &table, oid).await.unwrap();
        let every_row = Condition::all([]);
        let mut scan = BlockScan::new(&table, files, every_row, limits);
        database.sql().run(statement).await;
        let failure = scan.advance(&session).await.err();
        assert_eq!(
            (failure.as_ref().and_then(|it| it.error_code()), scan.is_done()),
            (expected_error_code, expected_error_code.is_none())
        );
    }
}
