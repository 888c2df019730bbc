//! Settings that the relay's sessions inherit from the database, and sequences that hand out blocks.

use super::scene::{Scene, Verdict, delivers, equal, event};
use crate::support::{Relay, typed};

scenarios!(
    a_poll_that_waits_for_a_rewrite_loses_nothing,
    marking_fails_no_serializable_writer,
    polling_overrides_the_defaults_of_the_database,
    a_sequence_that_hands_out_blocks_is_reported,
);

async fn a_poll_that_waits_for_a_rewrite_loses_nothing(mut scene: Scene) -> Verdict {
    scene.run("ALTER TABLE outbox ADD attempts integer").await;
    scene.run("ALTER DATABASE $name SET default_transaction_isolation = 'repeatable read'").await;
    scene.set("mode", "table");
    scene.admin(&["init"]);
    let relay = scene.start().await;
    relay.signal("STOP");
    scene.insert(1).await;
    let migration = scene.begin("ALTER TABLE outbox ALTER attempts TYPE bigint").await;
    relay.signal("CONT");
    // On the server, because a poll waits only 100 ms for its lock.
    let until_a_poll_waits = "DO $$ BEGIN LOOP
        PERFORM pg_stat_clear_snapshot();
        EXIT WHEN EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'pgoutbox:orders' AND wait_event_type = 'Lock');
        END LOOP; END $$";
    migration.run(&format!("{until_a_poll_waits}; COMMIT")).await;
    scene.insert(2).await;
    delivers(&relay, &[1, 2]).await
}

async fn marking_fails_no_serializable_writer(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.run("ALTER DATABASE $name SET default_transaction_isolation = 'serializable'").await;
    scene.admin(&["init"]);
    scene.insert(1).await;
    let writer = scene.begin("SELECT count(*) FROM outbox").await;
    let relay = scene.start().await;
    scene.wait_for("SELECT count(processed_at) = 1 FROM outbox").await;
    let written = writer.try_run(&format!("{}; COMMIT", event("outbox", 2))).await;
    written.map_err(|error| format!("{error:?}"))?;
    delivers(&relay, &[1, 2]).await
}

async fn polling_overrides_the_defaults_of_the_database(mut scene: Scene) -> Verdict {
    scene.set("mode", "table");
    scene.admin(&["init"]);
    scene.insert(1).await;
    for setting in ["default_transaction_read_only", "quote_all_identifiers"] {
        scene.run(&format!("ALTER DATABASE $name SET {setting} = on")).await;
    }
    let relay = scene.start().await;
    scene.wait_published().await;
    delivers(&relay, &[1]).await
}

async fn a_sequence_that_hands_out_blocks_is_reported(mut scene: Scene) -> Verdict {
    scene.set("mode", "table");
    scene.admin(&["init"]);
    for (change, cause) in [("CACHE 20", "CACHE 20"), ("INCREMENT BY 50", "INCREMENT BY 50")] {
        scene.run(&format!("ALTER SEQUENCE outbox_seq_seq {change}")).await;
        let report = check(&scene);
        let (_, rest) = report.split_once(cause).ok_or(report.clone())?;
        let fix = rest.split_once("fix:").ok_or(report.clone())?.1;
        scene.run(&typed(fix)[0]).await;
        equal(&check(&scene).contains("out of order"), &false)?;
    }
    // Two application instances take turns with their blocks.
    for (n, seq) in [(1, 51), (2, 1), (3, 52)] {
        scene
            .run(&format!(
                "{}; UPDATE outbox SET seq = {seq} WHERE payload = '{n}'",
                event("outbox", n)
            ))
            .await;
    }
    delivers(&scene.start().await, &[1, 2, 3]).await
}

fn check(scene: &Scene) -> String {
    Relay::follow(&scene.settings, "pgoutbox check")
}
