//! Tests the RabbitMQ state machine against models of the relay, the sink's driver and the broker.
//!
//! Each delivery must end with exactly one outcome, or with a reset.
//!
//! In a pipelined model, a key may have several messages in flight.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::probe::PublishProbeResult;

/// The values are arbitrary, because the state machine only passes them on.
const LIMITS: MessageLimits = MessageLimits { max_frame_bytes: 4096, max_body_bytes: 100 };
const MAX_IN_FLIGHT: usize = 5;
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// The value of [`Step::EndProbe`] with which the broker stores and acknowledges the message.
const PROBE_ACKNOWLEDGED: u8 = 0;

/// One thing that the relay or the broker does. A step that is impossible in the current state has
/// no effect.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// The relay adds a message with this message ID to its batch. Several deliveries can share an
    /// ID. Message `n` goes to exchange `n % 2`. With pipelining, its lane is `n / 2`, so that each
    /// lane uses both exchanges.
    Enqueue(u8),
    /// The relay hands its batch to the sink.
    Seal,
    /// The relay hands over its batch, and then handles all updates in the mailbox.
    TakeUpdates,
    /// The relay takes all its deliveries back.
    Withdraw,
    /// The relay no longer owns the stream.
    Abort,
    RetryNow,
    /// The broker acks a message. Like `Nack` and `Return`, it has an index into the unconfirmed
    /// ones, modulo their count.
    Ack(usize),
    Nack(usize),
    /// The broker sends a message back as unroutable. The message stays unconfirmed, and a later
    /// ack does not store it.
    Return(usize),
    /// The running probe is acknowledged (0), has its message rejected (1), times out (2) or has
    /// its exchange rejected (3).
    EndProbe(u8),
    /// The broker closes the channel, and blames a message (`true`) or an exchange (`false`).
    CloseChannel(bool),
    LoseConnection,
    /// The broker stops reading from the connection (`connection.blocked`).
    Block,
    Unblock,
    /// The attempt to reopen the channel or the connection succeeds (`true`) or fails (`false`).
    Recover(bool),
    /// This many seconds pass. Without a connection, the driver instead reports that connecting is
    /// slow.
    Wait(u64),
}

/// The state of the connection and its shared channel.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Link {
    Up,
    NeedsChannel,
    NeedsConnection,
}

/// A message that the broker has received, but not yet confirmed.
struct Published {
    tag: u64,
    id: DeliveryId,
    envelope: Envelope,
    is_returned: bool,
}

/// The state machine, together with the state of the simulated broker and relay.
struct Model {
    state: PublishState,
    is_pipelined: bool,
    lanes: BTreeMap<DeliveryId, Lane>,
    /// The delivery that each lane has published last, on either channel.
    last_published: BTreeMap<Lane, DeliveryId>,
    now: Instant,
    link: Link,
    is_blocked: bool,
    published: Vec<Published>,
    /// The delivery of the running probe.
    probe: Option<DeliveryId>,
    /// The deliveries that the broker has stored in a queue.
    stored: BTreeSet<DeliveryId>,
    mailbox: Mailbox,
    batch: Vec<AmqpMessage>,
    next_id: u64,
    /// The deliveries that the relay has enqueued, and for which it has seen neither an outcome
    /// nor a reset.
    unsettled: BTreeSet<DeliveryId>,
    /// Whether the sink has refused a message, and has not yet sent `SinkUpdate::Room` to let the
    /// relay continue.
    awaits_room: bool,
    acknowledged: usize,
}

impl Model {
    fn new(is_pipelined: bool) -> Self {
        let now = Instant::now();
        let settings =
            PublishSettings { max_in_flight: MAX_IN_FLIGHT, confirm_timeout: CONFIRM_TIMEOUT };
        let mailbox = Mailbox::default();
        Self {
            state: PublishState::new(
                settings,
                LIMITS,
                Destinations::default(),
                mailbox.clone(),
                now,
            ),
            is_pipelined,
            lanes: BTreeMap::new(),
            last_published: BTreeMap::new(),
            now,
            link: Link::Up,
            is_blocked: false,
            published: Vec::new(),
            probe: None,
            stored: BTreeSet::new(),
            mailbox,
            batch: Vec::new(),
            next_id: 0,
            unsettled: BTreeSet::new(),
            awaits_room: false,
            acknowledged: 0,
        }
    }

    fn without_pipelining() -> Self {
        let is_pipelined = false;
        Self::new(is_pipelined)
    }

