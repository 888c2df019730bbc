//! Tests operations that make an undelivered row count as processed. Retention must keep the row,
//! and the audit must list it.
//!
//! With polling, these tests create such a row by copying the `xid` of a delivered one. The relay's
//! progress has already passed that transaction, so it never reads the new row.
//!
//! An operator *accepts* an unaccounted row to give it up as undelivered, which lets retention
//! delete it.
//!
//! `pgoutbox wait` exits with code 0 once the existing rows are processed, and with 1 if one is
//! parked or unaccounted. `pgoutbox audit` exits with 1 if it lists a row.
//!
//! `clean_until_remaining_ids` repeats `pgoutbox clean` until only the rows with the given IDs are
//! left.

use serde_json::json;

use super::{COLUMNS_WITHOUT_ID, Outbox, delivered_payloads, insert_row_sql};
use crate::support::{Relay, Server, skip_parked, wait_until};

in_fast_suite!(an_attached_partition_is_kept_reported_and_resent);
on_postgres!(
    a_polled_row_with_an_old_xid_is_kept_until_it_is_accepted,
    a_redirected_resend_does_not_account_for_a_row,
    a_receipt_of_another_tenant_proves_nothing,
    a_partition_is_dropped_only_if_its_rows_have_receipts,
    a_listed_row_survives_revoked_grants_and_a_new_id_type,
    column_conversions_keep_the_audit_or_move_the_receipt_horizon,
    a_full_list_of_unaccounted_rows_stops_retention,
    renames_updates_and_excluded_rows_raise_no_alarm,
);

async fn an_attached_partition_is_kept_reported_and_resent(server: Server) {
    let outbox =
        Outbox::create_with_ddl(server, /* extra_columns */ "", "PARTITION BY RANGE (id)").await;
    outbox.run_sql("CREATE TABLE low PARTITION OF outbox FOR VALUES FROM (0) TO (100)").await;
    outbox.init().await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    relay.terminate().await;

    // Row 100 is inserted before its table is attached, so the slot never delivers it. It also
    // precedes the stored receipts, so the audit leaves it to the operator.
    outbox
        .run_sql(&format!(
            "CREATE TABLE high (LIKE outbox INCLUDING ALL); {}",
            insert_row_sql("high", 100, "order", "b")
        ))
        .await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.run_sql("ALTER TABLE outbox ATTACH PARTITION high FOR VALUES FROM (100) TO (200)").await;
    outbox.insert(1, "order", "a").await;

    let has_alert =
        |status: &serde_json::Value| status["alerts"][0]["name"] == "PgoutboxUnaccountedRows";
    let status = wait_until("the alert", async || relay.status().await.filter(has_alert)).await;
    assert!(
        status["alerts"][0]["summary"].as_str().unwrap().contains("`100` in `public.outbox`"),
        "{status}"
    );
    assert_eq!(relay.metric("pgoutbox_unaccounted_rows", &[]).await, Some(1.0));
    outbox.clean_until_remaining_ids("100").await;
    outbox.assert_exit_and_output("check", 0, &["1 processed row without a receipt"]);
    outbox.assert_exit_and_output("wait", 1, &["`100` in `public.outbox`", "audit"]);
    assert_eq!(outbox.traced_state(100), "unaccounted");

    // `--reason` belongs to `--accept`. If it is given with `--resend`, the row must still be
    // resent instead of accepted.
    outbox.assert_exit_and_output(
        "audit --resend --reason repair",
        0,
        &["1 event", "`--reason` has no effect"],
    );
    assert_eq!(delivered_payloads(&relay), ["1", "100"]);
    outbox.clean_until_remaining_ids("").await;
    relay
        .wait_status("no unaccounted row", |status| {
            status["monitor"]["receipts"]["unaccounted_rows"] == 0
        })
        .await;
}

