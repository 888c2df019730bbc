//! Tests the rules on one partition, which is a list of the events that were written to it.

use bytes::Bytes;
use pgoutbox_routing::{Headers, RouteIndex};
use pgoutbox_sink::stdout;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use smallvec::SmallVec;

use super::*;
use crate::retention::Retention;

const LANE: Lane = Lane(0);
const OTHER_LANE: Lane = Lane(1);

/// The commit times of all events are counted from here.
const BASE_MS: i64 = 1_800_000_000_000;

/// An event with the time that it is sent with.
#[derive(Clone, Debug)]
struct Sent {
    event: RoutedEvent,
    time: RecordTime,
}

/// Builds an event whose value is its ID.
fn event(key: &str, id: u64, commit_ms: i64) -> Sent {
    const TEXT: u32 = 25;
    let id = Bytes::from(id.to_string());
    let mut event = stdout::example::event(TEXT, None);
    event.key = Some(Bytes::from(key.to_owned()));
    event.value = Some(id.clone());
    event.headers =
        Headers { names: ["id".into()].into(), values: SmallVec::from_iter([(0, Some(id))]) };
    event.transaction.commit_time_micros = (BASE_MS + commit_ms) * 1000;
    event.timestamp_micros = Some(event.transaction.commit_time_micros);
    event.has_default_timestamp = true;
    let time = RecordTime::choose(&event, Retention::Unlimited, BASE_MS + commit_ms);
    Sent { event, time }
}

impl Sent {
    /// Returns the same event as it is sent an hour later, with the send time.
    fn late(&self) -> Self {
        let time = RecordTime::choose(&self.event, Retention::Millis(1000), BASE_MS + 3_600_000);
        Self { event: self.event.clone(), time }
    }

    fn with(&self, change: impl FnOnce(&mut RoutedEvent)) -> Self {
        let mut changed = self.clone();
        change(&mut changed.event);
        changed
    }

    fn offer(&self) -> Offer<'_> {
        let Self { event, time } = self;
        Offer { lane: LANE, event, time, is_candidate: true, has_in_flight: false }
    }

    fn record(&self) -> Record<'_> {
        Record::of_event(&self.event, &self.time)
    }
}

fn new_session() -> Tails {
    Tails::new(Arc::new(IdHeaders::new(vec![Some("id".to_owned()), None])))
}

fn bounds(start: u64, end: u64) -> Bounds {
    Bounds { start, end, replicas: 3, in_sync: 3, min_in_sync: Some(2) }
}

/// Reads the requested tail from `log`, as a broker would serve it.
fn read(tails: &mut Tails, log: &[Sent]) -> TailRead {
    let request = tails.take_requests().remove(0);
    let start = log.iter().position(|sent| sent.time.timestamp_ms >= Some(request.since_ms));
    let start = start.unwrap_or(log.len());
    let mut read = tails.begin_read(request, bounds(start as u64, log.len() as u64)).unwrap();
    for (offset, sent) in (0..).zip(log).skip(start) {
        read.add(offset, &sent.record());
    }
    read
}

/// Returns the offset at which the event is found, after reading the tail if that is requested.
fn find(tails: &mut Tails, log: &[Sent], offer: Offer<'_>) -> Option<u64> {
    let now = Instant::now();
    match tails.find(offer, now) {
        Lookup::Found(location) => Some(location.offset),
        Lookup::Absent => None,
        Lookup::Wait => {
            let read = read(tails, log);
            tails.finish(offer.lane, Ok(read), now).unwrap();
            find(tails, log, offer)
        }
    }
}

/// Returns where a new session finds each of `events`.
fn offsets(log: &[&Sent], events: &[&Sent]) -> Vec<Option<u64>> {
    let log = Vec::from_iter(log.iter().copied().cloned());
    let mut tails = new_session();
    events.iter().map(|sent| find(&mut tails, &log, sent.offer())).collect()
}

/// Returns a session in which `LANE` waits for its tail, and the request for that.
fn waiting_session(now: Instant) -> (Tails, ReadRequest) {
    let mut tails = new_session();
    assert_eq!(tails.find(event("a", 1, 0).offer(), now), Lookup::Wait);
    let request = tails.take_requests().remove(0);
    (tails, request)
}

