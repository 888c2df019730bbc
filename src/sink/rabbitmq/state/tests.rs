//! The state machine between models of a relay, a driver and a broker.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::sink::rabbitmq::probe::Probed;

const LIMITS: MessageLimits = MessageLimits { frame: 4096, body: 100 };
const SMALL_WINDOW: usize = 5;
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
enum Step {
    /// With the message ID, which deliveries can share.
    Enqueue(u8),
    Seal,
    TakeReports,
    Withdraw,
    RetryNow,
    /// These three take an index into the unconfirmed messages.
    Ack(usize),
    Nack(usize),
    Return(usize),
    EndProbe(u8),
    CloseChannel(bool),
    LoseConnection,
    Block,
    Unblock,
    Recover(bool),
    Wait(u64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Link {
    Up,
    NeedsChannel,
    NeedsConnection,
}

struct Published {
    tag: u64,
    id: DeliveryId,
    envelope: Envelope,
    is_returned: bool,
}

struct Model {
    state: PublishState,
    now: Instant,
    link: Link,
    is_blocked: bool,
    published: Vec<Published>,
    probe: Option<DeliveryId>,
    stored: BTreeSet<DeliveryId>,
    mailbox: Vec<Report>,
    taken: u64,
    batch: Vec<AmqpMessage>,
    next_id: u64,
    /// Handed over, and neither reported nor covered by a reset.
    unsettled: BTreeSet<DeliveryId>,
    is_refused: bool,
    acknowledged: usize,
}

impl Model {
    fn new(is_pipelined: bool) -> Self {
        let now = Instant::now();
        let settings = PublishSettings {
            window: SMALL_WINDOW,
            confirm_timeout: CONFIRM_TIMEOUT,
            is_pipelined,
        };
        Self {
            state: PublishState::new(settings, LIMITS, Destinations::default(), now),
            now,
            link: Link::Up,
            is_blocked: false,
            published: Vec::new(),
            probe: None,
            stored: BTreeSet::new(),
            mailbox: Vec::new(),
            taken: 0,
            batch: Vec::new(),
            next_id: 0,
            unsettled: BTreeSet::new(),
            is_refused: false,
            acknowledged: 0,
        }
    }

    fn run(&mut self, steps: impl IntoIterator<Item = Step>) {
        for step in steps {
            if let Some(event) = self.relay(step).and_then(|step| self.broker(step)) {
                self.state.on_event(event, self.now);
            }
            let mut actions = Vec::new();
            self.state.next_actions(self.now, &mut actions);
            self.state.flush(|reports| {
                self.mailbox.append(reports);
                self.taken + self.mailbox.len() as u64
            });
            for action in actions {
                self.driver(action);
            }
        }
    }

    /// Returns a step that is not the relay's.
    fn relay(&mut self, step: Step) -> Option<Step> {
        match step {
            Step::Enqueue(_) if self.state.admit(self.batch.len(), self.taken).is_none() => {
                self.is_refused = true;
            }
            Step::Enqueue(name) => {
                self.next_id += 1;
                let id = DeliveryId(self.next_id);
                let exchange = (name % 2).to_string().into();
                let envelope =
                    Envelope { exchange, routing_key: "k".into(), message_id: vec![name].into() };
                let properties = lapin::BasicProperties::default();
                self.batch.push(AmqpMessage { id, envelope, properties, body: Bytes::new() });
                self.unsettled.insert(id);
            }
            Step::Seal => self.state.accept(&mut self.batch, self.taken),
            Step::TakeReports => {
                self.state.accept(&mut self.batch, self.taken);
                for report in mem::take(&mut self.mailbox) {
                    self.taken += 1;
                    self.on_report(report);
                }
            }
            Step::Withdraw => {
                self.batch.clear();
                self.state.on_command(Command::Withdraw, self.now);
            }
            Step::RetryNow => self.state.on_command(Command::RetryNow, self.now),
            other => return Some(other),
        }
        None
    }

    fn on_report(&mut self, report: Report) {
        match report {
            Report::Outcome(id, outcome) => {
                assert!(self.unsettled.remove(&id), "{id:?} was already reported or reset");
                if matches!(outcome, Outcome::Acknowledged) {
                    assert!(self.stored.contains(&id), "no queue has {id:?}");
                    self.acknowledged += 1;
                }
            }
            Report::Reset(_) => self.unsettled.clear(),
            Report::Room => self.is_refused = false,
            _ => {}
        }
    }

    fn broker(&mut self, step: Step) -> Option<BrokerEvent> {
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
                self.stored.extend((is_ack && !sent.is_returned).then_some(sent.id));
                BrokerEvent::Confirmed { tag: sent.tag, is_ack }
            }
            (Step::Return(index), _) => {
                let sent = &mut self.published[index.checked_rem(count)?];
                sent.is_returned = true;
                BrokerEvent::Returned(sent.envelope.clone(), failure())
            }
            (Step::EndProbe(result), _) => {
                let id = self.probe.take()?;
                self.stored.extend((result == 0).then_some(id));
                BrokerEvent::Probed(match result {
                    0 => Probed::Takes(Outcome::Acknowledged),
                    1 => Probed::Takes(Outcome::Rejected(failure())),
                    2 => Probed::Silent(failure()),
                    _ => Probed::Refuses(failure()),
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

    fn driver(&mut self, action: Action) {
        match action {
            Action::Publish(tag, AmqpMessage { id, envelope, .. }) => {
                self.check_publish(id);
                self.published.push(Published { tag, id, envelope, is_returned: false });
            }
            Action::Probe(message, _) => {
                self.check_publish(message.id);
                assert_eq!(self.probe.replace(message.id), None, "two probes");
            }
            Action::OpenChannel(_) => self.close(Link::NeedsChannel),
            Action::Connect(_) => self.close(Link::NeedsConnection),
            Action::Disconnect(_) | Action::Exit => {}
        }
    }

    fn check_publish(&self, id: DeliveryId) {
        assert_eq!(self.link, Link::Up);
        assert!(self.unsettled.contains(&id), "{id:?} is published after its reset");
        assert!(!self.mailbox.iter().any(|it| matches!(it, Report::Reset(_))), "before a reset");
        let in_flight = Vec::from_iter(self.published.iter().map(|it| it.id).chain(self.probe));
        assert!(in_flight.len() < SMALL_WINDOW);
        assert!(in_flight.iter().all(|it| self.unsettled.contains(it)), "beside a withdrawn one");
        if self.state.settings.is_pipelined {
            assert!(in_flight.iter().all(|it| *it < id), "{id:?} is overtaken");
        }
    }

    fn close(&mut self, link: Link) {
        self.link = link;
        self.probe = None;
        self.published.clear();
    }

    fn heal(&mut self) {
        self.run([Step::Seal, Step::Recover(true), Step::Unblock, Step::RetryNow]);
        for _ in 0..=SMALL_WINDOW {
            self.run([Step::Ack(0), Step::EndProbe(0), Step::TakeReports]);
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        14 => (0..4_u8).prop_map(Step::Enqueue),
        5 => Just(Step::Seal),
        6 => Just(Step::TakeReports),
        1 => Just(Step::Withdraw),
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

    #[test]
    fn each_delivery_has_one_true_outcome_or_a_reset(
        steps in prop::collection::vec(step(), 0..120),
        is_pipelined: bool,
    ) {
        let mut model = Model::new(is_pipelined);
        model.run(steps);
        model.heal();
        prop_assert!(model.unsettled.is_empty(), "{:?} are stuck", model.unsettled);
        prop_assert!(!model.is_refused, "the relay waits for room");
        let acknowledged = model.acknowledged;
        model.run([Step::Enqueue(0)]);
        model.heal();
        prop_assert_eq!(model.acknowledged, acknowledged + 1);
    }
}

#[test]
fn the_confirm_timeout_excludes_the_time_in_which_the_broker_blocks() {
    let mut model = Model::new(false);
    model.run([Step::Enqueue(0), Step::Seal, Step::Block, Step::Wait(100), Step::Unblock]);
    model.run([Step::Wait(CONFIRM_TIMEOUT.as_secs() - 1)]);
    assert_eq!(model.link, Link::Up);
    model.run([Step::Wait(1)]);
    assert_eq!(model.link, Link::NeedsConnection);
}

#[test]
fn only_a_confirm_of_the_oldest_message_restarts_the_confirm_timeout() {
    for (index, link) in [(0, Link::Up), (1, Link::NeedsConnection)] {
        let mut model = Model::new(false);
        let wait = Step::Wait(CONFIRM_TIMEOUT.as_secs() - 1);
        model.run([Step::Enqueue(0), Step::Enqueue(1), Step::Seal, wait, Step::Ack(index), wait]);
        assert_eq!(model.link, link);
    }
}

#[test]
fn a_stop_waits_for_confirms_until_its_deadline() {
    for (step, exits) in [(Step::Wait(1), false), (Step::Wait(9), true), (Step::Ack(0), true)] {
        let mut model = Model::new(false);
        let mut actions = Vec::new();
        model.state.on_command(Command::Stop(model.now + Duration::from_secs(10)), model.now);
        model.run([Step::Enqueue(0), Step::Seal, step]);
        model.state.next_actions(model.now, &mut actions);
        assert_eq!(matches!(actions[..], [Action::Exit]), exits, "{step:?}");
    }
}
