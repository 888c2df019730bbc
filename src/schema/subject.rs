//! One subject of a registry: its loaded versions, and when they must be refreshed (docs/schema-reference.md).
//!
//! Routers read it, and `net::registry::refresh` writes it. The time is always an argument.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Violation;
use super::version::{SchemaVersion, SchemaVersions, newest_index, with_added};
use crate::primitives::failure::{Class, Failure};

/// Between the refreshes of a subject in use.
const INTERVAL: Duration = Duration::from_secs(30);
/// The same while events wait, or the registry does not answer.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// A refresh that has had no response for this long may hang, so another one starts beside it.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
/// After this long without a response, the loaded versions decide.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Subject {
    pub name: String,
    /// Otherwise it is refreshed only until it has a version.
    gains_versions: bool,
    /// The number of its last use among the subjects of its route. 0 if it is unused.
    pub(super) last_use: AtomicU64,
    state: Mutex<SubjectState>,
}

#[derive(Debug, Default)]
struct SubjectState {
    versions: SchemaVersions,
    /// Why the last refresh added nothing.
    failure: Option<Failure>,
    /// The start of the last refresh, and of the last one that the registry answered.
    started_at: Option<Instant>,
    checked_at: Option<Instant>,
    /// The last refresh has not ended.
    is_refreshing: bool,
    /// The last response to a refresh that needs further requests.
    progress_at: Option<Instant>,
    /// The start of the first refresh since the last answer.
    unanswered_since: Option<Instant>,
    has_timed_out: bool,
    /// When the last event that no version accepts was read.
    requested_at: Option<Instant>,
}

/// No loaded version accepts an event.
#[derive(Debug)]
pub struct Rejection {
    pub cause: RejectionCause,
    /// `None` if no refresh could change the verdict.
    pub provisional: Option<ProvisionalVerdict>,
}

#[derive(Debug)]
pub enum RejectionCause {
    /// Of the newest version.
    Violation(Violation),
    NoVersion(Failure),
}

/// The state of the subject when its versions were read. A later state could vouch for versions that were not tried.
#[derive(Clone, Debug)]
pub struct ProvisionalVerdict {
    subject: Arc<Subject>,
    checked_at: Option<Instant>,
    has_timed_out: bool,
}

impl ProvisionalVerdict {
    /// Requests a refresh unless one has begun after the event was read. Returns whether the event must wait for it.
    pub fn request_refresh(&self, read_at: Instant) -> bool {
        if self.checked_at > Some(read_at) {
            return false;
        }
        let mut state = self.subject.state.lock();
        state.requested_at = state.requested_at.max(Some(read_at));
        !self.has_timed_out
    }
}

impl Subject {
    pub(super) fn new(
        name: String,
        gains_versions: bool,
        loaded: Result<SchemaVersions, Failure>,
    ) -> Arc<Self> {
        let versions = loaded.clone().unwrap_or_default();
        let failure = loaded.err();
        let state = SubjectState { versions, failure, ..SubjectState::default() }.into();
        Arc::new(Self { name, gains_versions, last_use: AtomicU64::new(0), state })
    }

    pub fn versions(&self) -> SchemaVersions {
        Arc::clone(&self.state.lock().versions)
    }

    /// The result of the first version that accepts the event.
    pub(super) fn select<T>(
        self: &Arc<Self>,
        mut apply: impl FnMut(&SchemaVersion) -> Result<T, Violation>,
    ) -> Result<T, Rejection> {
        let (versions, checked_at, has_timed_out) = {
            let state = self.state.lock();
            (Arc::clone(&state.versions), state.checked_at, state.has_timed_out)
        };
        let mut reported: Option<Violation> = None;
        for (index, version) in versions.iter().enumerate() {
            match apply(version) {
                Ok(accepted) => return Ok(accepted),
                // The event may be valid, so no other version's violation may discard it.
                Err(_) if reported.as_ref().is_some_and(|it| it.is_inconclusive) => {}
                Err(it) if it.is_inconclusive || index == newest_index(&versions) => {
                    reported = Some(it);
                }
                Err(_) => {}
            }
        }
        let is_provisional =
            reported.as_ref().is_none_or(|it| self.gains_versions && !it.is_inconclusive);
        let cause = reported
            .map_or_else(|| RejectionCause::NoVersion(self.why_empty()), RejectionCause::Violation);
        let verdict =
            || ProvisionalVerdict { subject: Arc::clone(self), checked_at, has_timed_out };
        Err(Rejection { cause, provisional: is_provisional.then(verdict) })
    }