#[test]
fn written_events_are_found_and_the_others_are_sent() {
    let [a1, b2, a3, b4] = [event("a", 1, 0), event("b", 2, 1), event("a", 3, 2), event("b", 4, 3)];
    // Key `a` was held, so only `b` has records.
    assert_eq!(offsets(&[&b2, &b4], &[&a1, &b2, &a3, &b4]), [None, Some(0), None, Some(1)]);
}

#[test]
fn the_log_1_2_1_ends_on_2() {
    // The repeat is noticed by its ID if the times are equal, and by its time if its original is
    // older than the tail.
    for second_commit_ms in [0, 5, 5000] {
        let [first, second] = [event("a", 1, 0), event("a", 2, second_commit_ms)];
        let log = [&first, &second, &first];
        assert_eq!(offsets(&log, &[&second]), [None], "{second_commit_ms}");
        assert_eq!(offsets(&log, &[&first, &second]), [Some(2), None], "{second_commit_ms}");
    }
}

#[test]
fn a_late_repeat_counts_with_its_original_time() {
    let [first, second] = [event("a", 1, 0), event("a", 2, 5000)];
    assert_eq!(offsets(&[&first, &second, &first.late()], &[&second]), [None]);
}

#[test]
fn a_record_without_an_id_may_be_a_repeat() {
    let first = event("a", 1, 0);
    let anonymous = first.with(|event| event.headers.values.clear());
    assert_eq!(offsets(&[&first, &anonymous], &[&first]), [None]);
}

#[test]
fn a_record_stands_for_only_one_of_several_twins() {
    let twin = event("a", 1, 0);
    assert_eq!(offsets(&[&twin], &[&twin, &twin, &twin]), [Some(0), None, None]);
    assert_eq!(offsets(&[&twin, &twin], &[&twin, &twin, &twin]), [Some(1), None, None]);
}

#[test]
fn any_difference_in_the_record_means_that_the_event_is_sent() {
    let original = event("a", 1, 0).with(|event| event.value = None);
    let others = [
        event("a", 1, 1).with(|event| event.value = None),
        original.with(|event| event.value = Some(Bytes::new())),
        original.with(|event| event.key = Some(Bytes::from_static(b"b"))),
        original.with(|event| {
            event.headers.names = ["id".into(), "traceparent".into()].into();
            event.headers.values.push((1, None));
        }),
    ];
    assert_eq!(offsets(&[&original], &[&original]), [Some(0)]);
    for other in &others {
        assert_eq!(offsets(&[other], &[&original]), [None], "{:?}", other.record());
    }
}

#[test]
fn the_later_events_of_a_key_follow_one_that_is_sent() {
    let [first, second, third] = [event("a", 1, 0), event("a", 2, 1), event("a", 3, 2)];
    let log = [&first, &third];
    assert_eq!(offsets(&log, &[&first, &second, &second, &third]), [Some(0), None, None, None]);

    let log = [first.clone(), second.clone(), third.clone()];
    let mut tails = new_session();
    assert_eq!(find(&mut tails, &log, first.offer()), Some(0));
    assert_eq!(find(&mut tails, &log, Offer { is_candidate: false, ..second.offer() }), None);
    assert_eq!(find(&mut tails, &log, third.offer()), None);
}

#[test]
fn a_record_from_before_the_start_time_is_not_matched() {
    let [newer, older] = [event("a", 1, 5000), event("b", 2, 0)];
    assert_eq!(offsets(&[&newer, &older], &[&newer, &older]), [Some(0), None]);
}

#[test]
fn an_event_without_a_key_is_found_by_its_id() {
    let [first, second] = [1, 2].map(|id| event("", id, 0).with(|event| event.key = None));
    assert_eq!(offsets(&[&second], &[&first, &second]), [None, Some(0)]);
}

#[test]
fn an_id_is_not_mistaken_for_a_key_with_the_same_text() {
    let [keyless, keyed] = [event("", 1, 0).with(|event| event.key = None), event("1", 2, 0)];
    assert_eq!(offsets(&[&keyed], &[&keyless, &keyed]), [None, Some(0)]);
}

