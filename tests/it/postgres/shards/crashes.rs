//! The checker while the count changes, and relays and `reshard` are killed.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{Scene, Set, orders, wait_all};
use crate::support::{Reader, Relay, Server, sized, wait_until};

on_postgres!(
    killed_resharding_loses_and_reorders_nothing_in_wal_mode,
    killed_resharding_loses_and_reorders_nothing_when_polling,
);

async fn killed_resharding_loses_and_reorders_nothing_in_wal_mode(server: Server) {
    reshard_with_kills(Scene::new(server, "wal").await).await;
}

async fn killed_resharding_loses_and_reorders_nothing_when_polling(server: Server) {
    reshard_with_kills(Scene::new(server, "table").await).await;
}

/// From 1 to 4, 3 and 1 shards. The seed of the workload also selects the kills.
async fn reshard_with_kills(scene: Scene) {
    scene.topics.create("order", 3, 1, &[]).await;
    let workload = orders();
    let mut random = StdRng::seed_from_u64(workload.seed);
    let mut old = scene.init(1);
    let mut old_relays = old.streaming().await;
    let load = workload.start(&scene.database).await;
    let mut reader = Reader::new(&scene.topics);
    for count in [4, 3, 1] {
        let (new, mut new_relays) = (scene.set(count), Vec::new());
        let state = format!("state {}", scene.slot(0, count));
        for _ in 0..sized(3, 8) {
            kill_reshard(&scene, &new, &mut random).await;
            restart_one(&old, &mut old_relays, &mut random);
            if !new_relays.is_empty() {
                restart_one(&new, &mut new_relays, &mut random);
            } else if scene.objects().await.contains(&state) {
                new_relays = new.start_all();
            }
        }
        scene.reshard(&new).await;
        scene.assert_only(&new).await;
        if new_relays.is_empty() {
            new_relays = new.start_all();
        }
        // The old relays still run, and must not deliver.
        for _ in 0..sized(2, 5) {
            let seen = reader.read_to_end().len();
            reader.read_count(seen + random.random_range(1..60));
            restart_one(&new, &mut new_relays, &mut random);
        }
        wait_all(&mut new_relays, "streaming").await;
        old = new;
        old_relays = new_relays;
    }
    scene.assert_delivered(&load.stop().await);
}

/// Kills `reshard` a few probes after a random line of its output, unless it finishes first.
async fn kill_reshard(scene: &Scene, to: &Set, random: &mut StdRng) {
    let lines = random.random_range(0..4);
    let mut probes = random.random_range(0..20);
    let mut reshard = scene.start_reshard(to);
    wait_until("the moment to kill `reshard`", async || {
        if let Some(status) = reshard.ended() {
            assert!(status.success(), "{}", reshard.whole_log());
            return Some(());
        }
        probes -= i32::from(reshard.log().lines().count() >= lines);
        (probes < 0).then_some(())
    })
    .await;
    reshard.kill();
}

fn restart_one(set: &Set, relays: &mut [Relay], random: &mut StdRng) {
    let index = random.random_range(0..set.count);
    let relay = &mut relays[usize::from(index)];
    relay.kill();
    *relay = set.start(index);
}
