//! Checks at each settle point of a chaos walk that every duplicate in Kafka has a cause that the
//! guarantees allow, and counts the causes.
//!
//! After a takeover, a relay reads the *tail* of a partition, and leaves out the events that it
//! finds there. `causes` decides whether something has kept it from finding one, and `logs` reads
//! what the relays have said about that.

pub mod causes;
pub mod logs;

use std::collections::{BTreeMap, BTreeSet};

use time::OffsetDateTime;

use self::causes::{Cause, Evidence, FaultPeriod, KafkaRecord, Repeat};
use self::logs::Signal;
use crate::Result;
use crate::brokers::{Broker, Record};
use crate::delays::DelayCause;
use crate::ledger::Kind;
use crate::oracle::RelayAndEvent;
use crate::walk::Walk;

/// A time in milliseconds since 1970, like the timestamp of a Kafka record.
pub type Millis = i64;

/// A failure's report has the log lines from this long before the commit until this long after the
/// duplicate was read.
const REPORT_MARGIN_MS: Millis = 3000;
/// The most records, and the most log lines, that a failure's report lists.
const MAX_REPORTED_LINES: usize = 200;

/// What a walk remembers in order to judge its duplicates.
#[derive(Default)]
pub struct Duplicates {
    /// The records of each sink that is Kafka.
    records: [Vec<KafkaRecord>; 2],
    /// How many of each sink's records have been judged.
    judged: [usize; 2],
    faults: Vec<FaultPeriod>,
    /// The numbers of the processes that ran the old binary.
    pub old_processes: BTreeSet<usize>,
    /// The events of which a copy arrived while their relay had an exposure.
    exposed: BTreeSet<RelayAndEvent>,
    counts: BTreeMap<Cause, usize>,
}

impl Duplicates {
    pub fn begin_fault(&mut self, cause: DelayCause) {
        self.faults.push(FaultPeriod { cause, start: now(), end: None });
    }

    pub fn end_fault(&mut self, cause: DelayCause) {
        let is_active = |fault: &&mut FaultPeriod| fault.cause == cause && fault.end.is_none();
        if let Some(fault) = self.faults.iter_mut().find(is_active) {
            fault.end = Some(now());
        }
    }
}

