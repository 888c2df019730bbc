//! What commands ask of a relay. Only its lease row says how far it is.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::progress::{Progress, TopicProgress};
use super::table::StatePartition;
use super::unread::StrayBucket;
use crate::cassandra::offset::{Cursor, Offset};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::routing::ResendTarget;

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
    #[serde(skip)]
    pub extension: ResendExtension,
}

/// Options that earlier releases lack. They are stored with `from` in a row of their own, so that such a release finds a request
/// without topics and sends nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ResendExtension {
    /// Omits the later rows of the selected keys.
    pub only: bool,
    pub to: Option<ResendTarget>,
    /// If there are any, only these rows are selected.
    pub strays: Vec<StrayRange>,
}

/// Rows of a stray bucket whose offsets are in one minute.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StrayRange {
    pub bucket: StrayBucket,
    pub after: Offset,
    pub until: Offset,
}

/// Retention has found rows in this period that the relay has not sent.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct SweepRequest {
    pub asked_at: Timestamp,
    pub from: Cursor,
    pub to: Cursor,
}

impl ResendRequest {
    /// The last request as it is stored, without its extension.
    pub async fn read(relay: &StatePartition) -> Result<Option<Self>, Failure> {
        relay.get(RESEND, "").await
    }

    /// The unfinished request, with its extension.
    pub async fn read_open(
        relay: &StatePartition,
        progress: &Progress,
    ) -> Result<Option<Self>, Failure> {
        let mut request = Self::read(relay).await?.filter(|it| it.is_open(progress));
        if let Some(it) = request.as_mut().filter(|it| it.from.is_empty()) {
            (it.from, it.extension) =
                relay.get(RESEND, &it.asked_at.to_string()).await?.unwrap_or_default();
        }
        Ok(request)
    }

    /// Returns whether `old` was still the stored request.
    pub async fn store(&self, relay: &StatePartition, old: Option<&Self>) -> Result<bool, Failure> {
        let mut stored = self.clone();
        if self.is_extended() {
            let extension = (std::mem::take(&mut stored.from), &self.extension);
            relay.replace(RESEND, &self.asked_at.to_string(), None, &extension).await?;
        }
        if let Some(old) = old {
            relay.remove(RESEND, &old.asked_at.to_string()).await?;
        }
        relay.replace(RESEND, "", old, &stored).await
    }

    /// Returns whether this was still the stored request. With `force`, it loses its topics, which ends it immediately.
    pub async fn cancel(&self, relay: &StatePartition, force: bool) -> Result<bool, Failure> {
        let from = if force { BTreeMap::new() } else { self.from.clone() };
        let is_canceled = relay
            .replace(RESEND, "", Some(self), &Self { is_canceled: true, from, ..self.clone() })
            .await?;
        if is_canceled && force {
            relay.remove(RESEND, &self.asked_at.to_string()).await?;
        }
        Ok(is_canceled)
    }

    pub fn is_extended(&self) -> bool {
        self.extension != ResendExtension::default()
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
