//! Holds the loaded versions of one schema registry subject, and decides when to refresh them.
//!
//! If no version accepts an event, a version that does may have been registered a moment ago. The
//! rejection is therefore provisional: the event waits for a refresh that starts after the event
//! was read. A refresh can take several requests, each with its own response. The refresh as a
//! whole is *answered* once it succeeds or fails permanently.
//!
//! | State | Next refresh after | A rejected event |
//! |---|---|---|
//! | Idle | [`REFRESH_INTERVAL`] | Requests a refresh, and waits |
//! | A refresh is requested or unanswered | [`URGENT_REFRESH_INTERVAL`] | Waits |
//! | Timed out, until the next answer | [`URGENT_REFRESH_INTERVAL`] | Does not wait |
//!
//! To notice a new encryption rule, even a subject with a pinned version is refreshed, unless its
//! [`RuleEnforcement`] is `Off`.
//!
//! This module reads no clock. `docs/schema-reference.md` describes the behavior for users.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use tokio::time::Instant;

use super::Violation;
use super::version::{SchemaVersion, SchemaVersions, merge_versions, newest_index};

/// The time between routine refreshes of a subject in use.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The time between refreshes while events wait, or while the registry does not answer.
const URGENT_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// A refresh that has had no response for this long may hang, so a second one starts in parallel.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
/// After this long without a response, events stop waiting, and their rejection by the loaded
/// versions stands.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Subject {
    pub name: String,
    /// Whether newly registered versions are loaded. If not, a subject that has a version is
    /// refreshed only to enforce rules.
    follows_new_versions: bool,
    /// The sequence number of the subject's last use, for least-recently-used eviction. It is 0
    /// until the first use.
    pub(super) last_use: AtomicU64,
    state: Mutex<SubjectState>,
}

#[derive(Debug, Default)]
struct SubjectState {
    versions: SchemaVersions,
    /// The failure of the initial load or of the refresh that ended last, if it failed.
    failure: Option<Failure>,
    /// When the latest refresh started.
    started_at: Option<Instant>,
    /// When the latest answered refresh started.
    checked_at: Option<Instant>,
    /// Whether the latest refresh is still running.
    is_refreshing: bool,
    /// When the registry last responded to one of the requests of a running refresh. While the
    /// refresh waits for a rate limit, this is the end of that wait.
    progress_at: Option<Instant>,
    /// When the first refresh since the last answer started. It is `None` if none has started
    /// since.
    unanswered_since: Option<Instant>,
    /// Whether the registry has been silent for [`REGISTRY_TIMEOUT`].
    has_timed_out: bool,
    /// The read time of the newest event that has requested a refresh.
    requested_at: Option<Instant>,
    rule_enforcement: RuleEnforcement,
    /// Why all events are held, if the latest version has an encryption rule.
    hold: Option<Failure>,
    /// When the refresh that last determined `hold` started.
    hold_checked_at: Option<Instant>,
}

/// How encryption rules affect a subject's events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RuleEnforcement {
    /// The rules hold nothing, because the route ignores them, or because a command only inspects
    /// events.
    #[default]
    Off,
    /// Events are held according to the rules that were last loaded.
    On,
    /// The subject was first used long after it was loaded, so its rules may be outdated. Events
    /// wait until the first refresh is answered or times out.
    AfterRefresh,
}

impl SubjectState {
    /// Returns the reason if the subject's rules allow no version to be tried.
    fn rejection_by_rules(&self) -> Option<RejectionCause> {
        if self.rule_enforcement == RuleEnforcement::Off {
            return None;
        }
        let primary = self.versions.first()?;
        if let Some(hold) = &self.hold {
            return Some(RejectionCause::EncryptionRule(hold.clone()));
        }
        if self.versions.iter().all(|version| version.encryption_failure.is_some()) {
            return primary.encryption_failure.clone().map(RejectionCause::EncryptionRule);
        }
        if self.awaits_rule_check() && !self.has_timed_out {
            let failure = Failure::transient("the subject's rules have not been checked yet");
            return Some(RejectionCause::NoVersion(failure));
        }
        None
    }

