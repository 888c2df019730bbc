//! Turns a seed into a history for the core's simulation.
//!
//! Each history enables a random subset of the faults (swarm testing). Frequent crashes would
//! otherwise keep every history away from the states that take many steps to reach. The same seed
//! always gives the same history.

use rand::distr::weighted::WeightedIndex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::actions::{
    Action, BatchError, Broker, ConfigEdit, Degradation, Execution, History, Kind, Loss, NO_KEY,
    Setting, TOPIC_COUNT, TailFault,
};
use crate::source::{MAX_BATCH, WAL_BUDGET};

/// Draws the actions of one history from its keys, topics and kinds of event. A value that occurs
/// several times in one of these lists is drawn more often.
struct Generator {
    rng: SmallRng,
    keys: Vec<u8>,
    topics: Vec<usize>,
    kinds: Vec<Kind>,
}

/// An action's relative weight, the probability that a history enables it, and its constructor.
type Choice = (u32, f64, fn(&mut Generator) -> Action);

const CHOICES: &[Choice] = &[
    (14, 1.0, Generator::insert),
    (3, 1.0, |_| Action::Commit),
    // The core reads up to this many changes.
    (5, 1.0, |it| Action::Read(it.rng.random_range(1..=MAX_BATCH))),
    // The confirmed position reaches the slot.
    (2, 0.5, |_| Action::SavePosition),
    // The clock advances by this many milliseconds. The values range from a batching delay to a
    // long backoff.
    (10, 1.0, |it| Action::Wait(pick(&mut it.rng, &[30, 250, 1000, 3000, 11_000, 11_000, 60_000]))),
    (12, 0.7, |_| Action::Run),
    (6, 1.0, |_| Action::RunSource),
    (8, 1.0, |it| Action::RunSink(it.broker())),
    (6, 0.8, |_| Action::RunStore),
    // A broker stores, acknowledges or nacks a single message, and `Updates` passes the sinks'
    // updates to the core. With `AckOnly`, the broker stores all messages in flight, but
    // acknowledges only one.
    (5, 0.7, |it| Action::Write(it.broker(), it.candidate_index())),
    (4, 0.7, |it| Action::Ack(it.broker(), it.candidate_index())),
    (4, 0.5, |it| Action::AckOnly(it.broker(), it.candidate_index())),
    (3, 0.4, |it| Action::Nack(it.candidate_index())),
    (4, 0.7, |_| Action::Updates),
    (2, 0.4, |it| Action::ResetConnection(it.broker())),
    (2, 0.3, |it| Action::BrokerDown(it.broker())),
    (2, 1.0, |it| Action::BrokerUp(it.broker())),
    // The broker denies access to a topic, or the topic loses its replicas.
    (3, 0.6, |it| Action::Deny(it.topic())),
    (3, 0.3, |it| Action::Unavailable(it.topic())),
    (1, 0.3, Generator::outage),
    // Other tables write this many bytes of WAL.
    (3, 0.4, |it| Action::OtherWal(WAL_BUDGET * pick(&mut it.rng, &[1, 3, 100]))),
    // A topic hangs, is slow, throttles or fails some keys. `Allow` ends that, and also ends
    // `Deny` and `Unavailable`.
    (3, 0.4, |it| Action::Degrade(it.topic(), it.degradation())),
    (3, 1.0, |it| Action::Allow(it.topic())),
    (3, 0.5, |it| Action::AcceptPoison(it.rng.random())),
    (1, 0.3, |_| Action::AddPartition),
    // The store executes its next job with this outcome, and `Answer` passes its next answer to
    // the core. An `Uncertain` job commits, but its result is lost. A `Partial` one reads or
    // parks only some of its events.
    (3, 1.0, |_| Action::Execute(Execution::Complete)),
    (4, 0.3, |_| Action::Execute(Execution::Failed)),
    (4, 0.3, |_| Action::Execute(Execution::Uncertain)),
    (8, 0.4, |_| Action::Execute(Execution::Partial)),
    (4, 1.0, |_| Action::Answer),
    // The store reports that its writes are durable.
    (3, 0.5, |_| Action::ReportDurable),
    // An operator makes the relay reread, retry, skip or erase parked events.
    (2, 0.3, |_| Action::Refresh),
    (2, 0.3, |_| Action::RetryAll),
    (2, 0.3, |it| Action::Retry(it.candidate_index())),
    (2, 0.4, |it| match it.candidate_index() {
        nth @ 0..4 => Action::Skip(nth),
        nth => Action::Erase(nth),
    }),
    // A resend starts or advances, and is disturbed. `DeleteRow` deletes an outbox row.
    (10, 0.35, |it| Action::Resend(pick(&mut it.rng, &it.keys))),
    (1, 0.4, |_| Action::CancelResend),
    (1, 0.2, |_| Action::FailResendQuery),
    (1, 0.2, |it| Action::DeleteRow(it.candidate_index())),
    // With `LoseSource`, the source's stream ends by itself. With `Disconnect`, the relay is told
    // to end it.
    (1, 0.25, |_| Action::LoseSource),
    (1, 0.25, |_| Action::Disconnect),
    (1, 0.25, |_| Action::Stop),
    (2, 0.4, |_| Action::Crash),
    (1, 0.3, |_| Action::Takeover),
    (1, 0.3, |it| {
        let [expiry, disconnection] = [Loss::Expiry, Loss::Disconnection].map(Action::Supersede);
        pick(&mut it.rng, &[expiry, disconnection, Action::MakeWay])
    }),
    (2, 0.4, |it| Action::Reconfigure(it.edit())),
    // A backfill reads up to this many events.
    (2, 0.25, |it| Action::ReadTable(1 + it.candidate_index())),
];

