//! Tests the lookups through [`Dispatch`], with a sink whose answers each test sets.
//!
//! An event is a number, which is also its commit LSN. Its tens digit is its lane. The events from
//! 10 to 29 are candidates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_outbox::Place;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_primitives::window::WindowReservation;
use pgoutbox_routing::{RoutedEvent, SinkIndex};
use pgoutbox_sink::{
    Capabilities, DeliveryId, Lane, LaneLimit, Lookup, Mailbox, Recall, RecordOffset, SessionNews,
    SinkClient, stdout,
};

use super::*;
use crate::core::dispatch::{Dispatch, Load, Outcomes, SinkDispatcher};
use crate::core::interface::Now;
use crate::core::recorder::Recorder;
use crate::pause::PausedSink;
use crate::receipt::ReceiptBatch;
use crate::status::journal::Journal;
use crate::store::SessionStart;

const CANDIDATES: Range<Position> = Position::new(10, 0)..Position::new(30, 0);
const RECORD: RecordOffset = RecordOffset { partition: 1, offset: 7 };
const FOUND: Lookup = Lookup::Found(RECORD);

#[derive(Debug, Default)]
struct Broker {
    /// Any event that is not listed is absent.
    answers: BTreeMap<u64, Lookup>,
    asked: Vec<u64>,
    sent: Vec<u64>,
    is_caught_up: bool,
}

#[derive(Debug)]
struct ScriptedSink(Arc<Mutex<Broker>>);

fn number_of(event: &RoutedEvent) -> u64 {
    event.transaction.commit_lsn.as_u64()
}

impl SinkClient for ScriptedSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities::streaming(LaneLimit::SlowStart)
    }

    fn inform(&mut self, news: SessionNews<'_>) {
        self.0.lock().is_caught_up = matches!(news, SessionNews::CaughtUp);
    }

    fn lane(&mut self, event: &RoutedEvent) -> (Lane, bool) {
        (Lane(number_of(event) / 10), true)
    }

    fn find(&mut self, _: Lane, event: &RoutedEvent, _: bool) -> Lookup {
        let mut broker = self.0.lock();
        broker.asked.push(number_of(event));
        broker.answers.get(&number_of(event)).copied().unwrap_or(Lookup::Absent)
    }

    fn enqueue(&mut self, _: DeliveryId, _: Lane, event: &RoutedEvent) -> bool {
        self.0.lock().sent.push(number_of(event));
        true
    }

    fn recall(&mut self, _: Recall) {}
}

fn live_event(number: u64) -> Unsettled {
    let text_oid = 25;
    let mut event = stdout::example::event(text_oid, /* payload */ None);
    event.transaction.commit_lsn = Lsn::new(number);
    let place = Place::new(&event.transaction, 0);
    Unsettled::new(event, place, Origin::Live { number }, WindowReservation::default())
}

struct Fixture {
    dispatch: Dispatch,
    broker: Arc<Mutex<Broker>>,
    outcomes: Outcomes,
    receipts: Recorder,
    now: Now,
}

impl Fixture {
    fn new(max_rate: Option<usize>, answers: &[(u64, Lookup)]) -> Self {
        let now = Now::read();
        let answers = answers.iter().copied().collect();
        let broker = Arc::new(Mutex::new(Broker { answers, ..Broker::default() }));
        let metrics = Metrics::new("orders", ["events"]).unwrap().sink("events").unwrap().clone();
        let sink = Box::new(ScriptedSink(Arc::clone(&broker)));
        let mut dispatch = Dispatch::new(max_rate, Journal::default(), /* seed */ 0);
        dispatch.add_sink("events".to_owned(), sink, Mailbox::default(), metrics, now.instant);
        let start = SessionStart { candidate_commits: CANDIDATES, ..SessionStart::default() };
        dispatch.begin_session(&start, now.instant);

        let outcomes = Outcomes {
            collects_acks: true,
            collects_accepting_destinations: true,
            ..Outcomes::default()
        };
        let receipts = Recorder::new(/* is_enabled */ true, Position::default(), now.instant);
        Self { dispatch, broker, outcomes, receipts, now }
    }

    fn sink(&mut self) -> &mut SinkDispatcher {
        self.dispatch.sink_mut(SinkIndex(0))
    }

    /// Queues these events, and sends or settles all that may be.
    fn offer(&mut self, numbers: &[u64]) {
        let now = self.now;
        for number in numbers {
            self.sink().push(live_event(*number), now.instant);
        }
        self.dispatch.flush(Load::Urgent, now.instant);
        self.dispatch.settle_found(&mut self.outcomes, &mut self.receipts, now);
    }

    fn settled(&self) -> Vec<u64> {
        self.outcomes.settled.iter().filter_map(|(origin, _)| origin.number()).collect()
    }

