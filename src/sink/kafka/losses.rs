//! Lists the topics that have lost records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::primitives::timestamp::Timestamp;

/// How long the status lists a topic after its loss was found.
const REPORT_TIME: Duration = Duration::from_secs(3600);

/// The last loss of each topic, by the names of the sink and the topic. Clones share the list. It
/// outlasts the sinks, so that a reload neither ends a report nor repeats it.
#[derive(Clone, Debug, Default)]
pub struct TopicLosses(Arc<Mutex<BTreeMap<(String, String), Loss>>>);

#[derive(Debug)]
struct Loss {
    found_at: Timestamp,
    listed_until: Instant,
}

impl TopicLosses {
    /// Records that a loss has just been found.
    pub(super) fn add(&self, sink: &str, topic: &str) {
        let loss = Loss { found_at: Timestamp::now(), listed_until: Instant::now() + REPORT_TIME };
        self.0.lock().insert((sink.to_owned(), topic.to_owned()), loss);
    }

    /// Returns when the topic's last loss was found.
    pub(super) fn found_at(&self, sink: &str, topic: &str) -> Option<Timestamp> {
        self.0.lock().get(&(sink.to_owned(), topic.to_owned())).map(|loss| loss.found_at)
    }

    /// Returns the topics of `sink` whose loss was found recently.
    pub(super) fn recent(&self, sink: &str) -> Vec<String> {
        let now = Instant::now();
        let losses = self.0.lock();
        let recent =
            losses.iter().filter(|((name, _), loss)| name == sink && now < loss.listed_until);
        recent.map(|((_, topic), _)| topic.clone()).collect()
    }
}