impl Walk<'_> {
    /// Keeps a record for the next settle point, if it is from Kafka.
    pub fn remember_kafka_record(&mut self, sink: usize, copy_of: RelayAndEvent, record: &Record) {
        let Some(place) = record.place else { return };
        let (relay, event) = copy_of;
        // The backfill of one table interrupts the stream, so its overlap includes all sources.
        if self.sources().into_iter().any(|source| self.relays[relay].exposure(source).is_some()) {
            self.duplicates.exposed.insert(copy_of);
        }
        self.duplicates.records[sink].push(KafkaRecord {
            relay,
            event,
            place,
            key: record.key.clone().unwrap_or_default(),
            headers: record.headers.clone(),
            read_at: now(),
        });
    }

    /// Fails if a duplicate that has arrived since the previous call has no cause.
    pub fn check_duplicates(&mut self) -> Result {
        if !self.scenario.sinks.contains(&Broker::Kafka) {
            return Ok(());
        }
        let log = logs::read(&self.log_dir)?;
        let held = self.events_of_held_keys();
        for sink in 0..self.destinations.len() {
            let Duplicates { records, judged, faults, old_processes, exposed, counts } =
                &mut self.duplicates;
            let records = &records[sink];
            let evidence =
                Evidence { sink, records, faults, log: &log, old_processes, exposed, held: &held };
            let unjudged = judged[sink]..records.len();
            judged[sink] = records.len();

            let mut unexplained = Vec::new();
            for repeat in unjudged.filter_map(|index| evidence.repeat_at(index)) {
                match evidence.cause_of(repeat) {
                    Some(cause) => *counts.entry(cause).or_default() += 1,
                    None => unexplained.push(repeat),
                }
            }

            let Some(&first) = unexplained.first() else { continue };
            let details = describe_repeat(&evidence, first);
            let events = unexplained.iter().map(|it| records[it.duplicate].relay_and_event());
            let events = Vec::from_iter(events);
            let result = self.fail_if_any("repeated: a duplicate in Kafka has no cause", &events);
            return result.map_err(|error| format!("{error}{details}").into());
        }
        Ok(())
    }

    /// Returns the events that were parked or could be rejected, and the later ones of their keys.
    fn events_of_held_keys(&self) -> BTreeSet<RelayAndEvent> {
        let mut held = BTreeSet::new();
        for relay in 0..self.relays.len() {
            let mut held_keys = BTreeSet::new();
            for event in &self.events {
                let may_be_rejected = matches!(
                    event.kind,
                    Kind::Unrouted(_) | Kind::Oversized(_) | Kind::Invalid(_) | Kind::Versioned(_)
                );
                let was_parked = event.obligations.get(&relay).is_some_and(|it| it.was_parked);
                if may_be_rejected || was_parked {
                    held_keys.insert(&event.key);
                }
                if held_keys.contains(&event.key) {
                    held.insert((relay, event.number));
                }
            }
        }
        held
    }

    /// Prints how often each cause has occurred in a walk with Kafka. It also adds that to the
    /// totals, along with the relays' reads of tails, which show whether the check had any work.
    pub fn report_duplicates(&mut self, seed: u64) -> Result {
        if !self.scenario.sinks.contains(&Broker::Kafka) {
            return Ok(());
        }
        let mut line = format!("seed {seed}: Kafka duplicates by cause:");
        for cause in Cause::ALL {
            let count = self.duplicates.counts.get(&cause).copied().unwrap_or_default();
            line += &format!(" {cause:?}={count}");
            self.totals.add("duplicates in Kafka", format!("{cause:?}"), count);
        }
        println!("{line}");

        let section = "tails in Kafka";
        let found = "events that were found, and not sent again";
        self.totals.add(section, found, 0);
        for line in logs::read(&self.log_dir)? {
            match line.signal {
                Signal::Found { events } => self.totals.add(section, found, events),
                Signal::UnreadTail { reason } => {
                    self.totals.add(section, format!("unread: {reason}"), 1);
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Returns both copies, and the records, faults and log lines around them. The report of a failed
/// walk adds the event's history and the actions.
fn describe_repeat(evidence: &Evidence, repeat: Repeat) -> String {
    let earlier = &evidence.records[repeat.earlier];
    let duplicate = &evidence.records[repeat.duplicate];
    let start = earlier.place.timestamp - REPORT_MARGIN_MS;
    let end = duplicate.read_at + REPORT_MARGIN_MS;

    let copies = [earlier, duplicate].map(|it| format!("{} {:?}", describe_record(it), it.headers));
    let neighbors = evidence.records[..=repeat.duplicate]
        .iter()
        .filter(|it| it.place.partition == duplicate.place.partition && it.read_at >= start)
        .map(describe_record);
    let faults = evidence.faults.iter().filter(|it| it.end.is_none_or(|end| end >= start));
    let faults = faults.map(|fault| {
        let end = fault.end.map_or("now".to_owned(), time_of_day);
        format!("{:?} from {} to {end}", fault.cause, time_of_day(fault.start))
    });
    let lines = evidence
        .log
        .iter()
        .filter(|line| line.relay == duplicate.relay && (start..=end).contains(&line.time))
        .map(|line| format!("process {}: {}", line.process, line.text));

    let heading = format!("the first one's copies in sink {}, timed by the commit", evidence.sink);
    [
        list(&heading, copies.into()),
        list("its partition", neighbors.collect()),
        list("freezes and stalls", faults.collect()),
        list("its relay's log", lines.collect()),
    ]
    .concat()
}

fn describe_record(record: &KafkaRecord) -> String {
    let KafkaRecord { relay, event, place, key, headers, read_at } = record;
    let lsn = headers.get(causes::LSN_HEADER).map_or("none", String::as_str);
    format!(
        "{}@{}: event {event} of r{relay}, key {key:?}, LSN {lsn}, timestamp {}, read {}",
        place.partition,
        place.offset,
        time_of_day(place.timestamp),
        time_of_day(*read_at)
    )
}

/// Indents `lines` under a heading. It leaves out the middle of a long list.
fn list(heading: &str, mut lines: Vec<String>) -> String {
    if lines.len() > MAX_REPORTED_LINES {
        let middle = MAX_REPORTED_LINES / 2..lines.len() - MAX_REPORTED_LINES / 2;
        let note = format!("({} more)", middle.len());
        lines.splice(middle, [note]);
    }
    lines.iter().fold(format!("\n  {heading}:"), |text, line| format!("{text}\n    {line}"))
}

/// Formats a time in UTC, as the step log and the processes' logs do.
fn time_of_day(time: Millis) -> String {
    let time = OffsetDateTime::UNIX_EPOCH + time::Duration::milliseconds(time);
    let (hour, minute, second, milli) = time.to_hms_milli();
    format!("{hour:02}:{minute:02}:{second:02}.{milli:03}")
}

fn to_millis(time: OffsetDateTime) -> Millis {
    time.unix_timestamp() * 1000 + Millis::from(time.millisecond())
}

fn now() -> Millis {
    to_millis(OffsetDateTime::now_utc())
}
