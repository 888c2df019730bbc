//! Tests migrations that add or replace columns without leaving any value in doubt, so that the
//! relay must not hold an event.
//!
//! The outbox starts with its key in `order_id`. `begin_deployment` and each migration write
//! events. `written_columns` maps each column that those events fill to a JSON pointer, which says
//! where its value is in the expected record. `end_deployment` starts the relay if it is down, and
//! compares the delivered records with the expected ones. `finish` compares the parked, scheduled
//! and resent events. In a migration, `$table` stands for the outbox and for its schedule table.

use serde_json::json;

use super::fixture::{Fixture, Mode, TRACE_HEADER, Timing};
use crate::support::Server;

in_each_mode!(
    an_optional_header_column_is_added_and_renamed_in_one_tenant,
    a_key_and_an_id_are_replaced_without_a_hold,
);
on_postgres!(a_copied_null_does_not_suspend_polling);

async fn an_optional_header_column_is_added_and_renamed_in_one_tenant(mut fixture: Fixture) {
    fixture.add_other_tenant().await;
    fixture.set("routes.0.trace_context", json!({"column": "trace", "optional": true}));
    fixture.start().await;

    fixture.begin_deployment().await;
    fixture.written_columns.insert("trace", TRACE_HEADER);
    fixture.migrate("ALTER TABLE $table ADD trace text").await;
    fixture.end_deployment().await;
    // Restart the relay. It describes every table when it starts, so it then knows the new column.
    fixture.stop_relay().await;
    fixture.write_events().await;
    fixture.end_deployment().await;

    fixture.begin_deployment().await;
    fixture.rename(&[("trace", "span")]).await;
    fixture.end_deployment().await;
    fixture.finish().await;
}

async fn a_key_and_an_id_are_replaced_without_a_hold(mut fixture: Fixture) {
    // Expand: the application writes the key to both columns. An event that was parked before this
    // would lack the new one.
    fixture.start_without_parked_events().await;
    fixture.begin_deployment().await;
    fixture.written_columns.insert("job_id", "/key");
    fixture
        .migrate("ALTER TABLE $table ADD job_id text; UPDATE $table SET job_id = order_id")
        .await;
    fixture.end_deployment().await;
    fixture.park_one_key().await;

    // Contract: the relay switches to the new column, and the old one is dropped.
    fixture.begin_deployment().await;
    fixture.replace_in_settings("order_id", "job_id");
    fixture.reload().await;
    fixture.written_columns.remove("order_id");
    fixture.migrate("ALTER TABLE $table DROP order_id").await;
    fixture.end_deployment().await;

    let widen_id = "ALTER TABLE $table ADD wide_id bigint;
                    UPDATE $table SET wide_id = id;
                    ALTER TABLE $table DROP id;
                    ALTER TABLE $table RENAME wide_id TO id";
    fixture.begin_deployment().await;
    fixture.migrate(widen_id).await;
    // Dropping the old `id` has also dropped the primary key.
    fixture.sql.run("ALTER TABLE outbox ADD PRIMARY KEY (id)").await;
    fixture.end_deployment().await;
    fixture.finish().await;
}

/// Some undelivered rows have NULL in the header column `region`, which a migration then copies to
/// a replacement column. The relay must not take those NULLs for lost values.
async fn a_copied_null_does_not_suspend_polling(server: Server) {
    let mut fixture = Fixture::new(server, Mode::Polling, Timing::RelayDown).await;
    fixture.start_without_parked_events().await;
    fixture.begin_deployment().await;
    fixture.written_columns.remove("region");
    fixture.write_events().await;

    let replace_region = "ALTER TABLE $table ADD zone text;
                          UPDATE $table SET zone = region;
                          ALTER TABLE $table DROP region;
                          ALTER TABLE $table RENAME zone TO region";
    fixture.written_columns.insert("region", "/headers/area");
    fixture.migrate(replace_region).await;
    fixture.end_deployment().await;
}