/// Generates the history of a seed. A fifth of the seeds concentrate on schema changes, and another
/// fifth on resends.
pub fn history(seed: u64) -> History {
    let mut rng = SmallRng::seed_from_u64(seed);
    let [halt, drop, dead] = ["halt", "drop", "dead_letter"].map(Setting::Refused);
    // Each setting and each kind of event comes with the probability that a history has it.
    let settings = [
        (0.6, pick(&mut rng, &[halt, drop, dead, Setting::DeadLetterTopic])),
        (0.3, Setting::OnUnmatched(pick(&mut rng, &["halt", "drop"]))),
        (0.4, Setting::SmallWindow),
        (0.15, Setting::SmallStore),
        (0.1, Setting::RateLimit),
        (0.15, Setting::AttemptLimit),
        (0.5, Setting::Receipts),
        (0.5, Setting::Webhook),
    ];
    let kinds = [
        (0.6, Kind::Poison),
        (0.3, Kind::Unsendable),
        (0.15, Kind::Oversized),
        (0.25, Kind::Unmatched),
        (0.1, Kind::Filtered),
    ];
    let mut settings = random_subset(&mut rng, &settings);

    let weights = CHOICES
        .iter()
        .map(|(weight, probability, _)| random_weight(&mut rng, *weight, *probability));
    let weights = WeightedIndex::new(weights).unwrap();
    let length = rng.random_range(40..200);
    let mut generator = Generator {
        keys: (0..rng.random_range(1..=5)).map(|_| rng.random_range(0..=NO_KEY)).collect(),
        topics: (0..rng.random_range(1..=4)).map(|_| rng.random_range(0..TOPIC_COUNT)).collect(),
        // Valid events are four times as likely as each other kind.
        kinds: [random_subset(&mut rng, &kinds), vec![Kind::Valid; 4]].concat(),
        rng,
    };

    if seed % 5 == 3 {
        settings.push(Setting::Registry);
        let mut actions = generator.schema_changes(&weights, length);
        if generator.rng.random_bool(0.3) {
            generator.add_encryption_rule(&mut actions);
        }
        // With `MaxOutage`, the length of an outage starts the parking, instead of the WAL budget.
        // The checks of `Action::Outage` and `Action::LongOutage` rely on that budget, so the
        // setting is used only here, where `schema_changes` has removed those actions.
        if generator.rng.random_bool(0.3) {
            settings.push(Setting::MaxOutage);
        }
        return History { settings, actions };
    } else if seed % 5 == 4 {
        return History { settings, actions: generator.resends(&weights, length) };
    }

    let outage = if generator.rng.random_bool(0.1) {
        Some(generator.outage())
    } else if generator.rng.random_bool(0.02) {
        // This degrades one topic, and checks that the events of the others stay timely.
        Some(Action::Isolate(generator.topic(), generator.degradation()))
    } else {
        None
    };
    let mut actions = Vec::new();
    if let Some(outage) = outage {
        // The outage action does nothing unless the relay is idle. A new session becomes idle only
        // once it has confirmed its first position, so `Run` comes first.
        actions.extend([Action::Run, outage]);
    }
    actions.extend((0..length).map(|_| generator.random_action(&weights)));
    History { settings, actions }
}

