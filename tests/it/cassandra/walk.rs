//! Seeded faults under load, judged against the writer's own record. `CHAOS_SEED` selects the seed.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use scylla::client::session_builder::SessionBuilder;
use serde_json::json;
use time::OffsetDateTime;
use tokio::time::sleep;

use super::scene::{Scene, command, first_numbers, succeeds};
use crate::support::{Keyspace, OutboxRow, PrivateCassandra, Relay, sized, wait_until};

const KEYS: u32 = 13;
const DELAY: Duration = Duration::from_secs(1);
const LAST_SWEEP: Duration = Duration::from_secs(8);
/// The writer slows down after this many acknowledged rows, so that a slow machine does not get several times the work.
const FULL_PACE_ROWS: usize = 3000;

/// How old each row's offset was when its insert was acknowledged; `None` if that failed.
type Ages = Vec<Option<Duration>>;

/// One row in twenty is later than the delay.
async fn write(keyspace: Keyspace, mut rng: StdRng, stop: Arc<AtomicBool>) -> Ages {
    let mut ages = Ages::new();
    let mut acknowledged = 0;
    while !stop.load(Ordering::Relaxed) {
        let n = u32::try_from(ages.len()).unwrap();
        let stall = if rng.random_ratio(1, 20) { rng.random_range(1500..4000) } else { 0 };
        let time = OffsetDateTime::now_utc() - Duration::from_millis(stall);
        let result = keyspace.try_insert(&OutboxRow::at(n, n % KEYS, time)).await;
        if result.is_ok() {
            acknowledged += 1;
        }
        ages.push(result.ok().map(|()| (OffsetDateTime::now_utc() - time).unsigned_abs()));
        let pause_ms = if acknowledged < FULL_PACE_ROWS { 10 } else { sized(40, 10) };
        sleep(Duration::from_millis(pause_ms)).await;
    }
    ages
}

async fn holder(relays: &mut [Relay; 2]) -> usize {
    wait_until("a lease holder", async || {
        for (index, relay) in relays.iter_mut().enumerate() {
            assert!(relay.ended().is_none(), "a relay exited");
            if relay.state().await.as_deref() == Some("streaming") {
                return Some(index);
            }
        }
        None
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_freezes_a_node_restart_and_late_writers_lose_nothing() {
    let seed = std::env::var("CHAOS_SEED").ok().and_then(|it| it.parse().ok()).unwrap_or(1);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut node = PrivateCassandra::start("").await;
    let mut scene =
        Scene::on(Keyspace::create_on(&node.address(), "'dc1': 1", SessionBuilder::new()).await)
            .await;
    scene.settings = scene
        .with("delay", format!("{}s", DELAY.as_secs()))
        .with("source.cassandra.sweeps", json!(["1s", format!("{}s", LAST_SWEEP.as_secs())]))
        .with("source.cassandra.lease", "2s");
    succeeds(&scene.settings, "init --create-table");
    let settings = [scene.settings.clone(), scene.settings.clone().with_free_http_port()];
    let mut relays = settings.each_ref().map(Relay::start);
    let stop = Arc::new(AtomicBool::new(false));
    let writer =
        tokio::spawn(write(scene.keyspace.clone(), StdRng::seed_from_u64(seed), Arc::clone(&stop)));

    // The node restarts halfway, in a round that has no other fault.
    let kills = sized(30, 50);
    for kill in 0..kills {
        let mut victim = holder(&mut relays).await;
        match kill % 10 {
            3 => {
                relays[victim].signal("STOP");
                relays[1 - victim].wait_state("streaming").await;
                relays[victim].signal("CONT");
                victim = 1 - victim;
            }
            5 => drop(command(&settings[victim], "resend --no-wait --since 10s --key k1")),
            6 => drop(command(&settings[victim], "resend --cancel --force --no-wait")),
            8 => drop(command(&settings[victim], "resend --no-wait --since 10s --only")),
            9 => {
                let text = command(&settings[victim], "audit").1;
                assert!(!text.contains("does not read"), "seed {seed}: {text}");
            }
            7 => drop(command(&settings[victim], "clean --keep 1m")),
            _ if kill == kills / 2 - 1 => node.restart().await,
            _ => {}
        }
        sleep(Duration::from_millis(rng.random_range(0..1500))).await;
        relays[victim].kill();
        relays[victim] = Relay::start(&settings[victim]);
    }
    stop.store(true, Ordering::Relaxed);
    let ages = writer.await.unwrap();

    let within = |limit: Duration| -> HashSet<u32> {
        (0..)
            .zip(&ages)
            .filter(|(_, age)| age.is_some_and(|age| age < limit))
            .map(|(n, _)| n)
            .collect()
    };
    let owed = within(DELAY + LAST_SWEEP);
    let punctual = within(DELAY);
    let mut missing = owed.clone();
    let mut seen = 0;
    let records = scene.reader.read_until(&format!("every row of seed {seed}"), |records| {
        for record in &records[seen..] {
            missing.remove(&super::scene::number(record));
        }
        seen = records.len();
        missing.is_empty()
    });
    let numbers = first_numbers(records);
    let mut newest = HashMap::new();
    for n in numbers.iter().filter(|n| punctual.contains(n)) {
        let before = newest.insert(n % KEYS, n);
        assert!(before < Some(n), "seed {seed}: event {n} came after {before:?}");
    }
    let marked = records.iter().filter(|it| it.header("pgoutbox-late").is_some()).count();
    assert!(
        numbers.iter().all(|n| (*n as usize) < ages.len()) && marked > 0 && punctual.len() > 1000
    );
    eprintln!(
        "seed {seed}: {} rows, {} of them late, in {} records, {marked} of them marked",
        owed.len(),
        owed.len() - punctual.len(),
        records.len()
    );
}
