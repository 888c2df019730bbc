//! Identifies the Kafka cluster of a sink, for receipts. If a delivered event is later missing from
//! its topic, the identity shows whether the sink has moved to another cluster, or records were
//! lost.

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize, Serialize)]
pub struct ClusterIdentity {
    /// The `cluster.id` that the brokers report.
    pub id: String,
    /// A digest of the sink's `brokers`. A new ID at the same addresses can mean that the cluster
    /// was erased and rebuilt.
    pub brokers_digest: String,
}

impl ClusterIdentity {
    /// `brokers` are the configured addresses, separated by commas. The digest is stored, so its
    /// computation must never change.
    pub fn new(id: String, brokers: &str) -> Self {
        let mut addresses: Vec<&str> = brokers.split(',').collect();
        addresses.sort_unstable();
        let digest = SipHasher13::new().hash(addresses.join(",").as_bytes());
        Self { id, brokers_digest: format!("{digest:016x}") }
    }
}
