//! Tests polling with unusual database defaults, which the relay's SQL sessions must override, and
//! with a sequence that hands out blocks of values, so that the order column does not follow the
//! insert order.

use super::fixture::{
    COMMIT_WHEN_A_POLL_WAITS, Fixture, ScenarioResult, expect_equal, expect_first_deliveries,
    insert_event_sql,
};
use crate::support::{Relay, code_spans};

scenarios!(
    a_poll_that_waits_for_a_rewrite_loses_nothing,
    marking_causes_no_serialization_failure_in_a_writer,
    polling_overrides_the_defaults_of_the_database,
    a_sequence_that_hands_out_blocks_is_reported,
);

/// Under REPEATABLE READ, a poll whose snapshot precedes a table rewrite would see an empty table,
/// and miss event 1.
async fn a_poll_that_waits_for_a_rewrite_loses_nothing(mut fixture: Fixture) -> ScenarioResult {
    fixture.run_sql("ALTER TABLE outbox ADD attempts integer").await;
    fixture
        .run_sql("ALTER DATABASE $name SET default_transaction_isolation = 'repeatable read'")
        .await;
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;

    // Suspend the relay, so that it cannot read event 1 before the rewrite has locked the table.
    relay.signal("STOP");
    fixture.insert_event(1).await;
    let migration = fixture.open_transaction("ALTER TABLE outbox ALTER attempts TYPE bigint").await;
    relay.signal("CONT");
    migration.run(COMMIT_WHEN_A_POLL_WAITS).await;
    fixture.insert_event(2).await;
    expect_first_deliveries(&relay, &[1, 2]).await
}

/// The writer reads the row that the relay then marks, and inserts a row that the relay's reads
/// would have matched. If the relay inherited SERIALIZABLE, that cycle could abort the writer.
async fn marking_causes_no_serialization_failure_in_a_writer(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.poll_by_status_column().await;
    fixture
        .run_sql("ALTER DATABASE $name SET default_transaction_isolation = 'serializable'")
        .await;
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    let writer = fixture.open_transaction("SELECT count(*) FROM outbox").await;
    let relay = fixture.start_relay().await;
    fixture.wait_for_sql("SELECT count(processed_at) = 1 FROM outbox").await;
    let written = writer.try_run(&format!("{}; COMMIT", insert_event_sql("outbox", 2))).await;
    written.map_err(|error| format!("{error:?}"))?;
    expect_first_deliveries(&relay, &[1, 2]).await
}

async fn polling_overrides_the_defaults_of_the_database(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    for setting in ["default_transaction_read_only", "quote_all_identifiers"] {
        fixture.run_sql(&format!("ALTER DATABASE $name SET {setting} = on")).await;
    }
    let relay = fixture.start_relay().await;
    fixture.wait_processed().await;
    expect_first_deliveries(&relay, &[1]).await
}

async fn a_sequence_that_hands_out_blocks_is_reported(mut fixture: Fixture) -> ScenarioResult {
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);

    // `check` names each cause, and its fix removes the warning.
    for (change, cause) in [("CACHE 20", "CACHE 20"), ("INCREMENT BY 50", "INCREMENT BY 50")] {
        fixture.run_sql(&format!("ALTER SEQUENCE outbox_seq_seq {change}")).await;
        let report = check_output(&fixture);
        let (_, rest) = report.split_once(cause).ok_or(report.clone())?;
        let (_, fix) = rest.split_once("fix:").ok_or(report.clone())?;
        fixture.run_sql(&code_spans(fix)[0]).await;
        expect_equal(&check_output(&fixture).contains("out of order"), &false)?;
    }

    // Simulate two application instances that alternate, with blocks of sequence values that start
    // at 51 and at 1. The fix for `INCREMENT BY` has added a serial column. The relay must
    // order by that column, because `seq` would put event 2 first.
    for (n, seq) in [(1, 51), (2, 1), (3, 52)] {
        fixture
            .run_sql(&format!(
                "{}; UPDATE outbox SET seq = {seq} WHERE payload = '{n}'",
                insert_event_sql("outbox", n)
            ))
            .await;
    }
    expect_first_deliveries(&fixture.start_relay().await, &[1, 2, 3]).await
}

fn check_output(fixture: &Fixture) -> String {
    Relay::run_command_line(&fixture.settings, "pgoutbox check")
}