    fn sent(&self) -> Vec<u64> {
        self.broker.lock().sent.clone()
    }
}

#[test]
fn only_an_event_from_the_stream_that_committed_in_the_range_is_a_candidate() {
    let lookups = Lookups::new(CANDIDATES, Instant::now());
    let are_candidates = [9, 10, 29, 30].map(|number| lookups.is_candidate(&live_event(number)));
    assert_eq!(are_candidates, [false, true, true, false]);

    let probe = Unsettled { origin: Origin::LookaheadProbe, ..live_event(10) };
    assert!(!lookups.is_candidate(&probe));
    let mut dead_letter = live_event(10);
    dead_letter.event.route = RouteIndex::DEAD_LETTER;
    assert!(!lookups.is_candidate(&dead_letter));
}

#[test]
fn a_session_without_candidates_has_caught_up_at_its_start() {
    let overlap_beyond_wal_end = Lookups::new(CANDIDATES.end..CANDIDATES.start, Instant::now());
    assert!(overlap_beyond_wal_end.is_caught_up(Position::default()));
}

#[test]
fn a_found_event_has_a_receipt_but_is_no_acknowledgement() {
    let mut fixture = Fixture::new(/* max_rate */ None, &[(10, FOUND), (11, FOUND)]);
    fixture.offer(&[10, 11, 12, 13]);
    assert_eq!(fixture.settled(), [10, 11]);
    assert_eq!(fixture.sent(), [12], "the lane is still in its slow start");

    let receipts = fixture.receipts.unrecorded().flat_map(ReceiptBatch::receipts);
    assert_eq!(Vec::from_iter(receipts.map(|receipt| receipt.record)), [Some(RECORD); 2]);
    assert!(fixture.outcomes.acks.is_empty() && fixture.outcomes.accepting_destinations.is_empty());
    let sink = fixture.sink();
    assert_eq!(sink.breakers.last_acknowledged_at(), None);
    assert_eq!((sink.metrics.found.get(), sink.metrics.delivered.get()), (2, 0));
}

#[test]
fn found_events_do_not_use_up_the_rate_limit() {
    // The bucket has one token.
    let mut fixture = Fixture::new(Some(1), &[(10, FOUND), (11, FOUND)]);
    fixture.offer(&[10, 11, 12]);
    assert_eq!((fixture.settled(), fixture.sent()), (vec![10, 11], vec![12]));
}

#[test]
fn a_waiting_lane_stops_no_other_and_opens_when_the_session_has_caught_up() {
    let mut fixture = Fixture::new(/* max_rate */ None, &[(10, Lookup::Wait)]);
    let now = fixture.now.instant;
    fixture.offer(&[10, 20]);
    fixture.dispatch.end_lookups_if_caught_up(Position::new(29, 0), now);
    fixture.offer(&[11]);
    assert_eq!(fixture.sent(), [20]);
    assert!(!fixture.broker.lock().is_caught_up);

    fixture.dispatch.end_lookups_if_caught_up(CANDIDATES.end, now);
    fixture.offer(&[30]);
    assert_eq!(fixture.sent(), [20, 10, 30]);
    let broker = fixture.broker.lock();
    assert!(broker.is_caught_up);
    assert_eq!(broker.asked, [10, 20]);
}

#[test]
fn a_paused_sink_is_not_asked() {
    let mut fixture = Fixture::new(/* max_rate */ None, &[(10, FOUND)]);
    fixture.sink().pause(PausedSink::default());
    fixture.offer(&[10]);
    assert!(fixture.broker.lock().asked.is_empty());

    fixture.sink().resume();
    fixture.offer(&[]);
    assert_eq!(fixture.settled(), [10]);
}

#[test]
fn a_found_event_ends_only_a_stall_from_before_the_session() {
    let mut fixture = Fixture::new(/* max_rate */ None, &[(10, FOUND), (20, FOUND)]);
    let earlier = fixture.now.instant;
    fixture.now.instant += Duration::from_secs(1);
    let began_at = fixture.now.instant;
    let start = SessionStart { candidate_commits: CANDIDATES, ..SessionStart::default() };
    fixture.dispatch.begin_session(&start, began_at);
    for (lane, topic, at) in [(Lane(1), "before", earlier), (Lane(2), "during", began_at)] {
        let failure = Failure::transient("the partition hangs");
        fixture.sink().breakers.open_partition(lane, topic.to_owned(), failure, at);
    }

    fixture.offer(&[10, 20]);
    assert_eq!(fixture.outcomes.recovered_destinations, [(SinkIndex(0), "before".to_owned())]);
    assert!(fixture.sink().is_failing("during") && !fixture.sink().is_failing("before"));
}
