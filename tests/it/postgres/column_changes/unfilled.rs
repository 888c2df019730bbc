//! Tests rows in which neither the application nor the migration has filled a replacement column,
//! which here is a new column for the event's key. The original key column is `order_id`.
//!
//! The fixture's `write_events` commits one event for each of two keys, and its `migrate` does that
//! too after the migration. With [`Timing::RelayDown`], `begin_deployment` stops the relay and
//! writes a backlog. `end_deployment` starts the relay again, and checks the printed records.

use super::fixture::{Fixture, Mode, Timing};
use crate::admin::setup::check;
use crate::support::Server;

on_postgres!(
    a_streamed_row_with_only_the_old_key_needs_one_reload,
    a_computed_default_passes_for_a_key_with_a_warning,
    polling_waits_after_a_partial_copy_and_a_full_update,
);

/// The key moves from `order_id` to `job_id`, but the application then writes rows that have only
/// `order_id`. They are parked until a reload adds the proposed `former_columns`.
async fn a_streamed_row_with_only_the_old_key_needs_one_reload(server: Server) {
    let mut fixture = Fixture::new(server, Mode::Wal, Timing::RelayDown).await;
    fixture.start_without_parked_events().await;
    fixture.stop_relay().await;
    // While `written_columns` has this entry, the application also writes each key to `job_id`.
    // `/key` is the JSON pointer to the key in an event's record.
    fixture.written_columns.insert("job_id", "/key");
    fixture.migrate("ALTER TABLE $table ADD job_id text").await;
    fixture.replace_in_settings("order_id", "job_id");
    fixture.end_deployment().await;

    // These two events have only the old key, so they are parked.
    fixture.written_columns.remove("job_id");
    fixture.write_events().await;
    // The next two have the new key, but must not overtake the parked ones.
    fixture.written_columns.insert("job_id", "/key");
    fixture.write_events().await;
    fixture.wait_until_true("SELECT count(*) = 4 FROM pgoutbox.parked").await;

    let setting = "former_columns: {job_id: order_id}";
    let is_proposed = format!("SELECT bool_or(fix LIKE '%`{setting}`%') FROM pgoutbox.parked");
    fixture.wait_until_true(&is_proposed).await;
    fixture.paste_table_setting(setting);
    fixture.reload().await;
    // With the setting, further rows that have only the old key are delivered too.
    fixture.written_columns.remove("job_id");
    fixture.write_events().await;
    fixture.assert_settled().await;
}

/// The key column is dropped and added again, with a default that fills it in the unsent rows. The
/// relay cannot tell that value from a real key, so it sends it, and `check` warns.
async fn a_computed_default_passes_for_a_key_with_a_warning(server: Server) {
    let mut fixture = Fixture::new(server, Mode::Polling, Timing::RelayDown).await;
    fixture.start_without_parked_events().await;
    let backlog_start = fixture.expected.len();
    fixture.begin_deployment().await;
    // The backlog's rows will get the default as their key.
    for record in &mut fixture.expected[backlog_start..] {
        record["key"] = "computed".into();
        record["aggregate_id"] = "computed".into();
    }
    // This always yields `computed`, but `random()` makes PostgreSQL write it into every row.
    let volatile = "concat('computed', left(random()::text, 0))";
    fixture
        .migrate(&format!("ALTER TABLE $table DROP order_id, ADD order_id text DEFAULT {volatile}"))
        .await;

    let words = ["column `order_id`", "replaces an earlier column"];
    let fix = check(&fixture.settings).await.expect_finding_and_get_fix("warning", &words);
    assert!(fix.contains("`former_columns: {order_id: null}`"), "{fix}");
    fixture.end_deployment().await;
}

/// The migration copies the key to `job_id` in only some rows, and then updates all rows, so that
/// the others look newly written too. Their events must wait until `job_id` is filled in.
async fn polling_waits_after_a_partial_copy_and_a_full_update(server: Server) {
    // The spare column `note` saves the keys, and only the key `live` is copied back from it.
    let migration = "UPDATE $table SET note = order_id;
                     ALTER TABLE $table DROP order_id, ADD job_id text;
                     UPDATE $table SET job_id = note WHERE note = 'live';
                     UPDATE $table SET region = region";
    let mut fixture = Fixture::new(server, Mode::Polling, Timing::RelayDown).await;
    fixture.start_without_parked_events().await;
    fixture.begin_deployment().await;
    fixture.switch_writes("order_id", "job_id");
    fixture.migrate(migration).await;
    let fix = fixture.end_deployment_with_hold("has no column `order_id` any more").await;
    fixture.apply_fix(&fix).await;

    fixture.wait_for_status("fill in `job_id`").await;
    fixture.migrate("UPDATE $table SET job_id = coalesce(note, job_id)").await;
    fixture.assert_settled().await;
}