    fn run(&mut self, steps: impl IntoIterator<Item = Step>) {
        for step in steps {
            if let Some(broker_step) = self.apply_relay_step(step)
                && let Some(event) = self.apply_broker_step(broker_step)
            {
                self.state.on_event(event, self.now);
            }
            let mut actions = Vec::new();
            self.state.next_actions(self.now, &mut actions);
            self.state.flush();
            for action in actions {
                self.carry_out_action(action);
            }
            if matches!(step, Step::Abort) {
                let has_messages = !self.published.is_empty() || self.probe.is_some();
                assert!(!has_messages, "the connection still carries an aborted message");
                assert_eq!(self.mailbox.pending_recall(), None, "a handover would wait in vain");
            }
        }
    }

    /// Applies `step` if it is one of the relay's. Otherwise returns it, so that the broker can
    /// apply it.
    fn apply_relay_step(&mut self, step: Step) -> Option<Step> {
        match step {
            Step::Enqueue(_) if self.state.admit(self.batch.len()).is_none() => {
                self.awaits_room = true;
            }
            Step::Enqueue(message_number) => {
                self.next_id += 1;
                let id = DeliveryId(self.next_id);
                let exchange = (message_number % 2).to_string().into();
                let envelope = Envelope {
                    exchange,
                    routing_key: "k".into(),
                    message_id: vec![message_number].into(),
                };
                let lane = if self.is_pipelined {
                    Lane(u64::from(message_number / 2))
                } else {
                    Lane(id.0)
                };
                self.lanes.insert(id, lane);
                let properties = lapin::BasicProperties::default();
                self.batch.push(AmqpMessage {
                    id,
                    lane,
                    envelope,
                    properties,
                    body: Bytes::new(),
                    delay: None,
                });
                self.unsettled.insert(id);
            }
            Step::Seal => self.state.accept(&mut self.batch),
            Step::TakeUpdates => {
                self.state.accept(&mut self.batch);
                let mut updates = Vec::new();
                self.mailbox.take(&mut updates);
                for update in updates {
                    self.on_update(update);
                }
            }
            Step::Withdraw => self.recall(Recall::Outage),
            Step::Abort => self.recall(Recall::LostStream),
            Step::RetryNow => self.state.on_command(Command::RetryNow, self.now),
            other => return Some(other),
        }
        None
    }

    fn recall(&mut self, reason: Recall) {
        self.state.accept(&mut self.batch);
        self.state.on_command(Command::Recall(reason), self.now);
    }

    fn on_update(&mut self, update: SinkUpdate) {
        match update {
            SinkUpdate::Outcome(id, outcome) => {
                assert!(self.unsettled.remove(&id), "{id:?} was already reported or reset");
                if matches!(outcome, Outcome::Acknowledged) {
                    assert!(self.stored.contains(&id), "no queue has {id:?}");
                    self.acknowledged += 1;
                }
            }
            SinkUpdate::Reset(_) => self.unsettled.clear(),
            SinkUpdate::Room => self.awaits_room = false,
            _ => {}
        }
    }

