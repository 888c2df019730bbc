//! Lists the Kafka topics that have lost records, and the RabbitMQ exchanges that have lost their
//! bindings.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_primitives::timestamp::Timestamp;
use tokio::time::Instant;

/// How long the status lists a topic after its loss was found.
const REPORT_TIME: Duration = Duration::from_secs(3600);

/// The losses of topics, which here include exchanges. Clones share the list. It outlasts the
/// sinks, so that a reload neither ends a report nor repeats it.
#[derive(Clone, Debug, Default)]
pub struct TopicLosses {
    /// The last loss of each topic, by the names of the sink and the topic.
    latest: Arc<Mutex<BTreeMap<(String, String), Loss>>>,
    /// The keys are the addresses of one virtual host.
    used_exchanges: Arc<Mutex<BTreeMap<BTreeSet<String>, UsedExchanges>>>,
}

/// The exchanges of one virtual host to which this process has delivered.
pub type UsedExchanges = Arc<Mutex<HashSet<Arc<str>, foldhash::fast::RandomState>>>;

#[derive(Debug)]
struct Loss {
    found_at: Timestamp,
    listed_until: Instant,
}

impl TopicLosses {
    /// Records that a loss has just been found.
    pub fn add(&self, sink: &str, topic: &str) {
        let loss = Loss { found_at: Timestamp::now(), listed_until: Instant::now() + REPORT_TIME };
        self.latest.lock().insert((sink.to_owned(), topic.to_owned()), loss);
    }

    /// Returns when the topic's last loss was found.
    pub fn found_at(&self, sink: &str, topic: &str) -> Option<Timestamp> {
        self.latest.lock().get(&(sink.to_owned(), topic.to_owned())).map(|loss| loss.found_at)
    }

    /// Returns the topics of `sink` whose loss was found recently.
    pub fn recent(&self, sink: &str) -> Vec<String> {
        let now = Instant::now();
        let losses = self.latest.lock();
        let recent =
            losses.iter().filter(|((name, _), loss)| name == sink && now < loss.listed_until);
        recent.map(|((_, topic), _)| topic.clone()).collect()
    }

    /// Returns when the first of the [recent](Self::recent) losses of `sink` was found.
    pub fn first_recent_at(&self, sink: &str) -> Option<Timestamp> {
        self.recent(sink).iter().filter_map(|topic| self.found_at(sink, topic)).min()
    }

    /// Returns the used exchanges of the virtual host with these `addresses`.
    pub fn used_exchanges(&self, addresses: BTreeSet<String>) -> UsedExchanges {
        Arc::clone(self.used_exchanges.lock().entry(addresses).or_default())
    }
}
