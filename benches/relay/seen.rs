//! What a consumer has seen of the events: how long they were under way, and whether each key has its order.

use std::collections::{HashMap, HashSet};
use std::io::stdin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

/// A payload has the time at which it was written under this name, in microseconds.
pub(crate) const WRITTEN: &str = "\"at\": ";
/// Where order matters, it has these too; numbers of one key rise.
const NUMBER: &str = "\"n\": ";
const KEY: &str = "\"key\": ";

/// Looks in vain before a consumer gives up what it was told to expect.
const PATIENCE: u64 = 200;

/// Lines on standard input: `begin` makes a consumer begin a new phase, a number is how many events there are in all. Their
/// end ends it, once it has them.
static BEGIN: AtomicBool = AtomicBool::new(false);
static EXPECTED: AtomicU64 = AtomicU64::new(0);
static END: AtomicBool = AtomicBool::new(false);

/// All that one consumer has read.
pub(crate) struct Seen {
    phases: Vec<Phase>,
    numbers: HashSet<u64>,
    newest: HashMap<u64, u64>,
    repeated: u64,
    disordered: u64,
    in_vain: u64,
}

#[derive(Default)]
struct Phase {
    /// Microseconds.
    ages: Vec<u64>,
    /// When the first and the last came.
    span: Option<(u64, u64)>,
}

impl Seen {
    /// Nothing yet; follows standard input from now on.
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
            phase.ages.extend(now.checked_sub(written));
            phase.span = Some((phase.span.map_or(now, |(first, _)| first), now));
        }
        if let (Some(key), Some(number)) = (number(text, KEY), number(text, NUMBER)) {
            self.order(key, number);
        }
    }

    /// An event may come again, but for the first time only after all earlier ones of its key.
    fn order(&mut self, key: u64, number: u64) {
        if !self.numbers.insert(number) {
            self.repeated += 1;
            return;
        }
        let newest = self.newest.entry(key).or_default();
        self.disordered += u64::from(number < *newest);
        *newest = number.max(*newest);
    }

    /// Begins the next phase if it is time.
    fn turn(&mut self) {
        if BEGIN.swap(false, Ordering::SeqCst) {
            self.phases.push(Phase::default());
        }
    }

    /// Whether there is no more to come, when a look was in vain.
    pub(crate) fn is_over(&mut self) -> bool {
        self.turn();
        self.in_vain += 1;
        let has_all = self.numbers.len() as u64 >= EXPECTED.load(Ordering::SeqCst);
        END.load(Ordering::SeqCst) && (has_all || self.in_vain > PATIENCE)
    }

    pub(crate) fn finish(self) -> Value {
        json!({
            "phases": self.phases.into_iter().map(Phase::finish).collect::<Vec<_>>(),
            "events": self.numbers.len(), "repeated": self.repeated, "disordered": self.disordered,
        })
    }
}

impl Phase {
    /// Times in milliseconds.
    fn finish(mut self) -> Value {
        let ages = &mut self.ages;
        ages.sort_unstable();
        let at = |share: f64| {
            let place = (ages.len().saturating_sub(1) as f64 * share) as usize;
            ages.get(place).copied().unwrap_or_default() as f64 / 1000.0
        };
        let seconds = self.span.map_or(0.0, |(first, last)| (last - first) as f64 / 1e6);
        let rate = ages.len() as f64 / seconds;
        json!({"count": ages.len(), "p50": at(0.5), "p99": at(0.99), "most": at(1.0), "rate": rate})
    }
}

/// The number that a payload has under a name.
fn number(text: &str, name: &str) -> Option<u64> {
    let rest = text.split_once(name)?.1;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Microseconds since 1970.
pub(crate) fn now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(now.as_micros()).unwrap()
}
