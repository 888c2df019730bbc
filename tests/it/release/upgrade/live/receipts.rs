//! Receipts and horizons across an upgrade, a rollback and a second upgrade.

use serde_json::{Value, json};

use crate::release::upgrade::deployment::{json_of, traced_state};
use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, wait_until};

scenarios! {
    stay_valid_and_required: 2, wal = Wal, polling = Polling;
}

const HORIZONS: &str = "\
SELECT jsonb_path_query_array(resend, '$.tables.*.horizon.horizon') || (resend #> '{receipts,horizon}')
FROM pgoutbox.relay WHERE slot LIKE '%/state' AND polled::jsonb -> 'version' = '2'";

async fn stay_valid_and_required(mut it: Scenario) {
    if !it.release.has_receipts() {
        return;
    }
    it.sql(
        "ALTER TABLE app.outbox ALTER created_at SET DEFAULT now();
         ALTER TABLE app.outbox2 DROP created_at, ADD inserted_at timestamptz NOT NULL DEFAULT now()",
    )
    .await;
    let retention = json!({"keep": "1h", "column": "inserted_at"});
    it.set_tables(json!(["app.outbox", {"table": "app.outbox2", "retention": retention}]));
    it.init(&it.released(), &[]);
    it.stop(Relay::streaming(&it.released()).await, "TERM").await;
    let original = horizons(&it).await;
    assert_eq!(original.len(), 3, "{original:?}");

    for (n, settings) in (1..).zip([it.released(), it.current(), it.released(), it.current()]) {
        it.write("outbox", "live", n..=n).await;
        it.write("outbox2", "live", 100 + n..=100 + n).await;
        let mut relay = Relay::streaming(&settings).await;
        it.init(&settings, &[]);
        it.wait_delivered(&mut relay).await;
        wait_until("the audit to compare every row", async || {
            (json_of(&settings, "audit", &[])["compared"] == it.expected.len()).then_some(())
        })
        .await;
        it.stop(relay, "TERM").await;
        assert_eq!(horizons(&it).await, original, "run {n}");
        assert_eq!(json_of(&settings, "audit", &[])["unaccounted"], json!([]), "run {n}");
        for id in it.expected.keys() {
            assert_eq!(traced_state(&settings, &id.to_string()), "delivered", "run {n}, ID {id}");
        }
    }
    assert_eq!(it.delivered.len(), it.expected.len());

    it.sql("DELETE FROM pgoutbox.receipts").await;
    let audit = json_of(&it.current(), "audit", &[]);
    assert_eq!(audit["unaccounted"].as_array().unwrap().len(), it.expected.len(), "{audit}");
}

async fn horizons(it: &Scenario) -> Vec<Value> {
    serde_json::from_str(&it.database.sql().value(HORIZONS).await.unwrap()).unwrap()
}
