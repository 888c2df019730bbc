//! Tests the causes of duplicates in Kafka on fixed histories. Times are in milliseconds.

use std::collections::{BTreeMap, BTreeSet};

use crate::brokers::KafkaPlace;
use crate::delays::DelayCause;
use crate::duplicates::Millis;
use crate::duplicates::causes::{Cause, Evidence, FaultPeriod, KafkaRecord, LSN_HEADER};
use crate::duplicates::logs::{LogLine, Signal};
use crate::oracle::RelayAndEvent;

const COMMITTED_AT: Millis = 10_000;
const TAKEOVER_AT: Millis = 11_000;
const READ_AT: Millis = 12_000;

pub fn run() {
    a_plain_kill_excuses_no_duplicate();
    a_log_line_excuses_only_its_own_relay_and_time();
    a_delay_excuses_only_a_copy_that_may_have_been_unreadable();
    a_new_session_excuses_only_a_partition_with_events_in_flight();
    a_record_excuses_only_its_own_key_or_partition();
    a_log_line_is_recognized_by_its_message();
}

/// The evidence for sink 0, to which relay 0 sends.
struct History {
    records: Vec<KafkaRecord>,
    faults: Vec<FaultPeriod>,
    log: Vec<LogLine>,
    held: BTreeSet<RelayAndEvent>,
}

impl History {
    /// Process 1 sends events 1 and 2 and is killed. Process 2 sends both again, as it does with
    /// `prevent_duplicates: false`.
    fn plain_kill() -> Self {
        Self {
            records: vec![record(1, "a"), record(2, "b"), record(1, "a"), record(2, "b")],
            faults: Vec::new(),
            log: vec![line(1, 0, takeover()), line(2, TAKEOVER_AT, takeover())],
            held: BTreeSet::new(),
        }
    }

    /// Returns the cause of each duplicate.
    fn causes(&self) -> Vec<Option<Cause>> {
        let evidence = Evidence {
            sink: 0,
            records: &self.records,
            faults: &self.faults,
            log: &self.log,
            old_processes: &BTreeSet::new(),
            exposed: &BTreeSet::new(),
            held: &self.held,
        };
        let repeats = (0..self.records.len()).filter_map(|index| evidence.repeat_at(index));
        repeats.map(|repeat| evidence.cause_of(repeat)).collect()
    }
}

fn record(event: usize, key: &str) -> KafkaRecord {
    let headers = [("id".to_owned(), event.to_string()), (LSN_HEADER.to_owned(), "0/1".to_owned())];
    KafkaRecord {
        relay: 0,
        event,
        place: KafkaPlace { partition: 0, offset: 0, timestamp: COMMITTED_AT },
        key: key.to_owned(),
        headers: BTreeMap::from(headers),
        read_at: READ_AT,
    }
}

fn line(process: usize, time: Millis, signal: Signal) -> LogLine {
    LogLine { relay: 0, process, time, signal, text: String::new() }
}

fn takeover() -> Signal {
    Signal::Takeover { slot: "r0".to_owned() }
}

fn a_plain_kill_excuses_no_duplicate() {
    assert_eq!(History::plain_kill().causes(), [None, None]);

    // A repeat explains the later ones of its key, but never itself.
    let records = vec![record(1, "a"), record(2, "a"), record(1, "a"), record(2, "a")];
    let of_one_key = History { records, ..History::plain_kill() };
    assert_eq!(of_one_key.causes(), [None, Some(Cause::RepeatInKey)]);
}