async fn a_polled_row_with_an_old_xid_is_kept_until_it_is_accepted(server: Server) {
    let mut outbox = Outbox::create_with_ddl(server, ", PRIMARY KEY (id)", "").await;
    outbox.set_source_option("mode", "table");
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "a").await;
    outbox.assert_exit_and_output("wait", 0, &[]);

    outbox.run_sql("INSERT INTO outbox (id, aggregate_type, payload, xid) SELECT 2, 'order', '2', xid FROM outbox").await;
    outbox.clean_until_remaining_ids("2").await;
    outbox.assert_exit_and_output("clean --keep 1ms", 0, &["without a receipt", "pgoutbox audit"]);
    outbox.assert_exit_and_output("audit", 1, &["2 in public.outbox"]);

    outbox.assert_exit_and_output("audit --accept --reason=", 2, &["a reason is required"]);
    // The command that the audit suggests does nothing until its reason is filled in.
    outbox.assert_exit_and_output("audit", 1, &["--accept --reason WHY"]);
    outbox.assert_exit_and_output("audit --accept --reason WHY", 2, &["replace the placeholder"]);
    outbox.assert_exit_and_output(
        "audit --accept --reason copied --id 3",
        1,
        &["no unaccounted row has the ID `3`"],
    );
    outbox.assert_exit_and_output(
        "audit --json --reason copied",
        1,
        &["`--reason` has no effect", "unaccounted"],
    );
    outbox.assert_exit_and_output("audit --accept --reason copied", 0, &["1 row"]);
    outbox.assert_exit_and_output("audit", 0, &[]);
    outbox.clean_until_remaining_ids("").await;
    outbox.assert_exit_and_output("trace 2", 0, &["accepted as undelivered", "copied"]);
}

async fn a_redirected_resend_does_not_account_for_a_row(server: Server) {
    let mut outbox = Outbox::create_with_ddl(server, ", PRIMARY KEY (id)", "").await;
    outbox.set_source_option("mode", "table");
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "a").await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    outbox.run_sql("INSERT INTO outbox (id, aggregate_type, payload, xid) SELECT 2, 'order', '2', xid FROM outbox").await;

    outbox.assert_exit_and_output("resend --id 2 --to-topic copy", 0, &[]);
    // The copy's receipt is stored once `trace` shows it.
    let has_copy = |trace: &serde_json::Value| {
        trace["events"][0]["other_outcomes"][0]["destination"] == "copy"
    };
    wait_until("the copy's receipt", async || {
        let trace = outbox.command_json("trace 2");
        has_copy(&trace).then_some(())
    })
    .await;
    outbox.clean_until_remaining_ids("2").await;
    outbox.assert_exit_and_output("audit", 1, &["2 in public.outbox"]);

    // `trace` agrees with the audit, and still lists the copy.
    let trace = outbox.command_json("trace 2");
    assert_eq!(trace["events"][0]["state"], "unaccounted", "{trace:#}");
    assert!(has_copy(&trace), "{trace:#}");

    outbox.assert_exit_and_output("audit --resend", 0, &["1 event"]);
    outbox.clean_until_remaining_ids("").await;
}

async fn a_receipt_of_another_tenant_proves_nothing(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.run_sql(&format!("CREATE TABLE other (id bigserial, {COLUMNS_WITHOUT_ID})")).await;
    outbox.set_source_option("tables", json!(["public.outbox", "public.other"]));
    outbox.set_source_option("mode", "table");
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.run_sql(&insert_row_sql("other", 1, "order", "a")).await;
    outbox.assert_exit_and_output("wait", 0, &[]);

    // The copied row has the same ID and `xid` as the delivered one, but is in another table.
    outbox.run_sql("INSERT INTO outbox SELECT * FROM other").await;
    let events = &outbox.command_json("trace 1")["events"];
    let states: Vec<_> =
        events.as_array().unwrap().iter().map(|it| json!([it["table"], it["state"]])).collect();
    assert_eq!(
        states,
        [json!(["public.outbox", "unaccounted"]), json!(["public.other", "delivered"])]
    );
    assert_eq!(outbox.command_json("audit")["unaccounted"][0]["table"], "public.outbox");
}

