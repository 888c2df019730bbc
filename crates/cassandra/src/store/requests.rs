//! Stores requests for a Cassandra relay in its partition of `pgoutbox_state`, which the relay
//! polls.
//!
//! An operator requests a resend. Retention and the audit request a sweep. A request stays stored
//! when it is finished, and only the relay's [`Progress`] says how far it is.

use std::collections::BTreeMap;

use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::ResendRedirect;
use serde::{Deserialize, Serialize};

use super::progress::{Progress, TopicProgress};
use super::table::StatePartition;
use super::unread::StrayBucket;
use crate::offset::{Cursor, Offset};

/// The `kind` of a resend's rows. One row has the request. Its [`ResendExtension`] is in another,
/// named after the request's time.
const RESEND_KIND: &str = "resend";
const REQUEST_ROW_NAME: &str = "";
/// The `kind` of the sweep requests, each of which is named after its topic.
const SWEEP_KIND: &str = "sweep";

/// An operator's resend. It selects the rows that match all of `ids`, `key`, `since` and `until`,
/// as far as those are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ResendRequest {
    /// When the resend was requested, which identifies the request.
    pub asked_at: Timestamp,
    /// The topics to read, each with the cursor at which to start.
    pub from: BTreeMap<String, Cursor>,
    /// The IDs of the selected events, which are the offsets of their rows.
    pub ids: Vec<Offset>,
    pub key: Option<String>,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// The rate limit in events per second, if there is one.
    pub rate: Option<u32>,
    /// The number of events to resend across all shards, as counted when the request was made.
    pub events: u64,
    pub is_canceled: bool,
    #[serde(skip)]
    pub extension: ResendExtension,
}

/// The further options of a resend.
///
/// If any is set, they are stored in a second row, and the request's topics (`from`) move there
/// too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ResendExtension {
    /// Whether to resend only the selected rows (`--only`). By default, the later rows of their
    /// keys are resent too.
    pub only: bool,
    /// The destination that replaces the routed one, if any.
    pub to: Option<ResendRedirect>,
    /// The rows that `audit --resend` sends. Unless this is empty, no other rows are selected.
    pub strays: Vec<StrayRange>,
}

/// A range of offsets within one minute, in a stray bucket.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StrayRange {
    pub bucket: StrayBucket,
    pub after: Offset,
    pub until: Offset,
}

/// A request to sweep a period in which retention or the audit has found rows that the relay has
/// not sent.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct SweepRequest {
    /// When the sweep was requested, which identifies the request.
    pub asked_at: Timestamp,
    pub from: Cursor,
    pub to: Cursor,
}

impl ResendRequest {
    /// Reads the latest request, finished or not, without its extension.
    #[boxed]
    pub async fn read(relay: &StatePartition) -> Result<Option<Self>, Failure> {
        relay.get(RESEND_KIND, REQUEST_ROW_NAME).await
    }

    /// Reads the latest request with its extension. Returns `None` if there is none, or `progress`
    /// shows that it has ended.
    #[boxed]
    pub async fn read_unfinished(
        relay: &StatePartition,
        progress: &Progress,
    ) -> Result<Option<Self>, Failure> {
        let mut request = Self::read(relay).await?.filter(|it| it.is_unfinished(progress));
        // If the request has an extension, its topics are in the extension's row.
        if let Some(request) = &mut request
            && request.from.is_empty()
        {
            let extension_row = relay.get(RESEND_KIND, &request.asked_at.to_string()).await?;
            let (from, extension) = extension_row.unwrap_or_default();
            request.from = from;
            request.extension = extension;
        }
        Ok(request)
    }

    /// Stores this request in place of `old`, which is `None` for the first one, and deletes the
    /// extension of `old`. Returns `false` if another command has changed the stored request
    /// meanwhile.
    #[boxed]
    pub async fn store(&self, relay: &StatePartition, old: Option<&Self>) -> Result<bool, Failure> {
        let mut stored = self.clone();
        if self.is_extended() {
            // Move the topics to the extension's row, which is not expected to exist yet.
            let extension = (std::mem::take(&mut stored.from), &self.extension);
            relay
                .compare_and_set(RESEND_KIND, &self.asked_at.to_string(), None, &extension)
                .await?;
        }
        if let Some(old) = old {
            relay.remove(RESEND_KIND, &old.asked_at.to_string()).await?;
        }
        relay.compare_and_set(RESEND_KIND, REQUEST_ROW_NAME, old, &stored).await
    }

    /// Cancels this request. The relay then only finishes the keys of which it has already resent a
    /// row. `force` also removes the request's topics, which ends the resend at once. Returns
    /// `false` if this is no longer the stored request.
    #[boxed]
    pub async fn cancel(&self, relay: &StatePartition, force: bool) -> Result<bool, Failure> {
        let from = if force { BTreeMap::new() } else { self.from.clone() };
        let is_canceled = relay
            .compare_and_set(
                RESEND_KIND,
                REQUEST_ROW_NAME,
                Some(self),
                &Self { is_canceled: true, from, ..self.clone() },
            )
            .await?;
        // A request with an extension has its topics in the extension's row, so that row must go
        // too.
        if is_canceled && force {
            relay.remove(RESEND_KIND, &self.asked_at.to_string()).await?;
        }
        Ok(is_canceled)
    }

    /// Returns whether any option of the extension is set.
    pub fn is_extended(&self) -> bool {
        self.extension != ResendExtension::default()
    }

    pub fn is_unfinished(&self, progress: &Progress) -> bool {
        progress
            .resend
            .as_ref()
            .is_none_or(|resend| resend.asked_at != self.asked_at || resend.ended_at.is_none())
    }
}

impl SweepRequest {
    /// Reads the latest request for each topic, paired with the topic's name.
    #[boxed]
    pub async fn read(relay: &StatePartition) -> Result<Vec<(String, Self)>, Failure> {
        relay.list(SWEEP_KIND).await
    }

    /// Replaces the topic's request. A concurrent write may win, but the next cleaning or daily
    /// audit then repeats the request.
    #[boxed]
    pub async fn store(&self, relay: &StatePartition, topic: &str) -> Result<(), Failure> {
        let old: Option<Self> = relay.get(SWEEP_KIND, topic).await?;
        relay.compare_and_set(SWEEP_KIND, topic, old.as_ref(), self).await.map(drop)
    }
}

/// Returns the earliest cursor from which a scheduled or requested sweep has yet to search the
/// topic.
pub async fn unswept_from(
    relay: &StatePartition,
    topic: &str,
    progress: &TopicProgress,
) -> Result<Cursor, Failure> {
    let request: Option<SweepRequest> = relay.get(SWEEP_KIND, topic).await?;
    match request {
        // `progress.requested_at` is the `asked_at` of the last request that the relay has taken
        // on. This request is a different one, so `progress.swept_up_to()` does not reflect its
        // period yet.
        Some(request) if request.asked_at != progress.requested_at => {
            Ok(request.from.min(progress.swept_up_to()))
        }
        _ => Ok(progress.swept_up_to()),
    }
}