#[test]
fn an_event_that_cannot_be_recognized_starts_no_read() {
    let usual = event("a", 1, 0);
    let unrecognizable = [
        usual.late(),
        usual.with(|event| event.timestamp_micros = Some(1000)),
        usual.with(|event| event.headers.values.clear()),
        usual.with(|event| event.route = RouteIndex(1)),
        usual.with(|event| event.route = RouteIndex::DEAD_LETTER),
        usual.with(|event| (event.key, event.ordering_key) = (None, Some(7))),
        usual.with(|event| (event.partition, event.ordering_key) = (Some(0), Some(7))),
    ];
    let mut offers = Vec::from_iter(unrecognizable.iter().map(Sent::offer));
    offers.push(Offer { is_candidate: false, ..usual.offer() });
    offers.push(Offer { has_in_flight: true, ..usual.offer() });

    for offer in offers {
        let mut tails = new_session();
        assert_eq!(tails.find(offer, Instant::now()), Lookup::Absent, "{offer:?}");
        assert_eq!(tails.take_requests(), []);
    }
}

#[test]
fn a_partition_with_events_of_an_earlier_session_in_flight_is_never_read() {
    let log = [event("a", 1, 0), event("b", 2, 1)];
    let mut tails = new_session();
    assert_eq!(find(&mut tails, &log, Offer { has_in_flight: true, ..log[0].offer() }), None);
    assert_eq!(find(&mut tails, &log, log[1].offer()), None);
}

#[test]
fn an_event_ahead_of_the_first_candidate_makes_only_its_own_key_repeat() {
    let parked = event("a", 1, 0);
    let log = [event("a", 2, 1), event("b", 3, 2)];
    let mut tails = new_session();
    assert_eq!(find(&mut tails, &log, Offer { is_candidate: false, ..parked.offer() }), None);

    // The retry is still in flight, so it would land behind event 2.
    let offsets = log.each_ref().map(|sent| {
        let offer = Offer { has_in_flight: true, ..sent.offer() };
        find(&mut tails, &log, offer)
    });
    assert_eq!(offsets, [None, Some(1)]);
}

#[test]
fn a_tail_counts_only_if_it_was_read_to_its_end() {
    let now = Instant::now();
    let first = event("a", 1, 0);
    let incomplete = Some(Discard::Incomplete { position: 2, end: 4 });
    let found = Lookup::Found(RecordOffset { partition: 0, offset: 0 });
    for (position, discarded, lookup) in [(2, incomplete, Lookup::Absent), (4, None, found)] {
        let (mut tails, request) = waiting_session(now);
        let mut read = tails.begin_read(request, bounds(0, 4)).unwrap();
        read.add(0, &first.record());
        read.advance_to(position);
        assert_eq!(tails.finish(LANE, Ok(read), now), Some(Finished { lane: LANE, discarded }));
        assert_eq!(tails.find(first.offer(), now), lookup);
    }
}

#[test]
fn a_tail_needs_enough_replicas_in_sync() {
    let is_read = |replicas, in_sync, min_in_sync| {
        let (mut tails, request) = waiting_session(Instant::now());
        tails.begin_read(request, Bounds { replicas, in_sync, min_in_sync, ..bounds(0, 1) }).is_ok()
    };
    assert!(is_read(3, 2, Some(2)) && is_read(3, 1, Some(1)));
    assert!(!is_read(3, 2, Some(3)) && !is_read(1, 1, Some(2)));
    assert!(is_read(3, 2, None) && is_read(1, 1, None));
    assert!(!is_read(3, 1, None));
}

#[test]
fn the_limit_on_records_covers_all_reads_of_a_session() {
    let (mut tails, request) = waiting_session(Instant::now());
    let mut refusal = |records| tails.begin_read(request, bounds(7, 7 + records)).err();
    assert_eq!(refusal(MAX_RECORDS - 1), None);
    assert_eq!(refusal(2), Some(Discard::TooLong { records: 2 }));
    assert_eq!(refusal(1), None);
}