fn a_log_line_excuses_only_its_own_relay_and_time() {
    let causes_with = |line| {
        let mut history = History::plain_kill();
        history.log.push(line);
        history.causes()
    };
    let unread = |time| line(2, time, Signal::UnreadTail { reason: String::new() });
    assert_eq!(causes_with(unread(READ_AT)), [Some(Cause::UnreadTail); 2]);
    assert_eq!(causes_with(unread(COMMITTED_AT - 1)), [None; 2], "excused by an old line");
    assert_eq!(causes_with(unread(READ_AT + 1)), [None; 2], "excused by a later line");
    let of_other_relay = LogLine { relay: 1, ..unread(READ_AT) };
    assert_eq!(causes_with(of_other_relay), [None; 2], "excused by another relay");

    let last_words = |time| line(1, time, Signal::Other);
    assert_eq!(causes_with(last_words(TAKEOVER_AT + 1)), [Some(Cause::LivePredecessor); 2]);
    assert_eq!(causes_with(last_words(TAKEOVER_AT - 1)), [None; 2], "excused by a dead process");
}

fn a_delay_excuses_only_a_copy_that_may_have_been_unreadable() {
    let with_fault = |cause, end| History {
        faults: vec![FaultPeriod { cause, start: 0, end: Some(end) }],
        ..History::plain_kill()
    };
    let freeze = |relay| DelayCause::Freeze { relay, process: 1 };
    let stall = |sink| DelayCause::SinkStall { sink };
    assert_eq!(with_fault(freeze(0), TAKEOVER_AT).causes(), [Some(Cause::Frozen); 2]);
    assert_eq!(with_fault(stall(0), TAKEOVER_AT).causes(), [Some(Cause::DelayedLink); 2]);
    assert_eq!(with_fault(freeze(1), TAKEOVER_AT).causes(), [None; 2], "excused by another relay");
    assert_eq!(with_fault(stall(1), TAKEOVER_AT).causes(), [None; 2], "excused by another link");
    assert_eq!(with_fault(stall(0), 1).causes(), [None; 2], "excused by an old fault");

    let mut history = with_fault(freeze(0), TAKEOVER_AT);
    history.records[0].read_at = TAKEOVER_AT - 1;
    assert_eq!(history.causes(), [None, Some(Cause::Frozen)], "excused a readable copy");
}

fn a_new_session_excuses_only_a_partition_with_events_in_flight() {
    let mut history = History::plain_kill();
    history.log[1].process = 1;
    history.records.truncate(3);
    assert_eq!(history.causes(), [Some(Cause::EarlierSessionInFlight)]);

    history.records[0].read_at = TAKEOVER_AT - 1;
    history.records[1].place.partition = 1;
    assert_eq!(history.causes(), [None], "excused although nothing was in flight there");
}

fn a_record_excuses_only_its_own_key_or_partition() {
    let causes_with = |record| {
        let mut history = History::plain_kill();
        history.records.insert(2, record);
        history.causes()
    };
    let of_other_relay = KafkaRecord { relay: 1, ..record(1, "a") };
    assert_eq!(causes_with(of_other_relay), [Some(Cause::SharedId), None]);

    let mut older = record(3, "a");
    older.place.timestamp -= 1;
    assert_eq!(causes_with(older), [Some(Cause::TimeBackward), None]);

    let mut resent = record(3, "a");
    resent.headers.insert("pgoutbox-resent".to_owned(), String::new());
    assert_eq!(causes_with(resent.clone()), [Some(Cause::KeySentFirst), None]);
    resent.place.partition = 1;
    assert_eq!(causes_with(resent), [None; 2], "excused by another partition");

    let mut history = History { held: BTreeSet::from([(0, 1)]), ..History::plain_kill() };
    history.records[1].place.partition = 1;
    history.records[3].place.partition = 1;
    assert_eq!(history.causes(), [Some(Cause::ParkedOrHeld), None]);
}

/// Producers are also replaced without a failure, which leaves no delivery in doubt.
fn a_log_line_is_recognized_by_its_message() {
    let parse = |failures: usize| {
        let line = serde_json::json!({"timestamp": "1970-01-01T00:00:01.002999Z",
            "message": "replacing the producer", "failures": failures});
        LogLine::parse(0, 1, &line.to_string()).map(|it| (it.time, it.signal))
    };
    assert_eq!(parse(1), Some((1002, Signal::ReplacedProducer)));
    assert_eq!(parse(0), Some((1002, Signal::Other)));
}
