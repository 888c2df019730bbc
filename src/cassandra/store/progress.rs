//! The document in a relay's lease row. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cassandra::offset::Cursor;
use crate::primitives::timestamp::Timestamp;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Progress {
    /// Pages are numbered. Those below this number are settled.
    pub position: u64,
    /// How long a standby must wait for the holder.
    pub lease: Duration,
    pub topics: BTreeMap<String, TopicProgress>,
    pub resend: Option<ResendProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct TopicProgress {
    /// The partition count and bucket names under which the topic was read.
    pub layout: String,
    /// The rows that were present up to here are settled and recorded.
    pub cursor: Cursor,
    /// One per configured age.
    pub sweeps: Vec<Sweep>,
    /// A sweep outside the schedule, and the time of the last request for one.
    pub extra: Sweep,
    pub requested_at: Timestamp,
}

/// A period that is to be searched for late rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Sweep {
    pub done: Cursor,
    pub target: Cursor,
    pub due: Timestamp,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ResendProgress {
    /// Identifies the request.
    pub asked_at: Timestamp,
    pub sent: u64,
    /// The topics that are complete.
    pub done: Vec<String>,
    /// The topic in progress, and how far it is.
    pub current: Option<(String, Cursor)>,
    /// No key is started after this cursor.
    pub canceled_at: Option<Cursor>,
    pub ended_at: Option<Timestamp>,
    /// The relay has read the request's extension. An earlier release drops this field.
    pub is_extended: bool,
    /// For another destination: rejected events with the first reasons, keys omitted for their parked events, and why it stalls.
    pub not_sent: u64,
    pub refused: Vec<String>,
    pub left_out: u64,
    pub waits: Option<String>,
    /// How many keys have stopped before their newest event.
    pub stopped: u64,
    /// The hashes of the keys whose remaining events are not sent, and whether each kept failing.
    pub omitted_keys: Vec<(u64, bool)>,
    /// Those whose latest event was rejected after an earlier one was sent.
    pub rejected_keys: BTreeSet<u64>,
}

impl TopicProgress {
    pub fn new(layout: String, start: Cursor) -> Self {
        let sweeps = vec![Sweep { done: start, target: start, due: Timestamp::default() }];
        Self {
            layout,
            cursor: start,
            sweeps,
            extra: Sweep::default(),
            requested_at: Timestamp::default(),
        }
    }

    /// Everything up to here has had its last scheduled sweep.
    pub fn swept(&self) -> Cursor {
        let extra = Some(&self.extra).filter(|it| it.is_open());
        self.sweeps.iter().chain(extra).map(|sweep| sweep.done).min().unwrap_or_default()
    }

    /// Adapts to the configured sweeps. `latest` is when each would be due if it were scheduled now.
    pub fn configure(&mut self, latest: &[Timestamp]) {
        if self.sweeps.len() != latest.len() {
            let done = self.swept();
            self.sweeps =
                vec![Sweep { done, target: done, due: Timestamp::default() }; latest.len()];
        }
        self.sweeps
            .iter_mut()
            .zip(latest)
            .for_each(|(sweep, latest)| sweep.due = sweep.due.min(*latest));
    }

    /// Adds a period to the extra sweep.
    pub fn sweep_again(&mut self, from: Cursor, to: Cursor) {
        let Sweep { done, target, .. } = if self.extra.is_open() {
            self.extra
        } else {
            Sweep { done: from, target: to, ..self.extra }
        };
        self.extra =
            Sweep { done: done.min(from), target: target.max(to), due: Timestamp::default() };
    }

    /// A scheduled sweep by its index, or else the extra one.
    pub fn sweep_mut(&mut self, level: usize) -> &mut Sweep {
        self.sweeps.get_mut(level).unwrap_or(&mut self.extra)
    }
}

impl Sweep {
    pub fn is_open(&self) -> bool {
        self.done < self.target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sweep(done: i64, target: i64) -> Sweep {
        Sweep {
            done: Cursor::start(done),
            target: Cursor::start(target),
            due: Timestamp::default(),
        }
    }

    #[test]
    fn removing_a_sweep_leaves_nothing_unswept() {
        let mut topic = TopicProgress::new(String::new(), Cursor::start(0));
        topic.sweeps = vec![sweep(9, 10), sweep(3, 8)];
        topic.configure(&[Timestamp::default()]);
        assert_eq!(topic.sweeps, [sweep(3, 3)]);
    }

    #[test]
    fn a_requested_sweep_includes_an_unfinished_one() {
        let mut topic = TopicProgress::new(String::new(), Cursor::start(0));
        for (from, to, expected) in [(5, 7, sweep(5, 7)), (6, 9, sweep(5, 9)), (1, 2, sweep(1, 9))]
        {
            topic.sweep_again(Cursor::start(from), Cursor::start(to));
            assert_eq!(topic.extra, expected);
        }
    }
}
