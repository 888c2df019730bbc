//! What the relay's own audit reads, and when it lets receipts expire.

use std::time::Duration;

use pgoutbox::internals::config::Config;
use pgoutbox::internals::parked::Catalog;
use pgoutbox::internals::postgres;
use pgoutbox::internals::postgres::scan::{BlockScan, REWRITTEN, ScanLimits, TableFile};
use pgoutbox::internals::postgres::sql::Condition;
use serde_json::json;

use super::{COLUMNS, Outbox, row};
use crate::support::{Relay, Server};

on_postgres!(
    an_unchanged_partition_is_skipped_until_its_receipts_expire,
    a_scan_that_exceeds_the_budget_delays_only_its_own_expiry,
    a_parked_row_stays_protected_while_receipts_expire,
    a_scan_notices_a_rewrite,
);

const LISTED: &str = "SELECT string_agg(id, ' ' ORDER BY id) FROM pgoutbox.unaccounted";
const WITH_RECEIPTS: &str = "SELECT string_agg(DISTINCT table_name, ' ') FROM pgoutbox.receipts";

async fn an_unchanged_partition_is_skipped_until_its_receipts_expire(server: Server) {
    let mut outbox = Outbox::create(server, "", "PARTITION BY RANGE (id)").await;
    outbox.run("CREATE TABLE low PARTITION OF outbox FOR VALUES FROM (0) TO (100); CREATE TABLE high PARTITION OF outbox DEFAULT").await;
    outbox.set("mode", "table");
    outbox.init().await;
    outbox.run("SET track_counts = off").await;
    outbox.insert(1, "order", "a").await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.wait_value("SELECT accounted_until > created_at FROM pgoutbox.audit, outbox", "t").await;
    // Only `high` grows, and the statistics count neither row.
    outbox.insert_missed("outbox", 2).await;
    outbox.insert_missed("outbox", 100).await;
    outbox.wait_value(LISTED, "100").await;
    relay.terminate().await;
    outbox.set("receipt_retention", "1s");
    let _relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.wait_value(WITH_RECEIPTS, "").await;
    outbox.wait_cleaned("2 100").await;
}

async fn a_scan_that_exceeds_the_budget_delays_only_its_own_expiry(server: Server) {
    let mut outbox = Outbox::create(server, "", "WITH (fillfactor = 10)").await;
    outbox.run(&format!("CREATE TABLE small (id bigserial, {COLUMNS}); CREATE TABLE timeless (LIKE small INCLUDING ALL); ALTER TABLE timeless DROP created_at")).await;
    outbox.run("INSERT INTO outbox (id, payload) SELECT -n, repeat('x', 500) FROM generate_series(1, 8000) AS n").await;
    outbox.set("tables", json!(["public.outbox", "public.small", "public.timeless"]));
    outbox.set("mode", "table");
    outbox.set("receipt_retention", "1s");
    outbox.says(&format!("init --existing skip --url {}", outbox.database.admin_url()), 0, &[]);
    outbox.run(&["outbox", "small", "timeless"].map(|it| row(it, 1, "order", "a")).join(";")).await;
    outbox.insert_missed("outbox", 2).await;
    let settings = outbox.settings.clone().with_short_waits();
    let rules = json!([{"audit_lag_seconds": {"above": "1s", "for": "0s"}}]);
    let mut relay = Relay::streaming(
        &settings.clone().with("source.postgres.audit_budget", "1MiB").with("alerts.rules", rules),
    )
    .await;
    outbox.says("wait", 0, &[]);
    // A receipt without a creation time is kept an hour longer.
    outbox.run("UPDATE pgoutbox.receipts SET written_at = written_at - interval '1 h' WHERE oldest_created IS NULL").await;
    outbox.wait_value(WITH_RECEIPTS, "public.outbox").await;
    outbox.run(&row("small", 2, "order", "a")).await;
    relay.wait_status("the alert", |it| it["alerts"][0]["metric"] == "audit_lag_seconds").await;
    relay.terminate().await;
    // Two rounds suffice for this one.
    let _relay = Relay::streaming(&settings.with("source.postgres.audit_budget", "480MiB")).await;
    outbox.wait_value(WITH_RECEIPTS, "").await;
    assert_eq!(outbox.value(LISTED).await, "2");
}

async fn a_parked_row_stays_protected_while_receipts_expire(server: Server) {
    let mut outbox = Outbox::new(server).await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.insert(1, "order", "a").await;
    outbox.says("wait", 0, &[]);
    outbox.insert(2, "unrouted", "b").await;
    outbox.wait_published().await;
    relay.terminate().await;
    outbox.wait_value("SELECT now() > max(created_at) + interval '2 s' FROM outbox", "t").await;
    outbox.set("receipt_retention", "1s");
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.wait_value(WITH_RECEIPTS, "").await;
    relay.terminate().await;
    outbox.run("DELETE FROM pgoutbox.parked").await;
    assert_eq!(outbox.unaccounted(), ["2"]);
    outbox.wait_cleaned("2").await;
}

async fn a_scan_notices_a_rewrite(server: Server) {
    let outbox = Outbox::create(server, "", "").await;
    outbox.insert(1, "order", "a").await;
    let text = json!({"source": {"postgres": {"url": outbox.database.admin_url(), "tables": ["public.outbox"]}}});
    let config = Config::parse(&text.to_string(), None, &|_| None).unwrap();
    let config = config.for_postgres(config.source.postgres().unwrap());
    let session =
        postgres::connect(&postgres::Settings::of(&config).unwrap(), "test").await.unwrap();
    let (oid, table) = Catalog::read(&session, &config.source, Vec::new())
        .await
        .unwrap()
        .tables
        .pop_first()
        .unwrap();
    let limits = ScanLimits {
        lock_timeout: Duration::ZERO,
        statement_timeout: Duration::ZERO,
        max_blocks: 8,
    };
    for (statement, code) in [("VACUUM outbox", None), ("VACUUM FULL outbox", Some(REWRITTEN))] {
        let files = TableFile::all(&session, &table, oid).await.unwrap();
        let mut scan = BlockScan::new(&table, files, Condition::all([]), limits);
        outbox.run(statement).await;
        let failure = scan.advance(&session).await.err();
        assert_eq!(
            (failure.as_ref().and_then(|it| it.peer_code()), scan.is_done()),
            (code, code.is_none())
        );
    }
}