async fn a_partition_is_dropped_only_if_its_rows_have_receipts(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.run_sql("DROP TABLE outbox").await;
    outbox.set_source_option(
        "tables",
        json!([{"table": "public.outbox", "retention": {"keep": "1d"}}]),
    );
    outbox.assert_exit_and_output(
        &format!("init --create-table --partitioned --url {}", outbox.database.admin_url()),
        0,
        &[],
    );

    // Move the receipt horizon into the past, so that the backdated rows need receipts. The horizon
    // is stored as `"time"` in the JSON column `resend` of the row `<slot>/state`. In that row,
    // `epoch` must be the ID of the transaction that last wrote it. The statement sets it
    // accordingly, because the relay would otherwise detect the manual edit and refuse to start.
    outbox
        .run_sql(r#"UPDATE pgoutbox.relay SET epoch = pg_current_xact_id()::text::bigint, resend = regexp_replace(resend::text, '"time": "[^"]+"', '"time": "2020-01-01T00:00:00Z"', 'g')::jsonb WHERE slot ~ '^[^/]+/state$'"#)
        .await;
    let _relay = Relay::streaming(&outbox.settings).await;

    // These statements insert a row that is `days` old, and attach a table as the partition for the
    // two hours around it.
    let insert = |table: &str, days: u32| {
        format!(
            "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload, seq, created_at) VALUES ('order', 'a', 'order', '1', {days}, now() - interval '{days} days')"
        )
    };
    let attach = |table: &str, days: u32| {
        format!(
            "DO $$ BEGIN EXECUTE format('ALTER TABLE outbox ATTACH PARTITION {table} FOR VALUES FROM (%L) TO (%L)',
                 now() - interval '{days} days 1 hour', now() - interval '{days} days' + interval '1 hour'); END $$"
        )
    };

    // `unread` gets its row before it is attached, so only the row of `sent` is streamed and has a
    // receipt.
    let like = "(LIKE outbox INCLUDING ALL EXCLUDING IDENTITY)";
    outbox
        .run_sql(&format!(
            "CREATE TABLE unread {like}; {}; {}",
            insert("unread", 5),
            attach("unread", 5)
        ))
        .await;
    outbox
        .run_sql(&format!(
            "CREATE TABLE sent {like}; {}; {}",
            attach("sent", 4),
            insert("outbox", 4)
        ))
        .await;

    wait_until("the delivered partition to be dropped", async || {
        outbox.assert_exit_and_output("clean", 0, &[]);
        (outbox.query_value("SELECT to_regclass('sent') IS NULL").await == "t").then_some(())
    })
    .await;
    outbox.assert_exit_and_output("clean", 0, &["without a receipt"]);
    assert_eq!(outbox.query_value("SELECT count(*) FROM unread").await, "1");
}

/// The audit lists at most 10,000 unaccounted rows. With five more, retention must delete nothing,
/// not even the delivered row 0, until the listed rows are accepted.
async fn a_full_list_of_unaccounted_rows_stops_retention(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.set_source_option("mode", "table");
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(0, "order", "a").await;
    outbox.assert_exit_and_output("wait", 0, &[]);

    outbox.run_sql("INSERT INTO outbox (payload, xid) SELECT n, xid FROM outbox, generate_series(1, 10005) AS n").await;
    outbox.assert_exit_and_output("clean --keep 1ms", 0, &["without a receipt"]);
    assert_eq!(outbox.query_value("SELECT count(*) FROM outbox").await, "10006");
    outbox.assert_exit_and_output(
        "audit --accept --reason test",
        0,
        &["10000 rows", "the list is full"],
    );
    outbox.clean_until_remaining_ids("10001 10002 10003 10004 10005").await;
}

