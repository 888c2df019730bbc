//! Collects the statistics of a benchmark's consumer: the latency of the events, their duplicates, and whether each key
//! stays in order. Latency is reported for each *phase*, such as the warm-up and the measured period.
//!
//! The consumer is a child process, which the benchmark controls through standard input:
//!
//! | Input | Effect |
//! |---|---|
//! | The line `begin` | A new phase begins |
//! | A line with a number | The consumer expects that many distinct events in total |
//! | The end of the input | The consumer finishes once it has the expected events and no more arrive |

use std::collections::{HashMap, HashSet};
use std::io::stdin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

/// The text in a JSON payload that precedes the time at which it was written, in microseconds since 1970.
pub(crate) const WRITTEN: &str = "\"at\": ";
/// The text that precedes an event's unique number, which increases within each key.
const NUMBER: &str = "\"n\": ";
/// The text that precedes an event's key. Only events with a key and a number are checked for order and duplicates.
const KEY: &str = "\"key\": ";

/// After this many consecutive empty polls, the consumer stops waiting for the expected events.
const PATIENCE: u64 = 200;

// The thread that reads standard input sets these.
static BEGIN: AtomicBool = AtomicBool::new(false);
static EXPECTED: AtomicU64 = AtomicU64::new(0);
static END: AtomicBool = AtomicBool::new(false);

/// The statistics of all events that one consumer has read.
pub(crate) struct Seen {
    phases: Vec<Phase>,
    numbers: HashSet<u64>,
    newest: HashMap<u64, u64>,
    repeated: u64,
    /// The number of events that first arrived after a later event of their key.
    disordered: u64,
    in_vain: u64,
}

#[derive(Default)]
struct Phase {
    /// The time from each event's write to its arrival.
    ages: Vec<u64>,
    /// The arrival times of the first and the last timed event, in microseconds since 1970, or `None` before the first.
    span: Option<(u64, u64)>,
}

impl Seen {
    /// Returns empty statistics, and starts the thread that reads standard input.
    pub(crate) fn listen() -> Self {
        thread::spawn(|| {
            for line in stdin().lines().map_while(Result::ok) {
                match line.parse() {
                    Ok(count) => EXPECTED.store(count, Ordering::SeqCst),
                    Err(_) => BEGIN.store(true, Ordering::SeqCst),
                }
            }
            END.store(true, Ordering::SeqCst);
        });
        Self {
            phases: vec![Phase::default()],
            numbers: HashSet::new(),
            newest: HashMap::new(),
            repeated: 0,
            disordered: 0,
            in_vain: 0,
        }
    }

    pub(crate) fn take(&mut self, payload: &[u8]) {
        self.in_vain = 0;
        self.turn();
        let text = std::str::from_utf8(payload).unwrap();
        if let Some(written) = number(text, WRITTEN) {
            let now = now();
            let phase = self.phases.last_mut().unwrap();
            // The latency is negative only if the clock was set back.
            if let Some(latency) = now.checked_sub(written) {
                phase.ages.push(latency);
            }
            let first_arrival = phase.span.map_or(now, |(first, _)| first);
            phase.span = Some((first_arrival, now));
        }
        if let (Some(key), Some(number)) = (number(text, KEY), number(text, NUMBER)) {
            self.order(key, number);
        }
    }

    /// Counts the event if it is a duplicate or out of order. Only its first arrival must follow all earlier events of its key.
    fn order(&mut self, key: u64, number: u64) {
        if !self.numbers.insert(number) {
            self.repeated += 1;
            return;
        }
        let highest = self.newest.entry(key).or_default();
        if number < *highest {
            self.disordered += 1;
        } else {
            *highest = number;
        }
    }

    fn turn(&mut self) {
        if BEGIN.swap(false, Ordering::SeqCst) {
            self.phases.push(Phase::default());
        }
    }

    /// Counts a poll that returned no event, and returns whether the consumer should finish.
    pub(crate) fn is_over(&mut self) -> bool {
        self.turn();
        self.in_vain += 1;
        let has_all = self.numbers.len() as u64 >= EXPECTED.load(Ordering::SeqCst);
        END.load(Ordering::SeqCst) && (has_all || self.in_vain > PATIENCE)
    }

    /// Returns the statistics as the JSON that the child process prints.
    pub(crate) fn finish(self) -> Value {
        json!({
            "phases": self.phases.into_iter().map(Phase::finish).collect::<Vec<_>>(),
            "events": self.numbers.len(), "repeated": self.repeated, "disordered": self.disordered,
        })
    }
}

impl Phase {
    /// Returns the phase's event count, its events per second, and its latencies in milliseconds. `most` is the maximum.
    fn finish(mut self) -> Value {
        let latencies = &mut self.ages;
        latencies.sort_unstable();
        let quantile_ms = |quantile: f64| {
            let index = (latencies.len().saturating_sub(1) as f64 * quantile) as usize;
            latencies.get(index).copied().unwrap_or_default() as f64 / 1000.0
        };
        let seconds = self.span.map_or(0.0, |(first, last)| (last - first) as f64 / 1e6);
        let rate = latencies.len() as f64 / seconds;
        json!({"count": latencies.len(), "p50": quantile_ms(0.5), "p99": quantile_ms(0.99), "most": quantile_ms(1.0), "rate": rate})
    }
}

/// Returns the integer that follows the first occurrence of `prefix` in `text`.
fn number(text: &str, prefix: &str) -> Option<u64> {
    let rest = text.split_once(prefix)?.1;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Returns the current time in microseconds since 1970.
pub(crate) fn now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(now.as_micros()).unwrap()
}
