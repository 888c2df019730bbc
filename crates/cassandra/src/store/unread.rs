//! Stores the result of the last audit of a group. It is kept in the
//! first shard's partition of the relay's state table.
//!
//! Most audits list only the buckets with recent rows, whereas a *full* audit lists all of them.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use pgoutbox_primitives::advice::Advice;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_report::lag::UnreadStatus;
use serde::{Deserialize, Serialize};

use super::table::StatePartition;
use crate::outbox::Bucket;

// These are the values of the state table's `kind` and `name` columns for the single row that holds
// the result.
const KIND: &str = "unread";
const ROW_NAME: &str = "";
/// The `name` of the row that holds the [`LateRowSearch`].
const LATE_SEARCH_ROW_NAME: &str = "late";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct UnreadBuckets {
    /// Describes the topics, partition count and bucket naming that were audited. A change calls
    /// for a full audit.
    pub scope: String,
    /// When the last audit that ran to its end began, or `None` if none has.
    pub checked_at: Option<Timestamp>,
    /// When the last full audit began. `None` means that the next audit must be a full one.
    pub listed_at: Option<Timestamp>,
    pub buckets: BTreeSet<StrayBucket>,
}

/// A bucket with a row that is not where the configuration expects it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct StrayBucket {
    pub topic: String,
    /// The bucket's name, which normally denotes a minute.
    pub bucket: String,
    /// The partition number that the application wrote into the row.
    pub partition: i64,
}

/// The last finished search for late rows.
///
/// It is not a field of [`UnreadBuckets`], because a write compares the whole document. A release
/// that does not know the field could then never replace that result.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct LateRowSearch {
    pub began_at: Timestamp,
}

impl LateRowSearch {
    #[boxed]
    pub async fn read(state_partition: &StatePartition) -> Result<Option<Self>, Failure> {
        state_partition.get(KIND, LATE_SEARCH_ROW_NAME).await
    }

    /// Stores this search in place of `old`. Does nothing if another search has replaced `old`
    /// meanwhile.
    #[boxed]
    pub async fn store(
        &self,
        state_partition: &StatePartition,
        old: Option<&Self>,
    ) -> Result<(), Failure> {
        state_partition.compare_and_set(KIND, LATE_SEARCH_ROW_NAME, old, self).await.map(drop)
    }
}

impl UnreadBuckets {
    #[boxed]
    pub async fn read(state_partition: &StatePartition) -> Result<Option<Self>, Failure> {
        state_partition.get(KIND, ROW_NAME).await
    }

    /// Stores this result in place of `old`. Does nothing if another audit has replaced `old`
    /// meanwhile.
    #[boxed]
    pub async fn store(
        &self,
        state_partition: &StatePartition,
        old: Option<&Self>,
    ) -> Result<(), Failure> {
        state_partition.compare_and_set(KIND, ROW_NAME, old, self).await.map(drop)
    }

    /// Summarizes the result for the relay's status.
    pub fn status(&self) -> UnreadStatus {
        UnreadStatus {
            buckets: self.buckets.len() as u64,
            example: self.buckets.last().map(ToString::to_string),
            checked_at: self.checked_at,
        }
    }

    /// Returns the failure that reports the unread buckets, or `None` if there are none.
    pub fn failure(&self) -> Option<Failure> {
        self.status().problem().map(Advice::into_failure)
    }
}

impl StrayBucket {
    /// Converts this to the type that queries of the outbox table take.
    pub fn to_bucket(&self) -> Arc<Bucket> {
        Arc::new(Bucket { partition: self.partition, name: self.bucket.clone(), is_stray: true })
    }
}

impl fmt::Display for StrayBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` in partition {} of topic `{}`", self.bucket, self.partition, self.topic)
    }
}
