//! Tests that receipts stay valid, and receipt horizons stay unchanged, across an upgrade, a
//! rollback and a second upgrade.
//!
//! `json_output` runs a command and parses its JSON report. In that of the audit, `unaccounted`
//! lists the processed rows that lack a receipt. `traced_state` returns the state that
//! `pgoutbox trace` reports for an event.

use serde_json::{Value, json};

use crate::release::upgrade::deployment::{json_output, traced_state};
use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, wait_until};

scenarios! {
    receipts_stay_valid_and_required: wal = Wal, polling = Polling;
}

/// Selects a JSON array of the receipt horizon of each table, followed by the relay's own. Version
/// 2 of the state format has an extra row, whose slot name ends with `/state`. That row reuses two
/// columns for JSON that is unrelated to their names: `polled` has the format version, and `resend`
/// has the horizons.
const RECEIPT_HORIZONS_QUERY: &str = "\
SELECT jsonb_path_query_array(resend, '$.tables.*.horizon.horizon') || (resend #> '{receipts,horizon}')
FROM pgoutbox.relay WHERE slot ~ '^[^/]+/state$' AND polled::jsonb -> 'version' = '2'";

async fn receipts_stay_valid_and_required(mut scenario: Scenario) {
    // A receipt depends on its row's creation time. `app.outbox` has that time in the default
    // column, `created_at`, and `app.outbox2` in the column that its `retention` setting names.
    scenario.run_sql(
        "ALTER TABLE app.outbox ALTER created_at SET DEFAULT now();
         ALTER TABLE app.outbox2 DROP created_at, ADD inserted_at timestamptz NOT NULL DEFAULT now()",
    )
    .await;
    let retention = json!({"keep": "1h", "column": "inserted_at"});
    scenario.set_tables(json!(["app.outbox", {"table": "app.outbox2", "retention": retention}]));
    scenario.init(&scenario.released_settings(), &[]);
    // Start and stop the release once, and take the horizons that it leaves as the reference.
    scenario.stop(Relay::streaming(&scenario.released_settings()).await, "TERM").await;
    let original = receipt_horizons(&scenario).await;
    // There is one horizon for each of the two tables, and one for the relay.
    assert_eq!(original.len(), 3, "{original:?}");

    // The release and the current binary take turns. In run `n`, the relay delivers event `n` from
    // the first table and event `100 + n` from the second.
    for (n, settings) in (1..).zip([
        scenario.released_settings(),
        scenario.current_settings(),
        scenario.released_settings(),
        scenario.current_settings(),
    ]) {
        scenario.insert_events("outbox", "live", n..=n).await;
        scenario.insert_events("outbox2", "live", 100 + n..=100 + n).await;
        let mut relay = Relay::streaming(&settings).await;
        scenario.init(&settings, &[]);
        scenario.wait_delivered(&mut relay).await;
        wait_until("the audit to compare every row", async || {
            (json_output(&settings, "audit", &[])["compared"] == scenario.expected.len())
                .then_some(())
        })
        .await;
        scenario.stop(relay, "TERM").await;

        assert_eq!(receipt_horizons(&scenario).await, original, "run {n}");
        assert_eq!(json_output(&settings, "audit", &[])["unaccounted"], json!([]), "run {n}");
        for id in scenario.expected.keys() {
            assert_eq!(traced_state(&settings, &id.to_string()), "delivered", "run {n}, ID {id}");
        }
    }
    assert_eq!(scenario.delivered.len(), scenario.expected.len());

    // No row has become exempt: without the receipts, the audit reports every one.
    scenario.run_sql("DELETE FROM pgoutbox.receipts").await;
    let audit = json_output(&scenario.current_settings(), "audit", &[]);
    assert_eq!(audit["unaccounted"].as_array().unwrap().len(), scenario.expected.len(), "{audit}");
}

async fn receipt_horizons(scenario: &Scenario) -> Vec<Value> {
    serde_json::from_str(&scenario.database.sql().value(RECEIPT_HORIZONS_QUERY).await.unwrap())
        .unwrap()
}
