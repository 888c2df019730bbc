//! Tests relays that are killed at random times, while writers lock each aggregate that they
//! change.
//!
//! Each test begins with a crash that certainly leaves unconfirmed events, so it does not depend on
//! the luck of its kills. The workload prints its seed, which also chooses the times of the kills.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::{Fixture, UNREADABLE_MESSAGE, wait_for_deliveries, wait_for_metric};
use crate::checker::{History, RunningWorkload, Workload, judge_topics, read_all_committed};
use crate::support::{
    Database, KafkaOptions, PrivateKafka, Record, Relay, Server, kafka_brokers, small_unless_soak,
    wait_until,
};

#[tokio::test(flavor = "multi_thread")]
async fn kills_of_a_single_relay_leave_every_event_once_and_in_order() {
    let fixture = fixture_on_one_broker(Server::Newest).await;
    let mut load = Load::start_after_a_crash(&fixture).await;
    for kill in 0..small_unless_soak(6, 100) {
        let mut relay = Relay::start(&fixture.settings);
        // On a slow machine, a relay would otherwise never get far enough to send anything.
        if kill % 2 == 1 {
            wait_for_deliveries(&relay, 1).await;
        }
        load.run_for_a_random_time().await;
        relay.kill();
    }

    let history = load.stop().await;
    let _relay = fixture.restart().await;
    assert_once_and_in_order(&fixture, &history);
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_with_a_standby_leave_every_event_once_and_in_order() {
    let fixture = fixture_on_one_broker(Server::Oldest).await;
    let mut load = Load::start_after_a_crash(&fixture).await;
    let start_instance = || Relay::start(&fixture.settings.clone().with_free_http_port());
    let mut instances = [start_instance(), start_instance()];
    for _ in 0..small_unless_soak(4, 100) {
        let active = wait_for_active_index(&instances).await;
        load.run_for_a_random_time().await;
        instances[active].kill();
        instances[active] = start_instance();
    }

    let history = load.stop().await;
    fixture.wait_all_confirmed().await;
    assert_once_and_in_order(&fixture, &history);
}

/// Records that the leader has appended are unreadable while a follower is frozen, so the last kill
/// may repeat them.
#[tokio::test(flavor = "multi_thread")]
async fn on_three_brokers_kills_lose_nothing_and_each_repeat_has_a_known_cause() {
    // The frozen follower must stay in sync for as long as a takeover takes.
    let timeouts = ["replica.lag.time.max.ms", "broker.session.timeout.ms"];
    let properties = timeouts.map(|name| (name, "8000".to_owned())).to_vec();
    let options = KafkaOptions { more_brokers: 2, properties, ..KafkaOptions::default() };
    let kafka = PrivateKafka::start(&options).await;
    let database = Database::create(Server::Newest, "tails").await;
    let fixture = Fixture::uninitialized(database, &kafka.brokers()).await;
    fixture.topics.create_on("order", &[&[1, 2, 3]]).await;
    kafka.wait_leads(/* broker */ 0, &fixture.topics).await;
    fixture.topics.configure("order", &[("min.insync.replicas", "2")]).await;
    Relay::init(&fixture.settings, &fixture.database.admin_url());

    let mut load = Load::start_after_a_crash(&fixture).await;
    let mut takeovers = Vec::new();
    let mut takeover = Takeover::start(&fixture).await;
    let kill_count = small_unless_soak(4, 30);
    let follower = 2;
    for kill in 1..=kill_count {
        wait_for_deliveries(&takeover.relay, 1).await;
        if kill == kill_count {
            kafka.signal(follower, "STOP");
            wait_for_metric(&takeover.relay, "pgoutbox_window_events", 10).await;
        }
        load.run_for_a_random_time().await;
        takeover.relay.kill();
        takeovers.push(takeover);
        takeover = Takeover::start(&fixture).await;
    }
    kafka.wait_ready(/* broker count */ 2).await;
    wait_for_deliveries(&takeover.relay, 1).await;
    kafka.signal(follower, "CONT");
    takeovers.push(takeover);

    let history = load.stop().await;
    fixture.wait_all_confirmed().await;
    let mut reader = fixture.reader();
    let records = read_all_committed(&history, &mut reader);
    judge_topics(&history, records, &fixture.topics).assert_clean();
    assert_each_repeat_has_a_cause(records, &takeovers);
}

async fn fixture_on_one_broker(server: Server) -> Fixture {
    let database = Database::create(server, "tails").await;
    let fixture = Fixture::uninitialized(database, &kafka_brokers()).await;
    fixture.init(/* partitions */ 3, /* replicas */ 1, &[]).await;
    fixture
}

/// Waits until one instance is active and the other stands by, and returns the active one's index.
async fn wait_for_active_index(instances: &[Relay; 2]) -> usize {
    wait_until("an active instance and its standby", async || {
        let states = [instances[0].state().await?, instances[1].state().await?];
        let active = states.iter().position(|state| state == "streaming")?;
        (states[1 - active] == "standby").then_some(active)
    })
    .await
}

fn assert_once_and_in_order(fixture: &Fixture, history: &History) {
    let mut reader = fixture.reader();
    let report = judge_topics(history, read_all_committed(history, &mut reader), &fixture.topics);
    report.assert_clean();
    assert_eq!(report.duplicates, 0, "{report}");
}

/// The running writers, and the source of the times of the kills.
struct Load {
    writers: RunningWorkload,
    /// The events from before the first crash.
    earlier_history: History,
    random: StdRng,
}

impl Load {
    /// Kills a relay that has delivered some events and confirmed none, and starts the writers.
    async fn start_after_a_crash(fixture: &Fixture) -> Self {
        let pace = Some(Duration::from_millis(50));
        let workload = Workload { types: &["order"], writers: 2, pace, ..Workload::endless() };
        let seed = workload.seed;

        let mut relay = fixture.start_blocked_relay().await;
        // Another seed gives these events other IDs.
        let earlier = Workload { seed: !seed, transactions: 10, ..workload.clone() };
        let earlier_history = earlier.run(&fixture.database).await;
        wait_for_deliveries(&relay, earlier_history.len()).await;
        relay.kill();

        let writers = workload.start(&fixture.database).await;
        Self { writers, earlier_history, random: StdRng::seed_from_u64(seed) }
    }

    /// Chooses the moment of the next kill. No result depends on how much happens until then.
    async fn run_for_a_random_time(&mut self) {
        sleep(Duration::from_millis(self.random.random_range(200..700))).await;
    }

    async fn stop(self) -> History {
        let mut history = self.writers.stop().await;
        history.merge(self.earlier_history);
        history
    }
}

/// A relay, and what it could see of the topic's only partition when it started.
struct Takeover {
    relay: Relay,
    /// Milliseconds since 1970.
    started_at: i64,
    readable_end: i64,
}

impl Takeover {
    async fn start(fixture: &Fixture) -> Self {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let started_at = now.as_millis().try_into().unwrap();
        let readable_end = fixture.readable_end().await;
        Self { relay: Relay::start(&fixture.settings), started_at, readable_end }
    }

    /// Returns why this relay was allowed to write `original` again, if it was.
    fn cause_of_repeat(&self, original: &Record) -> Option<&'static str> {
        let log = self.relay.log();
        let is_old = original.timestamp.unwrap() <= self.started_at;
        if is_old && original.offset >= self.readable_end {
            Some("the original was not readable yet")
        } else if is_old && log.contains(UNREADABLE_MESSAGE) {
            Some("the tail could not be read")
        } else if log.contains("replacing the producer") {
            Some("the producer was replaced")
        } else {
            None
        }
    }
}

/// Asserts that each duplicate in `records` has a cause, and prints how often each one occurred.
fn assert_each_repeat_has_a_cause(records: &[Record], takeovers: &[Takeover]) {
    let mut originals = HashMap::new();
    let mut repeated_keys = HashSet::new();
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for record in records {
        let original = *originals.entry(record.header("id")).or_insert(record);
        if original.offset == record.offset {
            continue;
        }
        let cause = if repeated_keys.insert(&record.key) {
            // A record that was readable when a relay started cannot be that relay's.
            let mut writers = takeovers.iter().filter(|it| it.readable_end <= record.offset);
            writers.find_map(|takeover| takeover.cause_of_repeat(original))
        } else {
            Some("its key already had a repeat")
        };
        let cause = cause.unwrap_or_else(|| panic!("{record:?} repeats {original:?}"));
        *counts.entry(cause).or_default() += 1;
    }
    eprintln!("repeats among {} records: {counts:?}", records.len());
}