async fn renames_updates_and_excluded_rows_raise_no_alarm(server: Server) {
    let mut outbox = Outbox::create_with_ddl(server, ", note text, PRIMARY KEY (id)", "").await;
    outbox.insert(1, "order", "skipped by init").await;
    outbox.settings = outbox.settings.clone().with_short_waits();
    outbox.run_sql("CREATE PUBLICATION $name FOR TABLE outbox WHERE (aggregate_id <> 'filtered') WITH (publish = 'insert')").await;
    outbox.assert_exit_and_output(
        &format!("init --existing skip --url {}", outbox.database.admin_url()),
        0,
        &[],
    );

    let mut relay = Relay::streaming(&outbox.settings).await;
    for (id, event_type, key) in
        [(2, "order", "a"), (3, "order", "filtered"), (4, "audit", "a"), (5, "unrouted", "b")]
    {
        outbox.insert(id, event_type, key).await;
    }
    outbox.assert_exit_and_output("wait", 1, &["parked", "`5`"]);
    skip_parked(&outbox.settings, &["5"]);
    outbox.wait_processed().await;
    relay.terminate().await;

    // Neither the update nor the rename may make a row unaccounted. A row in `pgoutbox.parked`
    // stands in for a receipt, so emptying that table makes row 5 depend on its own receipt.
    outbox.run_sql("DELETE FROM pgoutbox.parked; UPDATE outbox SET note = 'x'; ALTER TABLE outbox RENAME TO events").await;
    outbox.set_source_option("tables", json!(["public.events"]));
    let mut relay = Relay::streaming(&outbox.settings).await;
    outbox.run_sql(&insert_row_sql("events", 6, "order", "a")).await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    relay.terminate().await;
    // Rows 2, 4, 5 and 6 are compared. Row 1 precedes `init`, and the row filter excludes row 3.
    assert_eq!(
        outbox.command_json("audit"),
        json!({"compared": 4, "omitted": [], "unaccounted": []})
    );
    assert_eq!(
        [1, 2, 3, 4, 5].map(|id| outbox.traced_state(id)),
        ["unknown", "delivered", "excluded", "dropped", "skipped"]
    );

    // Removing the row filter must not make row 3 unaccounted.
    outbox.run_sql("ALTER PUBLICATION $name SET TABLE events").await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    outbox.assert_exit_and_output("audit", 0, &[]);
}

/// Creates a polled outbox in which row 1 is delivered and row 2 is unaccounted. No relay is left
/// running.
async fn outbox_with_unaccounted_row(server: Server) -> Outbox {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.set_source_option("mode", "table");
    outbox.init().await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "a").await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    relay.terminate().await;
    outbox.run_sql("INSERT INTO outbox (id, payload, xid) SELECT 2, '2', xid FROM outbox").await;
    outbox
}

async fn a_listed_row_survives_revoked_grants_and_a_new_id_type(server: Server) {
    let outbox = outbox_with_unaccounted_row(server).await;
    // This audit lists row 2, and suggests a command to resolve it.
    outbox.assert_exit_and_output("audit", 1, &["pgoutbox audit -c "]);
    // Retention must keep row 2 even if the relay's role can no longer write receipts.
    outbox.run_sql("REVOKE INSERT ON pgoutbox.receipts FROM $name").await;
    outbox.clean_until_remaining_ids("2").await;
    outbox.assert_exit_and_output("wait", 1, &["without a receipt"]);

    // If the role cannot read them either, `clean` fails, and suggests the missing grant.
    outbox.run_sql("REVOKE ALL ON pgoutbox.receipts FROM $name").await;
    let (code, text) = outbox.run_command("clean --keep 1ms");
    assert_eq!(code, 1, "{text}");
    let suggested_grant = text.split('`').find(|part| part.starts_with("GRANT")).unwrap();
    outbox.run_sql(suggested_grant).await;

    // The new type changes the text of the listed ID from `2` to `2.0`.
    outbox.run_sql("ALTER TABLE outbox ALTER id TYPE numeric(9, 1)").await;
    outbox.assert_exit_and_output("clean --keep 1ms", 0, &["without a receipt"]);
    assert_eq!(outbox.query_value("SELECT id FROM outbox").await, "2.0");
}

async fn column_conversions_keep_the_audit_or_move_the_receipt_horizon(server: Server) {
    let outbox = outbox_with_unaccounted_row(server).await;
    // A receipt identifies its row by the ID's text and the creation time. This conversion changes
    // neither.
    outbox.run_sql("ALTER TABLE outbox ALTER id TYPE integer").await;
    outbox.assert_exit_and_output("audit", 1, &["1 processed row without"]);
    outbox.assert_exit_and_output("audit --accept --reason test", 0, &[]);

    // Rounding the creation times invalidates the existing receipts, so the audit omits the table
    // until it has a new receipt horizon.
    outbox.run_sql("ALTER TABLE outbox ALTER created_at TYPE timestamptz(3)").await;
    outbox.assert_exit_and_output("audit", 0, &["is not audited"]);
    // Remove the column's time zone too, and start a relay, which sets the new horizon. The audit
    // must then report the missing time zone.
    outbox.run_sql("ALTER TABLE outbox ALTER created_at TYPE timestamp").await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.assert_exit_and_output("audit", 0, &["has no time zone"]);
}