    /// Applies `step` to the broker. Returns the event that the sink sees, or `None` if the step is
    /// impossible now.
    fn apply_broker_step(&mut self, step: Step) -> Option<BrokerEvent> {
        let failure = || Failure::transient("injected");
        let count = self.published.len();
        Some(match (step, self.link) {
            (Step::Recover(true), Link::NeedsChannel) => {
                self.link = Link::Up;
                BrokerEvent::ChannelOpened
            }
            (Step::Recover(true), Link::NeedsConnection) => {
                self.link = Link::Up;
                self.is_blocked = false;
                BrokerEvent::Connected(LIMITS)
            }
            (Step::Recover(false), Link::NeedsConnection) => BrokerEvent::ConnectFailed(failure()),
            (Step::LoseConnection, Link::Up | Link::NeedsChannel) => {
                BrokerEvent::ConnectionLost(failure())
            }
            (Step::Wait(_), Link::NeedsConnection) => BrokerEvent::ConnectIsSlow,
            (_, Link::NeedsChannel | Link::NeedsConnection) => return None,
            (Step::Ack(index) | Step::Nack(index), _) => {
                let sent = self.published.remove(index.checked_rem(count)?);
                let is_ack = matches!(step, Step::Ack(_));
                if is_ack && !sent.is_returned {
                    self.stored.insert(sent.id);
                }
                BrokerEvent::Confirmed { tag: sent.tag, is_ack }
            }
            (Step::Return(index), _) => {
                let sent = &mut self.published[index.checked_rem(count)?];
                sent.is_returned = true;
                BrokerEvent::Returned(sent.envelope.clone(), failure())
            }
            (Step::EndProbe(result), _) => {
                let id = self.probe.take()?;
                if result == PROBE_ACKNOWLEDGED {
                    self.stored.insert(id);
                }
                BrokerEvent::Probed(match result {
                    PROBE_ACKNOWLEDGED => {
                        PublishProbeResult::ExchangeAccepts(Outcome::Acknowledged)
                    }
                    1 => PublishProbeResult::ExchangeAccepts(Outcome::Rejected(failure())),
                    2 => PublishProbeResult::TimedOut(failure()),
                    _ => PublishProbeResult::ExchangeRejects(failure()),
                })
            }
            (Step::CloseChannel(is_about_message), _) => {
                BrokerEvent::ChannelClosed { is_about_message }
            }
            (Step::Block | Step::Unblock, _) => {
                self.is_blocked = matches!(step, Step::Block);
                if self.is_blocked {
                    BrokerEvent::Blocked(failure())
                } else {
                    BrokerEvent::Unblocked
                }
            }
            (Step::Wait(seconds), _) => {
                self.now += Duration::from_secs(seconds);
                BrokerEvent::Tick("broker".to_owned())
            }
            _ => return None,
        })
    }

    fn carry_out_action(&mut self, action: Action) {
        match action {
            Action::Publish(tag, AmqpMessage { id, lane, envelope, .. }) => {
                self.assert_may_publish(id);
                self.last_published.insert(lane, id);
                self.published.push(Published { tag, id, envelope, is_returned: false });
            }
            Action::Probe(message, _) => {
                self.assert_may_publish(message.id);
                let may_overtake =
                    self.published.iter().any(|sent| self.lanes[&sent.id] == message.lane);
                assert!(!may_overtake, "the probe can overtake a message on the shared channel");
                self.last_published.insert(message.lane, message.id);
                assert_eq!(self.probe.replace(message.id), None, "two probes");
            }
            Action::InspectExchange(_) => panic!("no message has a delay"),
            Action::OpenChannel(_) => self.close(Link::NeedsChannel),
            Action::Connect(_) => self.close(Link::NeedsConnection),
            Action::Disconnect(_) => self.mailbox.end_recall(),
            Action::Exit => {}
        }
    }

    /// Asserts that publishing `id` now neither exceeds the in-flight limit nor risks reordering.
    fn assert_may_publish(&self, id: DeliveryId) {
        assert_eq!(self.link, Link::Up);
        assert!(self.unsettled.contains(&id), "{id:?} is published after its reset");
        // A reset that the relay has not taken yet would make it send earlier events again, behind
        // this message.
        self.mailbox.peek(|it| assert!(!matches!(it, SinkUpdate::Reset(_)), "before a reset"));
        let in_flight = Vec::from_iter(self.published.iter().map(|it| it.id).chain(self.probe));
        assert!(in_flight.len() < MAX_IN_FLIGHT);
        // A message that is in flight but not in `unsettled` was withdrawn. The broker could store
        // it after this one.
        assert!(in_flight.iter().all(|it| self.unsettled.contains(it)), "beside a withdrawn one");

        // Delivery IDs grow in the order of enqueuing, so a higher one has overtaken this message.
        let lane = self.lanes[&id];
        let last_published = self.last_published.get(&lane);
        assert!(last_published.is_none_or(|last| *last < id), "{id:?} is overtaken");
        // The broker keeps no order between two channels.
        let probed_lane = self.probe.map(|probe| self.lanes[&probe]);
        assert_ne!(probed_lane, Some(lane), "{id:?} can overtake the probe");
    }

    /// Simulates the end of the shared channel: the broker forgets the probe and all unconfirmed
    /// messages.
    fn close(&mut self, link: Link) {
        self.link = link;
        self.probe = None;
        self.published.clear();
    }

    /// Restores the connection, and acknowledges every message that can still be in flight.
    fn recover_and_drain(&mut self) {
        self.run([Step::Seal, Step::Recover(true), Step::Unblock, Step::RetryNow]);
        // Each iteration completes at least one message, whether it is on the shared channel or in
        // a probe.
        for _ in 0..=MAX_IN_FLIGHT {
            self.run([Step::Ack(0), Step::EndProbe(PROBE_ACKNOWLEDGED), Step::TakeUpdates]);
        }
    }
}

