//! Defines the progress that a Cassandra relay stores as JSON in its lease row, and resumes from.
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use crate::offset::Cursor;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Progress {
    /// The relay reads rows in consecutively numbered pages. All pages below this number are
    /// settled.
    pub position: u64,
    /// How long the lease must go without a renewal before a standby may take over.
    pub lease: Duration,
    /// The progress of each topic, by name.
    pub topics: BTreeMap<String, TopicProgress>,
    /// The progress of the latest resend, if there has been one.
    pub resend: Option<ResendProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct TopicProgress {
    /// Identifies the partition count and the naming of the table's buckets with which the topic
    /// was read.
    pub layout: String,
    /// The rows up to here, apart from late ones, are settled and in the sent log.
    pub cursor: Cursor,
    /// The scheduled sweeps, one for each age in the `sweeps` setting.
    pub sweeps: Vec<Sweep>,
    /// An unscheduled sweep, such as one that retention has requested.
    pub extra: Sweep,
    /// When the latest requested sweep was asked for. This time identifies the request, so that
    /// `extra` takes it on only once.
    pub requested_at: Timestamp,
}

/// A period that is to be searched for late rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Sweep {
    /// How far the search has come.
    pub done: Cursor,
    /// Where the period ends.
    #[serde(rename = "target")]
    pub end: Cursor,
    /// When the search may start. The default value means immediately.
    pub due: Timestamp,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ResendProgress {
    /// When the resend was requested, which identifies the request.
    pub asked_at: Timestamp,
    /// The number of events that were sent.
    pub sent: u64,
    /// The topics that are complete.
    pub done: Vec<String>,
    /// The topic in progress, and the cursor up to which it has been resent.
    pub current: Option<(String, Cursor)>,
    /// Where the resend was when it was canceled. After this cursor, it only completes the keys
    /// that it has started.
    pub canceled_at: Option<Cursor>,
    pub ended_at: Option<Timestamp>,
    /// Whether the request has extended options, such as `--only`. Only the commands of 0.9.0 read
    /// this. Without it, they would report such a resend as ignored, and ask for another.
    pub is_extended: bool,

    // The remaining fields are used only by a resend that the operator has redirected from the
    // routed destination to another one.
    /// The number of events that were rejected or kept failing.
    pub not_sent: u64,
    /// The reasons for the first few of the events that were not sent.
    pub refused: Vec<String>,
    /// The number of keys that were omitted because they have parked events.
    pub left_out: u64,
    /// The failure that currently stalls the resend, if any.
    pub waits: Option<String>,
    /// The number of incomplete keys, whose resend stopped before their newest event.
    pub stopped: u64,
    /// The hashes of the keys whose remaining events are not sent. The flag is `true` if an event
    /// of the key kept failing, and `false` if the key has parked events.
    pub omitted_keys: Vec<(u64, bool)>,
    /// The hashes of the keys whose latest event was rejected after an earlier one was sent. These
    /// keys currently end on an old event, so the `resend` command reports them as incomplete too.
    pub rejected_keys: BTreeSet<u64>,
}

impl TopicProgress {
    /// Creates the progress of a topic that is read from `start`. Its single, empty sweep records
    /// that start, from which [`Self::configure_sweeps`] creates the configured sweeps.
    pub fn new(layout: String, start: Cursor) -> Self {
        let sweeps = vec![Sweep { done: start, end: start, due: Timestamp::default() }];
        Self {
            layout,
            cursor: start,
            sweeps,
            extra: Sweep::default(),
            requested_at: Timestamp::default(),
        }
    }

    /// Returns the cursor up to which all sweeps have finished.
    pub fn swept_up_to(&self) -> Cursor {
        let extra = if self.extra.is_unfinished() { Some(&self.extra) } else { None };
        self.sweeps.iter().chain(extra).map(|sweep| sweep.done).min().unwrap_or_default()
    }

    /// Adapts the stored sweeps to the configured ones. If their number has changed, all restart
    /// from the least advanced.
    ///
    /// `deadlines` has the time at which each configured sweep would be due if it were scheduled
    /// now. A sweep that is due later than that is brought forward.
    pub fn configure_sweeps(&mut self, deadlines: &[Timestamp]) {
        if self.sweeps.len() != deadlines.len() {
            let done = self.swept_up_to();
            self.sweeps =
                vec![Sweep { done, end: done, due: Timestamp::default() }; deadlines.len()];
        }
        for (sweep, deadline) in self.sweeps.iter_mut().zip(deadlines) {
            sweep.due = sweep.due.min(*deadline);
        }
    }

    /// Makes the extra sweep cover this period as well as any unfinished one, and makes it due
    /// immediately.
    pub fn sweep_again(&mut self, from: Cursor, to: Cursor) {
        let mut sweep = Sweep { done: from, end: to, due: Timestamp::default() };
        if self.extra.is_unfinished() {
            sweep.done = self.extra.done.min(from);
            sweep.end = self.extra.end.max(to);
        }
        self.extra = sweep;
    }

    /// Returns the scheduled sweep at `index`, or the extra sweep if the index is beyond those.
    pub fn sweep_mut(&mut self, index: usize) -> &mut Sweep {
        self.sweeps.get_mut(index).unwrap_or(&mut self.extra)
    }
}

impl Sweep {
    pub fn is_unfinished(&self) -> bool {
        self.done < self.end
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sweep(done_minute: i64, end_minute: i64) -> Sweep {
        Sweep {
            done: Cursor::start(done_minute),
            end: Cursor::start(end_minute),
            due: Timestamp::default(),
        }
    }

    #[test]
    fn removing_a_sweep_leaves_nothing_unswept() {
        let mut topic = TopicProgress::new(String::new(), Cursor::start(0));
        topic.sweeps = vec![sweep(9, 10), sweep(3, 8)];
        // Only one sweep remains, and it resumes from minute 3, where the slower one was.
        topic.configure_sweeps(&[Timestamp::default()]);
        assert_eq!(topic.sweeps, [sweep(3, 3)]);
    }

    #[test]
    fn a_requested_sweep_includes_an_unfinished_one() {
        let mut topic = TopicProgress::new(String::new(), Cursor::start(0));
        // No sweep runs between the requests, so each one widens the extra sweep to span all
        // minutes requested so far.
        for (from, to, expected) in [(5, 7, sweep(5, 7)), (6, 9, sweep(5, 9)), (1, 2, sweep(1, 9))]
        {
            topic.sweep_again(Cursor::start(from), Cursor::start(to));
            assert_eq!(topic.extra, expected);
        }
    }

    /// Other releases read and write the same JSON, so these names must never change.
    #[test]
    fn the_stored_progress_of_a_topic_is_written_back_unchanged() {
        let cursor = |minute: i64| json!({"minute": minute, "after": "c232ab00-9414-11ec-b3c8-9f6bdeced846"});
        let time = "2026-01-02T03:04:05.000006Z";
        let stored = json!({
            "layout": "outbox",
            "cursor": cursor(5),
            "sweeps": [{"done": cursor(3), "target": cursor(4), "due": time}],
            "extra": {"done": cursor(1), "target": cursor(2), "due": time},
            "requested_at": time,
        });
        let topic: TopicProgress = serde_json::from_str(&stored.to_string()).unwrap();
        assert_eq!(json!(topic), stored);
    }
}