/// Gives some rows of the seed's ordinary [`history`] a column hold, and adds the changes of
/// configuration that release them.
pub fn column_hold_history(seed: u64) -> History {
    let History { settings, mut actions } = history(seed);
    // These actions need an idle relay, which a hold prevents.
    actions.retain(|action| {
        !matches!(action, Action::Outage(..) | Action::LongOutage(..) | Action::Isolate(..))
    });
    // The backend suspends its reads of a table during a column hold, so no resent or backfilled
    // row reaches the core with a hold.
    actions.retain(|action| !matches!(action, Action::Resend(_) | Action::ReadTable(_)));

    // The inverted seed makes these choices independent of the ordinary history's.
    let mut rng = SmallRng::seed_from_u64(!seed);
    for action in &mut actions {
        if let Action::Insert(key, topic, Kind::Valid) = *action
            && rng.random_bool(0.25)
        {
            *action = Action::Insert(key, topic, Kind::Migrated);
        }
    }
    // Each `SetFormerColumns` toggles the setting, so three changes release the rows, hold them
    // again and release them. The second hold also affects rows that another fault has parked since
    // their release.
    let change_count = pick(&mut rng, &[1, 3]);
    for _ in 0..change_count {
        let index = rng.random_range(actions.len() / 3..=actions.len());
        actions.insert(index, Action::Reconfigure(ConfigEdit::SetFormerColumns));
    }
    History { settings, actions }
}

/// Pauses and resumes sinks at random points of the seed's ordinary [`history`].
pub fn pause_history(seed: u64) -> History {
    let History { settings, mut actions } = history(seed);
    // The inverted seed makes these choices independent of the ordinary history's.
    let mut rng = SmallRng::seed_from_u64(!seed);
    let pause_count = pick(&mut rng, &[1, 2, 4]);
    for _ in 0..pause_count {
        let broker = pick(&mut rng, &Broker::ALL);
        let start = rng.random_range(0..=actions.len());
        let end = rng.random_range(start..=actions.len());
        actions.insert(end, Action::Resume(broker));
        actions.insert(start, Action::Pause(broker));
    }
    History { settings, actions }
}

/// Returns the seed's ordinary [`history`], but replaces RabbitMQ with a sink that sends batches.
pub fn request_batch_history(seed: u64) -> History {
    let History { mut settings, mut actions } = history(seed);
    if !settings.contains(&Setting::Webhook) {
        settings.push(Setting::Webhook);
    }
    settings.push(Setting::RequestBatches);
    // The limits that this action checks assume one request per event.
    actions.retain(|action| !matches!(action, Action::Isolate(..)));
    History { settings, actions }
}

/// Mixes traffic to Kafka and failing batches into the beginning of the seed's ordinary
/// [`history`].
pub fn kafka_history(seed: u64) -> History {
    let History { mut settings, actions: mut background } = history(seed);
    settings.push(Setting::KafkaBatches);
    // These actions need an idle relay, which the added traffic prevents.
    background.retain(|action| {
        !matches!(action, Action::Outage(..) | Action::LongOutage(..) | Action::Isolate(..))
    });

    // The inverted seed makes these choices independent of the ordinary history's.
    let mut rng = SmallRng::seed_from_u64(!seed);
    let mut actions = vec![Action::Run];
    // Eight rounds of Kafka traffic alternate with three ordinary actions each. The remaining
    // ordinary actions are not used.
    for other_actions in background.chunks(3).take(8) {
        actions.extend(kafka_round(&mut rng));
        actions.extend_from_slice(other_actions);
    }
    History { settings, actions }
}

/// Sends a few events to one topic, and lets some of their batches fail.
fn kafka_round(rng: &mut SmallRng) -> Vec<Action> {
    // `Backdate` sets the age of the following records in minutes. The ages lie on both sides of
    // two limits. After 30 minutes, the sink considers a record too old to have several batches
    // in flight. After 120, the broker forgets the record's producer.
    let mut actions = vec![Action::Backdate(pick(rng, &[0, 0, 0, 29, 31, 180, 180]))];
    for _ in 0..rng.random_range(1..=3) {
        let key = rng.random_range(0..2);
        let kafka_topic = 0;
        actions.push(Action::Insert(key, kafka_topic, Kind::Valid));
    }
    // The core may hold events back briefly to batch them. After 100 ms, it has passed them to the
    // sink.
    actions.extend([Action::RunSource, Action::Wait(100)]);
    if rng.random_bool(0.1) {
        let minutes: u64 = pick(rng, &[40, 180]);
        actions.push(Action::Wait(minutes * 60_000));
    }
    for _ in 0..pick(rng, &[0, 1, 1, 2]) {
        let error = pick(rng, &[BatchError::NotLeader, BatchError::TimedOutAfterAppend]);
        let batch_index = rng.random_range(0..6);
        actions.push(Action::FailBatch(batch_index, error));
    }
    for _ in 0..rng.random_range(0..=3) {
        actions.push(Action::RunSink(Broker::Kafka));
    }
    actions
}