/// The weights favor normal traffic over faults.
fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        14 => (0..4_u8).prop_map(Step::Enqueue),
        5 => Just(Step::Seal),
        6 => Just(Step::TakeUpdates),
        1 => Just(Step::Withdraw),
        1 => Just(Step::Abort),
        1 => Just(Step::RetryNow),
        5 => any::<usize>().prop_map(Step::Ack),
        1 => any::<usize>().prop_map(Step::Nack),
        3 => any::<usize>().prop_map(Step::Return),
        3 => (0..4_u8).prop_map(Step::EndProbe),
        1 => any::<bool>().prop_map(Step::CloseChannel),
        1 => Just(Step::LoseConnection),
        1 => Just(Step::Block),
        2 => Just(Step::Unblock),
        6 => prop::bool::weighted(0.8).prop_map(Step::Recover),
        2 => (0..40_u64).prop_map(Step::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, rng_seed: RngSeed::Fixed(75), ..ProptestConfig::default() })]

    // An outcome must be truthful: only a message that the broker has stored may be acknowledged.
    #[test]
    fn each_delivery_has_one_true_outcome_or_a_reset(
        steps in prop::collection::vec(step(), 0..120),
        is_pipelined: bool,
    ) {
        let mut model = Model::new(is_pipelined);
        model.run(steps);
        model.recover_and_drain();
        prop_assert!(model.unsettled.is_empty(), "{:?} are stuck", model.unsettled);
        prop_assert!(!model.awaits_room, "the relay waits for room");

        // Whatever happened before, the sink must still deliver a new message.
        let acknowledged = model.acknowledged;
        model.run([Step::Enqueue(0)]);
        model.recover_and_drain();
        prop_assert_eq!(model.acknowledged, acknowledged + 1);
    }
}

#[test]
fn an_abort_drops_only_a_connection_that_has_unconfirmed_messages() {
    // The last case has withdrawn its message, which the relay then no longer counts as in flight.
    for (step, link) in [
        (Step::Ack(0), Link::Up),
        (Step::Wait(1), Link::NeedsConnection),
        (Step::Withdraw, Link::NeedsConnection),
    ] {
        let mut model = Model::without_pipelining();
        model.run([Step::Enqueue(0), Step::Seal, step, Step::TakeUpdates, Step::Abort]);
        assert_eq!(model.link, link, "{step:?}");
    }
}

#[test]
fn an_abort_drops_a_connection_on_which_a_probe_has_timed_out() {
    let mut model = Model::without_pipelining();
    // After a confirm has timed out, the exchange's next message is a probe.
    model.run([Step::Enqueue(0), Step::Seal, Step::Wait(CONFIRM_TIMEOUT.as_secs())]);
    model.run([Step::Recover(true), Step::TakeUpdates, Step::Enqueue(0), Step::Seal]);
    let times_out = 2;
    model.run([Step::EndProbe(times_out), Step::TakeUpdates]);
    assert_eq!(model.link, Link::Up);
    model.run([Step::Abort]);
    assert_eq!(model.link, Link::NeedsConnection);
}

#[test]
fn a_probe_holds_back_only_its_own_lane() {
    let is_pipelined = true;
    let mut model = Model::new(is_pipelined);
    // Let a confirm time out on both exchanges, so that each must pass a probe.
    model.run([Step::Enqueue(0), Step::Enqueue(1), Step::Seal]);
    model.run([Step::Wait(CONFIRM_TIMEOUT.as_secs()), Step::Recover(true), Step::TakeUpdates]);

    // Of the next four messages, three are in lane 0, and the last is in lane 1. The first passes
    // the probe of exchange 0. While the second probes exchange 1, the third must wait behind it,
    // but the last is published.
    model.run([0, 1, 0, 2].map(Step::Enqueue));
    model.run([Step::Seal, Step::EndProbe(PROBE_ACKNOWLEDGED)]);
    let published_lanes =
        |model: &Model| Vec::from_iter(model.published.iter().map(|sent| model.lanes[&sent.id]));
    assert_eq!(published_lanes(&model), [Lane(1)]);

    model.run([Step::EndProbe(PROBE_ACKNOWLEDGED)]);
    assert_eq!(published_lanes(&model), [Lane(1), Lane(0)]);
}