#[test]
fn the_limit_on_waiting_covers_all_reads_of_a_session() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let sent = event("a", 1, 0);
    let (mut tails, _) = waiting_session(start);
    tails.finish(LANE, Err(Discard::Denied), at(4)).unwrap();
    assert_eq!(tails.deadline(), None);

    assert_eq!(tails.find(Offer { lane: OTHER_LANE, ..sent.offer() }, at(100)), Lookup::Wait);
    assert_eq!(tails.deadline(), Some(at(106)));
    assert_eq!(tails.expire(at(105)), []);
    let timed_out = Finished { lane: OTHER_LANE, discarded: Some(Discard::TimedOut) };
    assert_eq!(tails.expire(at(106)), [timed_out]);

    assert_eq!(tails.finish(OTHER_LANE, Err(Discard::Denied), at(107)), None);
    assert_eq!(tails.find(Offer { lane: Lane(2), ..sent.offer() }, at(107)), Lookup::Absent);
}

/// What one session does before it crashes.
#[derive(Clone, Copy, Debug)]
struct Life {
    /// How many events it settles, and how many of those it confirms at most.
    settled: usize,
    confirmed: usize,
    can_read: bool,
    /// Whether it sends with the send time.
    is_late: bool,
}

/// Generates events of three keys, each with its index as its ID. Their commit times never go back,
/// and are often equal or further apart than the lookback.
fn events() -> impl Strategy<Value = Vec<Sent>> {
    let keys = prop::sample::select(vec!["a", "b", "c"]);
    let gaps_ms = prop::sample::select(vec![0_i64, 0, 1, 400, 3000]);
    prop::collection::vec((keys, gaps_ms), 1..20).prop_map(|steps| {
        let mut commit_ms = 0;
        let mut events = Vec::new();
        for (id, (key, gap_ms)) in (0..).zip(steps) {
            commit_ms += gap_ms;
            events.push(event(key, id, commit_ms));
        }
        events
    })
}

fn lives() -> impl Strategy<Value = Vec<Life>> {
    let parts = (0..12_usize, 0..6_usize, any::<bool>(), prop::bool::weighted(0.2));
    let life = parts.prop_map(|(settled, confirmed, can_read, is_late)| Life {
        settled,
        confirmed,
        can_read,
        is_late,
    });
    prop::collection::vec(life, 0..6)
}

/// Returns the partition after `lives`, and after a last session that settles everything.
fn deliver(events: &[Sent], lives: &[Life]) -> Vec<Sent> {
    let last = Life { settled: events.len(), confirmed: 0, can_read: true, is_late: false };
    let mut log = Vec::new();
    let mut unconfirmed = events;
    for life in lives.iter().chain([&last]) {
        let mut tails = new_session();
        let settled = life.settled.min(unconfirmed.len());
        for sent in &unconfirmed[..settled] {
            let sent = if life.is_late { sent.late() } else { sent.clone() };
            if !life.can_read || find(&mut tails, &log, sent.offer()).is_none() {
                log.push(sent);
            }
        }
        unconfirmed = &unconfirmed[life.confirmed.min(settled)..];
    }
    log
}

fn values<'a>(events: impl IntoIterator<Item = &'a Sent>) -> Vec<Option<Bytes>> {
    events.into_iter().map(|sent| sent.event.value.clone()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

    #[test]
    fn crashes_repeat_nothing_if_every_session_can_read(events in events(), lives in lives()) {
        let reading = |life: Life| Life { can_read: true, is_late: false, ..life };
        let log = deliver(&events, &Vec::from_iter(lives.into_iter().map(reading)));
        prop_assert_eq!(values(&log), values(&events));
    }

    #[test]
    fn nothing_is_lost_and_each_key_ends_on_its_newest_event(events in events(), lives in lives()) {
        let log = deliver(&events, &lives);
        let written = values(&log);
        for sent in &events {
            prop_assert!(written.contains(&sent.event.value));
            let has_key = |other: &&Sent| other.event.key == sent.event.key;
            prop_assert_eq!(values(log.iter().rfind(has_key)), values(events.iter().rfind(has_key)));
        }
    }

    #[test]
    fn each_of_any_number_of_twins_has_a_record(written in 0..6_usize, unwritten in 0..6_usize) {
        let twin = event("a", 1, 0);
        let found = offsets(&vec![&twin; written], &vec![&twin; written + unwritten]);
        prop_assert!(found.iter().flatten().count() <= written.min(1));
    }
}