/// Mixes traffic to Kafka and frequent restarts into the beginning of the seed's ordinary
/// [`history`], and lets the sink read the tails of its partitions.
pub fn tail_history(seed: u64) -> History {
    let History { mut settings, actions: mut background } = history(seed);
    settings.push(Setting::KafkaTails);
    // These actions need an idle relay, which the added traffic prevents.
    background.retain(|action| {
        !matches!(action, Action::Outage(..) | Action::LongOutage(..) | Action::Isolate(..))
    });

    // The inverted seed makes these choices independent of the ordinary history's.
    let mut rng = SmallRng::seed_from_u64(!seed);
    let mut actions = Vec::new();
    for other_actions in background.chunks(10).take(10) {
        actions.extend(tail_round(&mut rng));
        actions.extend_from_slice(other_actions);
        let ends = [Action::Stop, Action::LoseSource, Action::Takeover];
        actions.push(if rng.random_bool(0.7) { Action::Crash } else { pick(&mut rng, &ends) });
    }
    History { settings, actions }
}

/// Commits a few events for Kafka, and lets a session get some way through its backlog.
fn tail_round(rng: &mut SmallRng) -> Vec<Action> {
    let mut actions = Vec::new();
    for _ in 0..rng.random_range(0..=3) {
        let key = pick(rng, &[0, 0, 1, NO_KEY]);
        let kafka_topic = pick(rng, &[0, 0, 0, 1]);
        let kind = if rng.random_bool(0.1) { Kind::Poison } else { Kind::Valid };
        // The next commit is in the same millisecond, within the second by which a tail reaches
        // back, or later.
        let pause = Action::Wait(pick(rng, &[0, 400, 2000]));
        actions.extend([Action::Insert(key, kafka_topic, kind), Action::Commit, pause]);
    }

    let fault = Action::FailReads(pick(rng, &TailFault::ALL));
    actions.push(if rng.random_bool(0.3) { fault } else { Action::AllowReads });
    actions.push(Action::ShortenRetention(rng.random_bool(0.15)));

    // A session that reads only one transaction interrupts its repeat.
    actions.push(pick(rng, &[Action::Read(3), Action::RunSource, Action::RunSource]));
    for _ in 0..rng.random_range(2..=10) {
        actions.push(match rng.random_range(0..20) {
            0..12 => Action::RunSink(Broker::Kafka),
            12..15 => Action::Wait(100),
            15..17 => Action::Write(Broker::Kafka, rng.random_range(0..6)),
            17..19 => Action::ReadTail(rng.random_range(0..6)),
            // This is longer than a session waits for its reads.
            _ => Action::Wait(11_000),
        });
    }
    if rng.random_bool(0.4) {
        actions.extend([Action::RunStore, Action::SavePosition]);
    }
    actions
}

impl Generator {
    fn random_action(&mut self, weights: &WeightedIndex<u32>) -> Action {
        let (_, _, construct) = CHOICES[self.rng.sample(weights)];
        construct(self)
    }

    /// Delivers some events, and resends them among other actions. Inserts stop in the first half
    /// of the history. A later insert would become its key's last record, and so hide a faulty
    /// resend that has left an old event as the last record.
    fn resends(&mut self, weights: &WeightedIndex<u32>, length: usize) -> Vec<Action> {
        let events = self.rng.random_range(3..16);
        let inserts_end_at = self.rng.random_range(0..length / 2);
        // The brokers accept even poison events at first, so that those are delivered once and then
        // rejected during the resend.
        let mut actions = vec![Action::AcceptPoison(true)];
        actions.extend((0..events).flat_map(|_| [self.insert(), Action::Run]));
        actions.extend([Action::Run, Action::SavePosition, Action::AcceptPoison(false)]);

        for index in 0..length {
            let action = match self.rng.random_range(0..6) {
                0 | 1 => Action::Resend(pick(&mut self.rng, &self.keys)),
                2 => Action::RunSink(self.broker()),
                _ => self.random_action(weights),
            };
            if index < inserts_end_at || !matches!(action, Action::Insert(..)) {
                actions.push(action);
            }
        }

        if self.rng.random_bool(0.5) {
            actions.push(Action::CancelResend);
        }
        if self.rng.random_bool(0.5) {
            self.insert_standby_outage(&mut actions);
        }
        actions
    }