    fn awaits_rule_check(&self) -> bool {
        self.rule_enforcement == RuleEnforcement::AfterRefresh && self.checked_at.is_none()
    }

    /// Returns whether an event needs a refresh that has not been answered yet. A subject without
    /// versions counts as requested until its first answer, because no event can use it.
    fn is_refresh_requested(&self) -> bool {
        match self.checked_at {
            Some(checked_at) => {
                self.requested_at.is_some_and(|requested_at| requested_at >= checked_at)
            }
            None => {
                self.requested_at.is_some() || self.versions.is_empty() || self.awaits_rule_check()
            }
        }
    }
}

/// The error for an event that no loaded version accepts.
#[derive(Debug)]
pub struct Rejection {
    pub cause: RejectionCause,
    /// This is set if a refresh could load a version that accepts the event, and `None` if the
    /// rejection is final.
    pub provisional: Option<ProvisionalVerdict>,
}

#[derive(Debug)]
pub enum RejectionCause {
    /// No version accepts the event. This is the newest version's violation, unless the validation
    /// against some version was inconclusive. That result is then reported instead.
    Violation(Violation),
    /// The subject has no usable version, for this reason.
    NoVersion(Failure),
    /// The event would have to be encrypted.
    EncryptionRule(Failure),
}

/// Lets a rejected event request a refresh, and tells whether the event must wait for it.
///
/// `checked_at` and `has_timed_out` are copied from [`SubjectState`] at the moment when the
/// versions were tried, because a refresh may end just afterwards. Judged by the newer state, the
/// rejection would look final, although the versions that this refresh has loaded were never tried
/// on the event.
#[derive(Clone, Debug)]
pub struct ProvisionalVerdict {
    subject: Arc<Subject>,
    checked_at: Option<Instant>,
    has_timed_out: bool,
    /// Whether the refresh that had ended last at that moment had failed.
    has_refresh_failed: bool,
}

impl ProvisionalVerdict {
    /// Whether the subject could not be fetched, so that the registry may have a version that
    /// accepts the event.
    pub fn is_stale(&self) -> bool {
        self.has_timed_out || self.has_refresh_failed
    }

    /// Requests a refresh for the event, which was read at `read_at`, and returns whether the event
    /// must wait for it.
    ///
    /// If the last answered refresh started after `read_at`, the tried versions were already up to
    /// date for this event. Nothing is requested then, and the rejection is final.
    pub fn request_refresh(&self, read_at: Instant) -> bool {
        if self.checked_at.is_some_and(|checked_at| checked_at > read_at) {
            return false;
        }
        let mut state = self.subject.state.lock();
        if state.requested_at.is_none_or(|requested_at| requested_at < read_at) {
            state.requested_at = Some(read_at);
        }
        !self.has_timed_out
    }
}

impl Subject {
    pub(super) fn new(
        name: String,
        follows_new_versions: bool,
        loaded: Result<SchemaVersions, Failure>,
    ) -> Arc<Self> {
        let versions = loaded.clone().unwrap_or_default();
        let failure = loaded.err();
        // The primary version has an `initial_hold` if the subject's latest version had an
        // encryption rule at the first load.
        let hold = versions.first().and_then(|primary| primary.initial_hold.clone());
        let state = SubjectState { versions, failure, hold, ..SubjectState::default() }.into();
        Arc::new(Self { name, follows_new_versions, last_use: AtomicU64::new(0), state })
    }

    pub fn versions(&self) -> SchemaVersions {
        Arc::clone(&self.state.lock().versions)
    }

    pub(super) fn is_held(&self) -> bool {
        self.state.lock().hold.is_some()
    }

    /// Changes [`RuleEnforcement::AfterRefresh`] to `On`, so that events no longer wait for the
    /// first refresh. Returns whether it did.
    pub(super) fn end_rule_wait(&self) -> bool {
        let mut state = self.state.lock();
        let was_waiting = state.rule_enforcement == RuleEnforcement::AfterRefresh;
        if was_waiting {
            state.rule_enforcement = RuleEnforcement::On;
        }
        was_waiting
    }

