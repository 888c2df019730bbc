//! Tests polling with unusual database defaults, which the relay's SQL sessions must override, and with a sequence that
//! hands out blocks of values, so that the order column does not follow the insert order.
//!
//! The fixture's outbox has the order column `seq` and the transaction ID column `xid`. Event `n` has the payload `n`,
//! and all numbered events belong to one aggregate.
//! In SQL, `$name` stands for the shared name of the test's database, relay role, slot and publication.

use super::scene::{Scene, Verdict, delivers, equal, event};
use crate::support::{Relay, typed};

scenarios!(
    a_poll_that_waits_for_a_rewrite_loses_nothing,
    marking_fails_no_serializable_writer,
    polling_overrides_the_defaults_of_the_database,
    a_sequence_that_hands_out_blocks_is_reported,
);

/// Under REPEATABLE READ, a poll whose snapshot precedes a table rewrite would see an empty table, and miss event 1.
async fn a_poll_that_waits_for_a_rewrite_loses_nothing(mut fixture: Scene) -> Verdict {
    fixture.run("ALTER TABLE outbox ADD attempts integer").await;
    fixture.run("ALTER DATABASE $name SET default_transaction_isolation = 'repeatable read'").await;
    fixture.set("mode", "table");
    fixture.admin(&["init"]);
    let relay = fixture.start().await;

    relay.signal("STOP");
    fixture.insert(1).await;
    let migration = fixture.begin("ALTER TABLE outbox ALTER attempts TYPE bigint").await;
    relay.signal("CONT");

    // The loop runs on the server, because a poll waits only 100 ms for its lock and a client could miss that.
    let until_a_poll_waits = "DO $$ BEGIN LOOP
        PERFORM pg_stat_clear_snapshot();
        EXIT WHEN EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'pgoutbox:orders' AND wait_event_type = 'Lock');
        END LOOP; END $$";
    migration.run(&format!("{until_a_poll_waits}; COMMIT")).await;
    fixture.insert(2).await;
    delivers(&relay, &[1, 2]).await
}

async fn marking_fails_no_serializable_writer(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.run("ALTER DATABASE $name SET default_transaction_isolation = 'serializable'").await;
    fixture.admin(&["init"]);
    fixture.insert(1).await;
    let writer = fixture.begin("SELECT count(*) FROM outbox").await;
    let relay = fixture.start().await;
    fixture.wait_for("SELECT count(processed_at) = 1 FROM outbox").await;
    let written = writer.try_run(&format!("{}; COMMIT", event("outbox", 2))).await;
    written.map_err(|error| format!("{error:?}"))?;
    delivers(&relay, &[1, 2]).await
}

async fn polling_overrides_the_defaults_of_the_database(mut fixture: Scene) -> Verdict {
    fixture.set("mode", "table");
    fixture.admin(&["init"]);
    fixture.insert(1).await;
    for setting in ["default_transaction_read_only", "quote_all_identifiers"] {
        fixture.run(&format!("ALTER DATABASE $name SET {setting} = on")).await;
    }
    let relay = fixture.start().await;
    fixture.wait_published().await;
    delivers(&relay, &[1]).await
}

async fn a_sequence_that_hands_out_blocks_is_reported(mut fixture: Scene) -> Verdict {
    fixture.set("mode", "table");
    fixture.admin(&["init"]);

    // `check` names each cause, and its fix removes the warning.
    for (change, cause) in [("CACHE 20", "CACHE 20"), ("INCREMENT BY 50", "INCREMENT BY 50")] {
        fixture.run(&format!("ALTER SEQUENCE outbox_seq_seq {change}")).await;
        let report = check(&fixture);
        let (_, rest) = report.split_once(cause).ok_or(report.clone())?;
        let (_, fix) = rest.split_once("fix:").ok_or(report.clone())?;
        fixture.run(&typed(fix)[0]).await;
        equal(&check(&fixture).contains("out of order"), &false)?;
    }

    // Simulate two application instances that alternate, with blocks that start at 51 and at 1.
    for (n, seq) in [(1, 51), (2, 1), (3, 52)] {
        fixture
            .run(&format!(
                "{}; UPDATE outbox SET seq = {seq} WHERE payload = '{n}'",
                event("outbox", n)
            ))
            .await;
    }
    delivers(&fixture.start().await, &[1, 2, 3]).await
}

fn check(fixture: &Scene) -> String {
    Relay::follow(&fixture.settings, "pgoutbox check")
}
