//! The result of a group's last audit, in the partition of its first shard.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::table::StatePartition;
use crate::cassandra::outbox::Bucket;
use crate::primitives::advice::Advice;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::report::lag::UnreadStatus;

const KIND: &str = "unread";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct UnreadBuckets {
    /// The topics and layout that it holds for.
    pub scope: String,
    /// When the last complete audit began, and the last one that included old rows.
    pub checked_at: Option<Timestamp>,
    pub listed_at: Option<Timestamp>,
    pub buckets: BTreeSet<StrayBucket>,
}

/// A bucket with a row that is not where the configuration expects it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct StrayBucket {
    pub topic: String,
    pub bucket: String,
    pub partition: i64,
}

impl UnreadBuckets {
    pub async fn read(relay: &StatePartition) -> Result<Option<Self>, Failure> {
        relay.get(KIND, "").await
    }

    /// Does nothing if another audit has replaced `old` meanwhile.
    pub async fn store(&self, relay: &StatePartition, old: Option<&Self>) -> Result<(), Failure> {
        relay.replace(KIND, "", old, self).await.map(drop)
    }

    pub fn status(&self) -> UnreadStatus {
        UnreadStatus {
            buckets: self.buckets.len() as u64,
            example: self.buckets.last().map(ToString::to_string),
            checked_at: self.checked_at,
        }
    }

    pub fn failure(&self) -> Option<Failure> {
        self.status().problem().map(Advice::into_failure)
    }
}

impl StrayBucket {
    pub fn to_bucket(&self) -> Arc<Bucket> {
        Arc::new(Bucket { partition: self.partition, name: self.bucket.clone(), is_stray: true })
    }
}

impl fmt::Display for StrayBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` in partition {} of topic `{}`", self.bucket, self.partition, self.topic)
    }
}
