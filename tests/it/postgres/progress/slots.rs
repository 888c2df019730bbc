//! Slots that are replaced, drained or kept.

use serde_json::json;

use super::scene::{Scene, Verdict, delivers, equal, event, message};
use crate::support::{Refusal, Relay};

scenarios!(
    a_slot_recreated_after_a_crash_is_backfilled unless "trust_slot",
    a_switch_to_polling_drains_the_slot unless "drop_undrained",
    undelivered_messages_survive_recover_and_a_refused_switch,
    an_adopted_slot_is_drained_before_polling,
    recover_replaces_an_earlier_request,
    recover_from_a_later_snapshot_does_not_overtake_the_slot,
    recover_refuses_to_exclude_an_ambiguous_id,
);

const CREATE_SLOT: &str = "SELECT pg_create_logical_replication_slot('$name', 'pgoutput')";

async fn a_slot_recreated_after_a_crash_is_backfilled(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let mut relay = scene.start().await;
    scene.fill(1).await;
    relay.wait_printed(1).await;
    relay.kill();
    scene.insert(1).await;
    scene.database.drop_slots().await;
    scene.run(CREATE_SLOT).await;
    let (is_droppable, _) = scene.try_as(&scene.settings, &["drop", "--dry-run"]);
    scene.insert(2).await;
    let mut relay = scene.start().await;
    delivers(&relay, &[1, 2]).await?;
    assert!(!is_droppable);
    relay
        .wait_status("the replaced slot", |it| {
            it["monitor"]["gaps"].to_string().contains("acknowledge")
        })
        .await;
    scene.admin(&["recover"]);
    relay.wait_status("no gap", |it| it["monitor"]["gaps"] == json!([])).await;
    Ok(())
}

async fn a_switch_to_polling_drains_the_slot(mut scene: Scene) -> Verdict {
    scene.run("ALTER TABLE outbox DROP xid").await;
    scene.admin(&["init"]);
    scene.run(&[&event("outbox", 1), "DELETE FROM outbox", &event("outbox", 2)].join(";")).await;
    scene.run("ALTER TABLE outbox ADD xid xid8, ALTER xid SET DEFAULT pg_current_xact_id()").await;
    scene.set("mode", "table");
    scene.admin(&["init"]);
    let relay = scene.start().await;
    scene.wait_for("NOT EXISTS (TABLE pg_replication_slots)").await;
    scene.insert(3).await;
    delivers(&relay, &[1, 2, 3]).await
}

async fn undelivered_messages_survive_recover_and_a_refused_switch(mut scene: Scene) -> Verdict {
    let polling = scene.settings.clone().with("source.postgres.mode", "table");
    scene.set("messages", json!([{"prefix": "outbox"}]));
    scene.admin(&["init"]);
    scene.run(&[&message(1), "ALTER PUBLICATION $name OWNER TO $name"].join(";")).await;
    scene.admin(&["recover"]);
    Refusal::of(&polling, &[]).await.says(1, &["must be drained"]);
    let relay = scene.start().await;
    scene.run(&message(2)).await;
    delivers(&relay, &[1, 2]).await
}

async fn an_adopted_slot_is_drained_before_polling(mut scene: Scene) -> Verdict {
    scene.run(CREATE_SLOT).await;
    scene.insert(1).await;
    scene.admin(&["init"]);
    scene.set("mode", "table");
    scene.admin(&["init"]);
    equal(&scene.clean("outbox").await, &[1])?;
    scene.insert(2).await;
    delivers(&scene.start().await, &[1, 2]).await
}

async fn recover_replaces_an_earlier_request(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.insert(1).await;
    let snapshot = scene.sql.value("SELECT pg_current_snapshot()").await.unwrap();
    scene.insert(2).await;
    let id = scene.sql.value("SELECT id FROM outbox WHERE seq = 2").await.unwrap();
    scene.admin(&["recover", "--without", &id]);
    scene.admin(&["recover", "--skip"]);
    scene.admin(&["recover", "--from", &snapshot]);
    scene.insert(3).await;
    delivers(&Relay::start(&scene.settings), &[2, 3]).await
}

async fn recover_refuses_to_exclude_an_ambiguous_id(mut scene: Scene) -> Verdict {
    scene.run("CREATE TABLE outbox_2 (LIKE outbox INCLUDING ALL)").await;
    scene.set("tables", json!(["public.outbox*"]));
    scene.admin(&["init"]);
    scene.run(&[&event("outbox", 1), "INSERT INTO outbox_2 TABLE outbox"].join(";")).await;
    let id = scene.sql.value("SELECT id FROM outbox").await.unwrap();
    let (is_ok, output) = scene.try_as(&scene.settings, &["recover", "--without", &id]);
    equal(&(is_ok, output.contains("`public.outbox_2`")), &(false, true))
}

async fn recover_from_a_later_snapshot_does_not_overtake_the_slot(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.insert(1).await;
    let snapshot = scene.sql.value("SELECT pg_current_snapshot()").await.unwrap();
    scene.insert(2).await;
    scene.admin(&["recover", "--from", &snapshot]);
    delivers(&scene.start().await, &[1, 2]).await
}
