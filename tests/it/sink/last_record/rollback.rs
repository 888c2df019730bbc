//! Upgrades and rollbacks in the middle of a resend, and with a parked dead letter.

use std::env;
use std::path::PathBuf;

use serde_json::json;

use super::{Scene, XID};
use crate::support::Relay;

/// The last one without incomplete keys.
const RELEASE: &str = "c7366a4d";

/// Its binary and the current one, unless another release is selected.
fn programs(scene: &Scene) -> Option<[PathBuf; 2]> {
    let old = PathBuf::from(env::var("PGOUTBOX_RELEASES").unwrap()).join(RELEASE);
    let is_selected = ["", RELEASE].contains(&&*env::var("PGOUTBOX_RELEASE").unwrap_or_default());
    is_selected.then(|| [old, scene.outbox.settings.program.clone()])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn either_release_completes_a_resend_of_the_other() {
    for (sequence, command) in [
        ([1, 0, 0], "resend"),
        ([1, 0, 1], "resend --cancel"),
        ([0, 1, 1], "resend"),
        ([0, 1, 0], "resend --cancel"),
    ] {
        let mut scene = Scene::new("wal", XID).await;
        let Some(programs) = programs(&scene) else { return };
        scene.outbox.settings.program.clone_from(&programs[sequence[0]]);
        let mut relay = scene.delivered(40).await;
        scene.expect(0, "resend --all --rate 4 --no-wait", "");
        for (event, next) in [(8, sequence[1]), (20, sequence[2])] {
            scene.wait_for(event).await;
            relay.kill();
            scene.outbox.settings.program.clone_from(&programs[next]);
            relay = Relay::streaming(&scene.outbox.settings).await;
        }
        scene.expect(0, command, "");
        scene.outbox.settings.program.clone_from(&programs[1]);
        scene.assert_complete(40);
        assert!((1..=40).all(|n| scene.accepted.lock().contains(&n)));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn the_old_command_fails_for_an_incomplete_key_and_the_old_relay_keeps_it() {
    let mut scene = Scene::new("wal", XID).await;
    let Some([old, new]) = programs(&scene) else { return };
    let mut relay = scene.delivered(2).await;
    scene.respond(|n| if n == 2 { 422 } else { 204 });
    scene.outbox.settings.program = old;
    scene.expect(1, "resend --all", "1 key");
    relay.terminate().await;
    scene.init();
    let _relay = Relay::streaming(&scene.outbox.settings).await;
    scene.expect(0, "clean --keep 1ms", "2 rows");
    scene.outbox.settings.program = new;
    scene.expect(0, "resend --dismiss --reason test", "order/a");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn either_release_delivers_a_parked_dead_letter_of_the_other() {
    for first in [0, 1] {
        let mut scene = Scene::new("wal", XID).await;
        let Some(programs) = programs(&scene) else { return };
        scene.set("routes.0.dead_letter", json!({"path": "/dead"}));
        scene.respond_with_letters(|_| 422, 404);
        scene.outbox.settings.program.clone_from(&programs[first]);
        let mut relay = Relay::streaming(&scene.outbox.settings).await;
        scene.write([1]).await;
        scene.outbox.settle([1]).await;
        relay.terminate().await;
        scene.respond(|_| 422);
        scene.outbox.settings.program.clone_from(&programs[1 - first]);
        let _relay = scene.start();
        scene.outbox.settle([]).await;
        assert!(scene.server.read(0)[0].destination.contains("/dead"));
    }
}