#[test]
fn the_confirm_timeout_excludes_the_time_in_which_the_broker_blocks() {
    let mut model = Model::without_pipelining();
    model.run([Step::Enqueue(0), Step::Seal, Step::Block, Step::Wait(100), Step::Unblock]);
    model.run([Step::Wait(CONFIRM_TIMEOUT.as_secs() - 1)]);
    assert_eq!(model.link, Link::Up);
    model.run([Step::Wait(1)]);
    assert_eq!(model.link, Link::NeedsConnection);
}

#[test]
fn only_a_confirm_of_the_oldest_message_restarts_the_confirm_timeout() {
    // One of two messages is acked just before the timeout. The connection survives the second wait
    // only if that was the older message, at index 0.
    for (index, link) in [(0, Link::Up), (1, Link::NeedsConnection)] {
        let mut model = Model::without_pipelining();
        let wait = Step::Wait(CONFIRM_TIMEOUT.as_secs() - 1);
        model.run([Step::Enqueue(0), Step::Enqueue(1), Step::Seal, wait, Step::Ack(index), wait]);
        assert_eq!(model.link, link);
    }
}

#[test]
fn a_stop_waits_for_confirms_until_its_deadline() {
    // The stop has a deadline of 10 s, of which the sink reserves `CLOSE_TIME` for closing the
    // connection. It therefore still waits for the confirm after 1 s, and has given up after 9 s.
    // An ack lets it exit at once.
    for (step, exits) in [(Step::Wait(1), false), (Step::Wait(9), true), (Step::Ack(0), true)] {
        let mut model = Model::without_pipelining();
        let mut actions = Vec::new();
        model.state.on_command(Command::Stop(model.now + Duration::from_secs(10)), model.now);
        model.run([Step::Enqueue(0), Step::Seal, step]);
        model.state.next_actions(model.now, &mut actions);
        assert_eq!(matches!(actions[..], [Action::Exit]), exits, "{step:?}");
    }
}

/// Drives a state machine with messages to the exchange `x`, for the tests of delays.
struct DelayScript {
    state: PublishState,
    mailbox: Mailbox,
    now: Instant,
}

/// The delay of a message whose route does not have `unroutable: drop`.
const DELAY: Option<Delay> = Some(Delay { is_droppable: false });

fn envelope_to_x() -> Envelope {
    Envelope { exchange: "x".into(), routing_key: "k".into(), message_id: Bytes::new() }
}

fn unknown_type() -> ExchangeType {
    ExchangeType::Unknown(Failure::fixable("denied").code("unknown"))
}

impl DelayScript {
    fn new() -> Self {
        let Model { state, mailbox, now, .. } = Model::without_pipelining();
        Self { state, mailbox, now }
    }

    fn enqueue(&mut self, id: u64, lane: u64, delay: Option<Delay>) {
        self.state.accept(&mut vec![AmqpMessage {
            id: DeliveryId(id),
            lane: Lane(lane),
            envelope: envelope_to_x(),
            properties: lapin::BasicProperties::default(),
            body: Bytes::new(),
            delay,
        }]);
    }

    fn take_actions(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        self.state.next_actions(self.now, &mut actions);
        actions
    }

    /// Names the next actions, with the ID of each published message.
    fn describe_actions(&mut self) -> Vec<String> {
        let describe = |action: Action| match action {
            Action::Publish(_, message) => format!("publish {}", message.id.0),
            Action::InspectExchange(_) => "inspect".to_owned(),
            other => format!("{other:?}"),
        };
        self.take_actions().into_iter().map(describe).collect()
    }

    /// Answers an inspection that was started before a message was published.
    fn answer(&mut self, exchange_type: ExchangeType) {
        let inspection = Inspection { exchange: "x".into(), tag: None };
        self.state.on_event(BrokerEvent::Inspected(inspection, exchange_type), self.now);
    }

    /// Lets the broker return the next message, and then reveal this type.
    fn return_next_message(&mut self, exchange_type: ExchangeType) {
        let now = self.now;
        let unroutable = Failure::fixable("returned").code(NO_ROUTE);
        if let Some(Action::Publish(tag, _)) = self.take_actions().pop() {
            self.state.on_event(BrokerEvent::Returned(envelope_to_x(), unroutable), now);
            self.state.on_event(BrokerEvent::Confirmed { tag, is_ack: true }, now);
        } else {
            let result = PublishProbeResult::ExchangeAccepts(Outcome::Returned(unroutable));
            self.state.on_event(BrokerEvent::Probed(result), now);
        }

        let Some(Action::InspectExchange(inspection)) = self.take_actions().pop() else {
            panic!("no inspection");
        };
        self.state.on_event(BrokerEvent::Inspected(inspection, exchange_type), now);
    }

