//! Generated histories with a table, a broker that refuses keys at will, a relay that is killed at any moment, and a
//! server that gives way to a copy which is behind.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;

use super::tries::Tries;
use super::*;
use crate::outbox::{OutboxEvent, RoleSource, Shape, Transaction, Tuple};
use crate::postgres::parked::{Fate, ParkedEvent, ParkedPage};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::window::Share;
use crate::relay::ack::Marks;
use crate::routing::SinkIndex;

const KEYS: usize = 2;

#[derive(Clone, Debug)]
enum Step {
    /// An event of this key is committed and read.
    Write(usize),
    /// The broker answers the oldest event of this key.
    Answer(usize),
    /// The broker refuses this key from now on, or no longer.
    Turn(usize),
    /// The sink refuses the second event of this key, while the first is still on its way.
    Second(usize),
    /// What was on its way comes back, to be sent again.
    Reset(usize),
    /// The keeper does its next job.
    Keep,
    /// An operator wants everything to be tried.
    Ask,
    /// So many seconds go by.
    Wait(u64),
    /// The server tells that nothing else was written up to here.
    Hear,
    Kill,
    /// A copy of the server takes over that lacks up to so many of the last writes to the table; the slot is as far as
    /// it can be there.
    FailOver(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = || 0..KEYS;
    let step = prop_oneof![
        6 => key().prop_map(Step::Write),
        8 => key().prop_map(Step::Answer),
        2 => key().prop_map(Step::Turn),
        1 => key().prop_map(Step::Second),
        1 => key().prop_map(Step::Reset),
        6 => Just(Step::Keep),
        3 => (1u64..40).prop_map(Step::Wait),
        1 => Just(Step::Hear),
        1 => Just(Step::Ask),
        1 => Just(Step::Kill),
        1 => (0usize..6).prop_map(Step::FailOver),
    ];
    prop::collection::vec(step, 0..300)
}

/// What an event is here: its commit, which is also its place in the WAL.
fn place(commit: u64) -> Place {
    Place { commit_lsn: Lsn::new(commit), ordinal: 0 }
}

#[derive(Debug)]
enum Job {
    Park(Vec<(QueueId, Place)>),
    Load(Vec<Place>, usize),
    Remove(Vec<Place>),
    Ask,
    /// What the table had then.
    Answer(Box<Parking>),
}

/// On its way to the broker.
#[derive(Clone, Copy, Debug)]
struct Sent {
    place: Place,
    number: Option<u64>,
    tried: Option<Tried>,
}

struct World {
    now: Instant,
    /// The end of the WAL; every event and every write to the table moves it.
    wal: u64,
    written: Vec<(u64, usize)>,
    /// What the relay was last told of the WAL's end. A copy of the server has as much: the server waits for that.
    heard: u64,
    /// By key; each with its queue.
    table: BTreeMap<Place, QueueId>,
    /// The table after each write to it.
    history: Vec<(u64, BTreeMap<Place, QueueId>)>,
    broker: [Vec<Place>; KEYS],
    refuses: [bool; KEYS],
    /// The relay.
    confirmed: u64,
    /// Where the slot was at the start.
    began: u64,
    marks: Marks,
    parking: Parking,
    sink: [VecDeque<Sent>; KEYS],
    jobs: VecDeque<Job>,
    /// An operator waits for an answer, since then; the keeper has the request.
    asking: Option<(Instant, bool)>,
}

fn queue(key: usize) -> QueueId {
    QueueId { sink: Some(SinkIndex(0)), key: key as u64 }
}

fn cause(key: usize) -> Cause {
    let (destination, event) = (key.to_string(), String::new());
    let (sink, failure) = (Some(SinkIndex(0)), Failure::fixable("no"));
    Cause { sink, destination, failure, event, since: Timestamp::default() }
}

fn row() -> OutboxEvent {
    let (schema, table) = (String::new(), String::new());
    let roles = std::array::from_fn(|_| RoleSource::Missing);
    let shape = Shape { schema, table, columns: Vec::new(), roles, created_at: None };
    OutboxEvent { shape: Arc::new(shape), tuple: Tuple::from_values([]) }
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            now: Instant::now(),
            wal: 1,
            written: Vec::new(),
            heard: 1,
            table: BTreeMap::new(),
            history: vec![(1, BTreeMap::new())],
            broker: Default::default(),
            refuses: [false; KEYS],
            confirmed: 1,
            began: 1,
            marks: Marks::new(Lsn::new(1).into()),
            parking: Parking::default(),
            sink: Default::default(),
            jobs: VecDeque::new(),
            asking: None,
        };
        world.start();
        world
    }

    fn content(&self) -> Parking {
        let mut stored: BTreeMap<QueueId, StoredQueue> = BTreeMap::new();
        for (first, id) in &self.table {
            let cause = cause(usize::try_from(id.key).unwrap());
            let new = StoredQueue { id: *id, first: *first, events: 0, cause };
            stored.entry(*id).or_insert(new).events += 1;
        }
        let limits = ParkedTotals { events: 1000, bytes: 1 << 30 };
        let stored = stored.into_values().collect();
        let kept = self.table.keys().filter(|it| it.commit_lsn.as_u64() > self.began);
        let kept = kept.map(|place| (*place, String::new())).collect();
        let kept = (kept, Lsn::new(self.wal).into());
        Parking::new(limits, ParkedTotals::default(), stored, kept, self.now)
    }

    /// The table was read anew.
    fn take_up(&mut self, fresh: Parking) {
        for (id, cause, event) in self.parking.replace(fresh) {
            if let Some(position) = self.parking.kept(event.place, b"") {
                self.marks.depends(event.number, position);
                self.marks.settle(event.number);
            } else {
                self.parking.hold(id, event, cause, self.now);
            }
        }
        self.parking.hurry_all(self.now);
    }

    /// Begins where the slot is, with what the table has.
    fn start(&mut self) {
        (self.asking, self.began) = (None, self.confirmed);
        self.parking = self.content();
        self.marks = Marks::new(Lsn::new(self.confirmed).into());
        (self.sink, self.jobs) = (Default::default(), VecDeque::new());
        for (commit, key) in self.written.clone() {
            if commit > self.confirmed {
                self.read(commit, key);
            }
        }
    }

    fn read(&mut self, commit: u64, key: usize) {
        let (place, number) = (place(commit), self.marks.event());
        self.marks.commit(Lsn::new(commit).into());
        self.parking.got_to(Lsn::new(commit).into());
        if let Some(position) = self.parking.kept(place, b"") {
            self.marks.depends(number, position);
            return self.marks.settle(number);
        }
        let destination = Destination::Topic(key.to_string().into());
        match self.parking.waits(queue(key), &destination, None, false) {
            Some(waits) => self.parking.join(waits, self.held(place, number)),
            None => self.sink[key].push_back(Sent { place, number: Some(number), tried: None }),
        }
    }

    fn held(&self, place: Place, number: u64) -> HeldEvent {
        HeldEvent {
            number,
            place,
            event: row(),
            transaction: Transaction::default(),
            id: String::new(),
            destination: String::new(),
            refusal: None,
            fate: Fate::Parked,
            is_copied: false,
            is_partial: false,
            since: self.now,
            share: Share::default(),
        }
    }

    fn answer(&mut self, key: usize) {
        self.answer_to(key, 0, self.refuses[key]);
    }

    fn answer_to(&mut self, key: usize, nth: usize, refuses: bool) {
        let Some(Sent { place, number, tried }) = self.sink[key].remove(nth) else { return };
        if !refuses {
            self.broker[key].push(place);
            if let Some(number) = number {
                self.marks.settle(number);
            }
            if let Some(tried) = tried {
                self.parking.delivered(tried, place, number.is_some());
            }
            return;
        }
        match (number, tried) {
            (None, Some(tried)) => self.parking.put_back(tried, place, cause(key), self.now),
            (Some(number), tried) => {
                if let Some(tried) = tried {
                    self.parking.called_back(tried, place, true);
                }
                let held = self.held(place, number);
                self.parking.hold(queue(key), held, cause(key), self.now);
            }
            (None, None) => unreachable!(),
        }
        // The later ones of the key come back as well.
        self.come_back(key, nth);
    }

    fn come_back(&mut self, key: usize, nth: usize) {
        for Sent { place, number, tried } in self.sink[key].split_off(nth) {
            if !self.parking.calls_back(queue(key), tried, place, number.is_some()) {
                self.sink[key].push_back(Sent { place, number, tried });
                continue;
            }
            if let Some(tried) = tried {
                self.parking.called_back(tried, place, number.is_some());
            }
            if let Some(number) = number {
                self.parking.join(Waits::In(queue(key)), self.held(place, number));
            }
        }
    }

    /// What a session does again and again.
    fn tend(&mut self) {
        self.marks.advance();
        self.confirmed = self.marks.confirmed().lsn().as_u64();
        if self.asking.is_some_and(|(_, is_given)| is_given) {
            return self.parking.forget();
        }
        if let Some(places) = self.parking.take_delivered() {
            self.jobs.push_back(Job::Remove(places));
        }
        if self.parking.is_unsure() {
            self.asking.get_or_insert((self.now, false));
        }
        if self.asking.is_none() {
            let Tries { events, load, rows } = self.parking.tries(self.now);
            if !load.is_empty() {
                self.jobs.push_back(Job::Load(load, rows.min(3)));
            }
            self.send(events);
        }
        let events = self.parking.take_ripe(Ripe::Old, self.now);
        let events: Vec<_> = events.into_iter().map(|(id, event, _)| (id, event.place)).collect();
        if !events.is_empty() {
            self.jobs.push_back(Job::Park(events));
        }
        self.parking.forget();
        if let Some((began, is_given)) = &mut self.asking {
            let is_busy = self.parking.is_busy() || self.parking.is_trying();
            if !is_busy || self.now >= *began + Duration::from_secs(3) {
                *is_given = true;
                self.jobs.push_back(Job::Ask);
            }
        }
    }

    fn send(&mut self, events: Vec<(Tried, HeldEvent)>) {
        for (tried, event) in events {
            let key = usize::try_from(tried.queue.key).unwrap();
            let (place, number) = (event.place, Some(event.number));
            self.sink[key].push_back(Sent { place, number, tried: Some(tried) });
        }
    }

    fn keep(&mut self) {
        let Some(job) = self.jobs.pop_front() else { return };
        self.wal += 1;
        let position = Lsn::new(self.wal).into();
        match job {
            Job::Park(events) => {
                self.table.extend(events.into_iter().map(|(id, place)| (place, id)));
                let settled = self.parking.written(&[], self.now);
                self.marks.depends(*settled.iter().min().unwrap(), position);
                settled.into_iter().for_each(|number| self.marks.settle(number));
            }
            Job::Load(firsts, rows) => {
                let pages = firsts.into_iter().map(|first| self.page(first, rows)).collect();
                for (tried, event) in self.parking.loaded(pages) {
                    let key = usize::try_from(tried.queue.key).unwrap();
                    let sent = Sent { place: event.place, number: None, tried: Some(tried) };
                    self.sink[key].push_back(sent);
                }
            }
            Job::Ask => {
                let answer = Job::Answer(Box::new(self.content()));
                self.jobs.push_front(answer);
            }
            Job::Answer(content) => {
                self.asking = None;
                self.take_up(*content);
            }
            Job::Remove(places) => {
                self.table.retain(|place, _| !places.contains(place));
                let released = self.parking.removed(places.len());
                match released.iter().map(|(_, event)| event.number).min() {
                    Some(first) => self.marks.depends(first, position),
                    None => self.marks.depends_from_here(position),
                }
                self.send(released);
            }
        }
        self.history.push((self.wal, self.table.clone()));
    }

    fn fail_over(&mut self, lacks: usize) {
        let last = self.written.last().map_or(1, |(commit, _)| *commit);
        let least = self.heard.max(last);
        for _ in 0..lacks {
            if self.history.len() > 1 && self.history.last().is_some_and(|(wal, _)| *wal > least) {
                self.history.pop();
            }
        }
        let (wal, table) = self.history.last().cloned().unwrap();
        (self.wal, self.table) = (wal.max(least), table);
        self.start();
    }

    fn page(&self, first: Place, rows: usize) -> ParkedPage {
        let id = self.table.get(&first).copied();
        let of_queue = self.table.range(first..).filter(|(_, it)| Some(**it) == id);
        let mut places = of_queue.map(|(place, _)| *place);
        let events = places.by_ref().take(rows).map(|place| ParkedEvent {
            place,
            transaction: Transaction::default(),
            event: row(),
            id: String::new(),
            sink: None,
            destination: String::new(),
            key: None,
            refusal: None,
            fate: Fate::Parked,
        });
        let events = events.collect();
        ParkedPage { first, events, next: places.next() }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Write(key) => {
                self.wal += 1;
                self.written.push((self.wal, *key));
                self.read(self.wal, *key);
            }
            Step::Answer(key) => self.answer(*key),
            Step::Turn(key) => self.refuses[*key] ^= true,
            Step::Second(key) => self.answer_to(*key, 1, true),
            Step::Reset(key) => self.come_back(*key, 0),
            Step::Keep => self.keep(),
            Step::Ask => {
                self.asking.get_or_insert((self.now, false));
            }
            Step::Wait(seconds) => self.now += Duration::from_secs(*seconds),
            Step::Hear => {
                self.heard = self.wal;
                self.marks.progress(Lsn::new(self.wal).into());
                self.parking.got_to(Lsn::new(self.wal).into());
            }
            Step::Kill => self.start(),
            Step::FailOver(lacks) => self.fail_over(*lacks),
        }
        self.tend();
    }

    /// Everything is mended, and time goes by. On the way one more thing happens.
    fn mend(&mut self, (then, last): (usize, Step)) {
        self.refuses = [false; KEYS];
        for turn in 0..2000 {
            (0..KEYS).for_each(|key| self.step(&Step::Answer(key)));
            self.step(&Step::Keep);
            if turn == then {
                self.step(&last);
            }
            self.step(&Step::Wait(turn as u64 % 2));
            if turn % 10 == 0 {
                self.step(&Step::Hear);
                if turn > then && self.parking.is_empty() && self.confirmed == self.wal {
                    return;
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_key_arrives_in_order_and_ends_with_its_newest_event(
        steps in steps(),
        last in (0usize..60, prop_oneof![Just(Step::Kill), (1usize..4).prop_map(Step::FailOver)]),
    ) {
        let mut world = World::new();
        steps.iter().for_each(|step| world.step(step));
        world.mend(last);
        for key in 0..KEYS {
            let written = world.written.iter().filter(|(_, of)| *of == key);
            let written: Vec<Place> = written.map(|(commit, _)| place(*commit)).collect();
            let mut first = Vec::new();
            for place in &world.broker[key] {
                if !first.contains(place) {
                    first.push(*place);
                }
            }
            prop_assert_eq!(&first, &written, "key {}", key);
            prop_assert_eq!(world.broker[key].last(), written.last(), "key {}", key);
        }
        prop_assert!(world.table.is_empty() && world.parking.is_empty(), "{:?}", world.parking);
        prop_assert_eq!(world.parking.waiting(), 0);
        prop_assert_eq!(world.confirmed, world.wal);
    }
}