    /// Starts to enforce encryption rules, unless the subject already does.
    pub(super) fn enforce_rules(&self, enforcement: RuleEnforcement) {
        let mut state = self.state.lock();
        if state.rule_enforcement == RuleEnforcement::Off {
            state.rule_enforcement = enforcement;
        }
    }

    /// Sets or clears the encryption hold with the result of the refresh that began at
    /// `started_at`. The result is ignored if a later refresh has already reported. Returns whether
    /// a hold was released.
    pub(super) fn update_hold(&self, started_at: Instant, hold: Option<Failure>) -> bool {
        let mut state = self.state.lock();
        if state.hold_checked_at.is_some_and(|checked_at| checked_at > started_at) {
            return false;
        }
        let is_released = state.hold.is_some() && hold.is_none();
        state.hold = hold;
        state.hold_checked_at = Some(started_at);
        is_released
    }

    /// Calls `apply`, which encodes or validates an event, with each version in order, and returns
    /// its first success.
    pub(super) fn try_versions<T>(
        self: &Arc<Self>,
        mut apply: impl FnMut(&SchemaVersion) -> Result<T, Violation>,
    ) -> Result<T, Rejection> {
        let state = self.state.lock();
        let SubjectState { checked_at, has_timed_out, rule_enforcement, .. } = *state;
        let has_refresh_failed = state.failure.is_some();
        let verdict = || ProvisionalVerdict {
            subject: Arc::clone(self),
            checked_at,
            has_timed_out,
            has_refresh_failed,
        };
        if let Some(cause) = state.rejection_by_rules() {
            return Err(Rejection { cause, provisional: Some(verdict()) });
        }
        let versions = Arc::clone(&state.versions);
        drop(state);

        let enforces_rules = rule_enforcement != RuleEnforcement::Off;
        let mut encryption_failure: Option<&Failure> = None;
        let mut reported: Option<Violation> = None;
        for (index, version) in versions.iter().enumerate() {
            match apply(version) {
                // Skip this version, even though the subject has no hold. Consumers would apply its
                // encryption rule, but the relay cannot encrypt.
                Ok(_) if enforces_rules && version.encryption_failure.is_some() => {
                    encryption_failure = version.encryption_failure.as_ref();
                }
                Ok(accepted) => return Ok(accepted),
                // An inconclusive violation is never replaced with a definite one, because the
                // route might then discard an event that may be valid.
                Err(_) if reported.as_ref().is_some_and(|violation| violation.is_inconclusive) => {}
                Err(violation) if violation.is_inconclusive || index == newest_index(&versions) => {
                    reported = Some(violation);
                }
                Err(_) => {}
            }
        }

        if let Some(failure) = encryption_failure {
            let cause = RejectionCause::EncryptionRule(failure.clone());
            return Err(Rejection { cause, provisional: Some(verdict()) });
        }

        let (cause, is_provisional) = match reported {
            Some(violation) => {
                let is_provisional = self.follows_new_versions && !violation.is_inconclusive;
                (RejectionCause::Violation(violation), is_provisional)
            }
            // The subject has no version at all. That is always provisional, because a refresh may
            // load the first one.
            None => (RejectionCause::NoVersion(self.no_version_failure()), true),
        };
        Err(Rejection { cause, provisional: is_provisional.then(verdict) })
    }

    fn no_version_failure(&self) -> Failure {
        let failure = self.state.lock().failure.clone();
        failure.unwrap_or_else(|| {
            Failure::fixable(format!("subject `{}` is not loaded", self.name))
                .fix("register a usable schema")
        })
    }

