//! What commands ask of a relay. Only its lease row says how far it is.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::progress::{Progress, TopicProgress};
use super::table::StatePartition;
use crate::cassandra::offset::{Cursor, Offset};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

const RESEND: &str = "resend";
const SWEEP: &str = "sweep";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ResendRequest {
    pub asked_at: Timestamp,
    /// The topics to read, and from where.
    pub from: BTreeMap<String, Cursor>,
    /// Every one of these four that is given must hold.
    pub ids: Vec<Offset>,
    pub key: Option<String>,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// Events per second.
    pub rate: Option<u32>,
    /// The number of events of all shards when the request was made.
    pub events: u64,
    pub is_canceled: bool,
}

/// Retention has found rows in this period that the relay has not sent.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct SweepRequest {
    pub asked_at: Timestamp,
    pub from: Cursor,
    pub to: Cursor,
}

impl ResendRequest {
    pub async fn read(relay: &StatePartition) -> Result<Option<Self>, Failure> {
        relay.get(RESEND, "").await
    }

    /// Returns whether `old` was still the stored request.
    pub async fn store(&self, relay: &StatePartition, old: Option<&Self>) -> Result<bool, Failure> {
        relay.replace(RESEND, "", old, self).await
    }

    pub fn is_open(&self, progress: &Progress) -> bool {
        progress
            .resend
            .as_ref()
            .is_none_or(|it| it.asked_at != self.asked_at || it.ended_at.is_none())
    }
}

impl SweepRequest {
    /// By topic.
    pub async fn read(relay: &StatePartition) -> Result<Vec<(String, Self)>, Failure> {
        relay.list(SWEEP).await
    }

    /// A request that gets lost is made again by the next cleaning.
    pub async fn store(&self, relay: &StatePartition, topic: &str) -> Result<(), Failure> {
        let old: Option<Self> = relay.get(SWEEP, topic).await?;
        relay.replace(SWEEP, topic, old.as_ref(), self).await.map(drop)
    }
}

/// The start of the period that a scheduled or requested sweep has yet to search.
pub async fn unswept_from(
    relay: &StatePartition,
    topic: &str,
    progress: &TopicProgress,
) -> Result<Cursor, Failure> {
    let request: Option<SweepRequest> = relay.get(SWEEP, topic).await?;
    let request = request.filter(|request| request.asked_at != progress.requested_at);
    Ok(request.map_or(progress.swept(), |request| request.from.min(progress.swept())))
}