    /// Adds an outage of the synchronous standby. It begins in the first half of the history, where
    /// events are still written.
    fn insert_standby_outage(&mut self, actions: &mut Vec<Action>) {
        let start = self.rng.random_range(0..actions.len() / 2);
        let end = self.rng.random_range(start..actions.len());
        actions.insert(end, Action::RestoreStandby);
        actions.insert(start, Action::LoseStandby);
    }

    /// Adds an encryption rule to the schema at a random point of `actions`, and removes it at a
    /// later one. The relay cannot encrypt, so the router rejects events while the rule applies.
    fn add_encryption_rule(&mut self, actions: &mut Vec<Action>) {
        // The checks of these actions assume that the router accepts every valid event.
        actions.retain(|action| !matches!(action, Action::Resend(_) | Action::Isolate(..)));
        let start = self.rng.random_range(0..=actions.len());
        let end = self.rng.random_range(start..=actions.len());
        actions.insert(end, Action::SetEncryptionRule(false));
        actions.insert(start, Action::SetEncryptionRule(true));
    }

    /// Mixes random actions with schema refreshes, and with `Evolved` events, which only the
    /// schema's second version accepts.
    fn schema_changes(&mut self, weights: &WeightedIndex<u32>, length: usize) -> Vec<Action> {
        self.kinds.extend([Kind::Evolved, pick(&mut self.rng, &[Kind::Evolved, Kind::Oversized])]);
        let refresh_probability = pick(&mut self.rng, &[0.02, 0.1, 0.3]);
        let action = |_| {
            if self.rng.random_bool(refresh_probability) {
                return Action::RefreshSchema;
            }
            match self.random_action(weights) {
                // The checks in these actions assume that no event has to wait for a schema
                // refresh, so the actions are replaced.
                Action::Outage(..) | Action::LongOutage(..) => Action::Run,
                other => other,
            }
        };
        (0..length).map(action).collect()
    }

    fn insert(&mut self) -> Action {
        Action::Insert(
            pick(&mut self.rng, &self.keys),
            self.topic(),
            pick(&mut self.rng, &self.kinds),
        )
    }

    /// Returns an outage of all destinations, during which some events are committed. All topics of
    /// the chosen broker become unavailable, and the other broker goes down.
    fn outage(&mut self) -> Action {
        let broker = self.broker();
        let events = self.rng.random_range(1..12);
        if self.rng.random() {
            Action::Outage(broker, events)
        } else {
            // A long outage also exceeds the WAL budget, and can take the chosen broker down too.
            let is_broker_down = self.rng.random();
            Action::LongOutage(broker, events, is_broker_down)
        }
    }

    fn degradation(&mut self) -> Degradation {
        use Degradation::{FailsKeys, Hangs, Slow, Throttles};
        let key = pick(&mut self.rng, &self.keys);
        pick(&mut self.rng, &[Hangs, Hangs, Slow, Throttles, FailsKeys(key)])
    }

    fn edit(&mut self) -> ConfigEdit {
        let moved = ConfigEdit::MoveRoute(self.topic());
        let removed = ConfigEdit::RemoveRoute(self.topic());
        pick(
            &mut self.rng,
            &[ConfigEdit::RenameSinks, ConfigEdit::ChangeKey, moved, removed, removed],
        )
    }

    fn topic(&mut self) -> usize {
        pick(&mut self.rng, &self.topics)
    }

    fn broker(&mut self) -> Broker {
        Broker::of_topic(self.topic())
    }

    /// Returns a small index, with which an action selects among its candidates, such as the
    /// messages in flight.
    fn candidate_index(&mut self) -> usize {
        self.rng.random_range(0..6)
    }
}

/// Returns an action's weight in one history: a random multiple of `weight` with the given
/// probability, and otherwise 0.
pub fn random_weight(rng: &mut SmallRng, weight: u32, probability: f64) -> u32 {
    let factor: u32 = pick(rng, &[1, 2, 4]);
    if rng.random_bool(probability) { weight * factor } else { 0 }
}

pub fn pick<T: Copy>(rng: &mut SmallRng, items: &[T]) -> T {
    items[rng.random_range(0..items.len())]
}

/// Selects each item with the probability that precedes it.
pub fn random_subset<T: Copy>(rng: &mut SmallRng, items: &[(f64, T)]) -> Vec<T> {
    items
        .iter()
        .filter(|(probability, _)| rng.random_bool(*probability))
        .map(|(_, item)| *item)
        .collect()
}