    /// Returns a sort key if a refresh is due. The first routine refresh is timed from `loaded_at`,
    /// the initial load of the subjects.
    ///
    /// The key is whether the refresh is only routine, and when the previous one started, if any.
    /// In ascending order, subjects with waiting events thus come first, and then those that
    /// have gone longest without a refresh.
    pub fn refresh_rank_if_due(
        &self,
        loaded_at: Instant,
        now: Instant,
    ) -> Option<(bool, Option<Instant>)> {
        let is_unused = self.last_use.load(Ordering::Relaxed) == 0;
        if is_unused {
            return None;
        }

        let state = self.state.lock();
        let is_requested = state.is_refresh_requested();
        let due_at = if is_requested || state.unanswered_since.is_some() {
            state.started_at.map_or(now, |started_at| started_at + URGENT_REFRESH_INTERVAL)
        } else {
            state.started_at.unwrap_or(loaded_at) + REFRESH_INTERVAL
        };

        let may_change = self.follows_new_versions
            || state.versions.is_empty()
            || state.rule_enforcement != RuleEnforcement::Off;
        // A running refresh prevents another only while it shows signs of life: it has just
        // started, or just had a response.
        let is_recent = |time: Instant| now < time + HEDGE_DELAY;
        let has_live_refresh = state.is_refreshing
            && (state.started_at.is_some_and(is_recent)
                || state.progress_at.is_some_and(is_recent));
        if !may_change || has_live_refresh || now < due_at {
            return None;
        }
        let is_routine = !is_requested;
        Some((is_routine, state.started_at))
    }

    pub fn begin_refresh(&self, now: Instant) {
        let mut state = self.state.lock();
        state.is_refreshing = true;
        state.started_at = Some(now);
        state.unanswered_since.get_or_insert(now);
    }

    /// Records that the registry has responded to one request of a refresh, which restarts the
    /// timeout.
    pub fn on_progress(&self, now: Instant) {
        self.state.lock().progress_at = Some(now);
    }

    /// Records the result of the refresh that began at `started_at`. `added` holds the new
    /// versions, newest first.
    ///
    /// Returns whether the result counts as an answer. If a later refresh has already been
    /// answered, the result is ignored, and this returns false.
    pub(super) fn end_refresh(
        &self,
        started_at: Instant,
        added: Result<Vec<SchemaVersion>, Failure>,
    ) -> bool {
        let mut state = self.state.lock();
        if state.checked_at.is_some_and(|checked_at| checked_at > started_at) {
            return false;
        }

        let has_failed_transiently =
            added.as_ref().is_err_and(|failure| failure.class() == FailureClass::Transient);
        let is_answer = !has_failed_transiently;
        let has_later_refresh = state.started_at.is_some_and(|latest| latest > started_at);
        if !has_later_refresh {
            state.is_refreshing = false;
        }
        state.progress_at = None;
        state.failure = added.as_ref().err().cloned();
        let added = added.unwrap_or_default();
        // If the subject had no version yet, this refresh was its first successful load, so `added`
        // starts with the primary version. No other version has an `initial_hold`.
        if let Some(hold) = added.first().and_then(|primary| primary.initial_hold.clone()) {
            state.hold = Some(hold);
        }
        state.versions = merge_versions(&state.versions, added);
        if is_answer {
            state.checked_at = Some(started_at);
            state.unanswered_since = None;
            state.has_timed_out = false;
        }
        is_answer
    }

    /// Updates whether the registry has timed out. Returns whether the timeout is new.
    pub(super) fn update_timeout(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        let had_timed_out = state.has_timed_out;
        let is_overdue = |since: Instant| now >= since + REGISTRY_TIMEOUT;
        state.has_timed_out = state.unanswered_since.is_some_and(is_overdue)
            && state.progress_at.is_none_or(is_overdue);
        state.has_timed_out && !had_timed_out
    }

    /// Returns why the loaded versions may be outdated: the registry has timed out, or a refresh
    /// failed permanently.
    pub fn refresh_failure(&self) -> Option<Failure> {
        let state = self.state.lock();
        let failure = state.failure.clone();
        if state.has_timed_out {
            let no_answer = || Failure::transient("the schema registry does not answer");
            return Some(failure.unwrap_or_else(no_answer));
        }
        // Without any version, the subject's events are parked, and already show the failure as
        // their reason.
        if state.versions.is_empty() {
            return None;
        }
        failure.filter(|failure| failure.class() != FailureClass::Transient)
    }
}