    fn why_empty(&self) -> Failure {
        let failure = self.state.lock().failure.clone();
        failure.unwrap_or_else(|| {
            Failure::fixable(format!("subject `{}` is not loaded", self.name))
                .fix("register a usable schema")
        })
    }

    /// If a refresh is due, its rank. The lowest goes first. `loaded_at` is when the relay started.
    pub fn refresh_rank(
        &self,
        loaded_at: Instant,
        now: Instant,
    ) -> Option<(bool, Option<Instant>)> {
        if self.last_use.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let state = self.state.lock();
        let is_requested = state.requested_at.is_some() && state.requested_at >= state.checked_at
            || state.versions.is_empty() && state.checked_at.is_none();
        let due = match is_requested || state.unanswered_since.is_some() {
            true => state.started_at.map_or(now, |it| it + MIN_INTERVAL),
            false => state.started_at.unwrap_or(loaded_at) + INTERVAL,
        };
        let may_change = self.gains_versions || state.versions.is_empty();
        let is_busy = state.is_refreshing
            && state.started_at.max(state.progress_at).is_some_and(|it| now < it + HEDGE_DELAY);
        (may_change && !is_busy && due <= now).then_some((!is_requested, state.started_at))
    }

    pub fn begin_refresh(&self, now: Instant) {
        let mut state = self.state.lock();
        state.is_refreshing = true;
        state.started_at = Some(now);
        state.unanswered_since.get_or_insert(now);
    }

    /// The registry has answered one request of a refresh, so the timeout starts again.
    pub fn on_progress(&self, now: Instant) {
        self.state.lock().progress_at = Some(now);
    }

    /// `added` are the new versions, newest first. Returns whether the registry has answered.
    pub(super) fn end_refresh(
        &self,
        started_at: Instant,
        added: Result<Vec<SchemaVersion>, Failure>,
    ) -> bool {
        let mut state = self.state.lock();
        if state.checked_at > Some(started_at) {
            return false;
        }
        let is_answer = !added.as_ref().is_err_and(|it| it.class() == Class::Transient);
        state.is_refreshing &= state.started_at > Some(started_at);
        state.progress_at = None;
        state.failure = added.as_ref().err().cloned();
        state.versions = with_added(&state.versions, added.unwrap_or_default());
        if is_answer {
            state.checked_at = Some(started_at);
            state.unanswered_since = None;
            state.has_timed_out = false;
        }
        is_answer
    }

    /// Returns whether the wait for the registry ends now.
    pub(super) fn time_out(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let is_overdue = state.unanswered_since.is_some()
            && state.unanswered_since.max(state.progress_at).is_some_and(|it| now >= it + TIMEOUT);
        !std::mem::replace(&mut state.has_timed_out, is_overdue) && is_overdue
    }

    /// Why the loaded versions may be outdated. Without any, the parked events tell.
    pub fn refresh_failure(&self) -> Option<Failure> {
        let state = self.state.lock();
        let failure = state.failure.clone();
        match state.has_timed_out {
            true => Some(
                failure
                    .unwrap_or_else(|| Failure::transient("the schema registry does not answer")),
            ),
            false => {
                failure.filter(|it| it.class() != Class::Transient && !state.versions.is_empty())
            }
        }
    }
}
