//! Progress is valid only on the server that it was read from.

use super::scene::{Scene, Verdict, advance_xid, delivers, equal, event};
use crate::support::{Proxy, Refusal, free_port};

scenarios!(
    a_lagging_standby_gets_no_progress_from_memory unless "ignore_incarnation",
    restored_state_has_published_nothing unless "trust_copies",
    a_skipped_row_with_a_foreign_xid_stays_skipped unless "ignore_horizon",
    edited_state_halts_until_it_is_accepted,
);

async fn a_lagging_standby_gets_no_progress_from_memory(mut scene: Scene) -> Verdict {
    let port = free_port();
    let name = scene.database.name().to_owned();
    scene.set("mode", "table");
    scene.admin(&["init"]);
    let hosts = format!(",127.0.0.1:{port}/{name}");
    scene.set(
        "url",
        scene.database.relay_url().strip_suffix(&format!("/{name}")).unwrap().to_owned() + &hosts,
    );
    let relay = scene.start().await;
    let standby = scene.postgres.start_standby(&[]).await;
    standby.promote().await;
    let promoted = standby.cluster().connect(&name).await;
    for statement in [event("outbox", 2), advance_xid(4000), event("outbox", 3)] {
        promoted.run(&statement).await;
    }
    scene.run(&advance_xid(2000)).await;
    scene.insert(1).await;
    delivers(&relay, &[1]).await?;
    let _proxy = Proxy::start_at(port, standby.cluster().port()).await;
    scene.postgres.kill();
    delivers(&relay, &[1, 2, 3]).await
}

/// The second restore repeats every OID of the first.
async fn restored_state_has_published_nothing(mut scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    scene.restore().await;
    scene.run(&advance_xid(2000)).await;
    scene.admin(&["recover", "--skip"]);
    scene.insert(1).await;
    scene.restore().await;
    equal(&scene.clean("outbox").await, &[1])?;
    Refusal::of(&scene.settings, &[]).await.says(1, &["a copy of the database", "1 row"]);
    scene.admin(&["recover"]);
    scene.insert(2).await;
    delivers(&scene.start().await, &[1, 2]).await
}

async fn a_skipped_row_with_a_foreign_xid_stays_skipped(mut scene: Scene) -> Verdict {
    scene.run(&[&event("outbox", 1), "UPDATE outbox SET xid = '2000'"].join(";")).await;
    scene.set("mode", "table");
    scene.admin(&["init", "--existing", "skip"]);
    scene.run(&advance_xid(2001)).await;
    scene.insert(2).await;
    delivers(&scene.start().await, &[2]).await
}

async fn edited_state_halts_until_it_is_accepted(scene: Scene) -> Verdict {
    scene.insert(1).await;
    scene.admin(&["init"]);
    scene.insert(2).await;
    scene.run("VACUUM (FULL, FREEZE) pgoutbox.relay").await;
    scene.admin(&["init"]);
    scene.run("UPDATE pgoutbox.relay SET timeline = timeline").await;
    let refusal = Refusal::of(&scene.settings, &[]).await.says(1, &["or a manual edit"]);
    assert!(
        refusal.fix.contains("send 2 rows: ") && refusal.fix.ends_with("send 1 row"),
        "{refusal:?}"
    );
    assert!(refusal.fix.contains("`--accept`"), "{refusal:?}");
    scene.admin(&["recover", "--accept"]);
    delivers(&scene.start().await, &[2]).await
}