    /// Takes the only outcome. Returns its failure, or `None` for an acknowledgement.
    fn take_failure(&mut self) -> Option<Failure> {
        self.state.flush();
        let mut updates = Vec::new();
        self.mailbox.take(&mut updates);
        match updates.as_slice() {
            [SinkUpdate::Outcome(_, Outcome::Acknowledged)] => None,
            [SinkUpdate::Outcome(_, Outcome::Returned(failure))] => Some(failure.clone()),
            other => panic!("{other:?}"),
        }
    }

    fn reconnect(&mut self) {
        self.state.on_event(BrokerEvent::ConnectionLost(Failure::transient("lost")), self.now);
        self.take_actions();
        self.state.on_event(BrokerEvent::Connected(LIMITS), self.now);
        self.mailbox.take(&mut Vec::new());
    }
}

#[test]
fn a_return_is_a_delivery_only_if_the_exchange_is_a_delayed_one() {
    for is_probe in [false, true] {
        for (exchange_type, is_droppable, expected_code) in [
            (ExchangeType::Delayed, false, None),
            (ExchangeType::Delayed, true, None),
            (ExchangeType::NoPlugin, false, Some(NO_ROUTE)),
            (ExchangeType::Missing, false, Some(NO_ROUTE)),
            (ExchangeType::Ordinary, false, Some("exchange_type")),
            (ExchangeType::Ordinary, true, Some(NO_ROUTE)),
            (unknown_type(), false, Some("unknown")),
            (unknown_type(), true, Some(NO_ROUTE)),
        ] {
            let mut script = DelayScript::new();
            // This older answer must not settle the message.
            script.answer(ExchangeType::Delayed);
            if is_probe {
                script.state.destinations.on_confirm_timeout(&envelope_to_x());
            }
            script.enqueue(1, 1, Some(Delay { is_droppable }));
            script.return_next_message(exchange_type);
            let failure = script.take_failure();
            assert_eq!(failure.as_ref().and_then(Failure::error_code), expected_code);
        }
    }
}

#[test]
fn a_delayed_message_and_its_lane_wait_for_one_inspection() {
    // A missing exchange is published to as well, so that it is reported or created.
    for exchange_type in [ExchangeType::Delayed, ExchangeType::Missing] {
        let mut script = DelayScript::new();
        script.enqueue(1, 1, DELAY);
        script.enqueue(2, 1, None);
        script.enqueue(3, 2, DELAY);
        script.enqueue(4, 3, None);
        assert_eq!(script.describe_actions(), ["inspect", "publish 4"]);
        assert!(script.take_actions().is_empty());

        script.answer(exchange_type);
        assert_eq!(script.describe_actions(), ["publish 1", "publish 2", "publish 3"]);
    }
}

#[test]
fn an_inspection_that_has_lost_its_connection_starts_again() {
    let mut script = DelayScript::new();
    for id in [1, 2] {
        script.enqueue(id, 1, DELAY);
        assert_eq!(script.describe_actions(), ["inspect"]);
        script.reconnect();
    }
}

#[test]
fn only_a_droppable_message_is_published_while_the_type_is_unknown() {
    let mut script = DelayScript::new();
    script.answer(unknown_type());
    script.enqueue(1, 1, DELAY);
    script.enqueue(2, 2, Some(Delay { is_droppable: true }));
    assert_eq!(script.describe_actions(), ["inspect", "publish 2"]);
    assert!(!script.take_failure().unwrap().is_in_doubt());
}

#[test]
fn a_delayed_message_that_an_ordinary_exchange_has_returned_is_repeated_only_on_request() {
    let mut script = DelayScript::new();
    script.answer(ExchangeType::Ordinary);
    script.enqueue(1, 1, DELAY);
    script.return_next_message(ExchangeType::Ordinary);
    assert!(script.take_failure().unwrap().is_in_doubt());

    script.reconnect();
    script.answer(ExchangeType::Ordinary);
    script.enqueue(2, 1, DELAY);
    assert!(script.take_actions().is_empty());
    assert_eq!(script.take_failure().unwrap().error_code(), Some("exchange_type"));

    script.state.on_command(Command::RetryNow, script.now);
    script.enqueue(3, 1, DELAY);
    assert_eq!(script.describe_actions(), ["publish 3"]);
}
