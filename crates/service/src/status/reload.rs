//! Tracks the attempts to reload the configuration. The service records them, and the HTTP endpoint
//! requests and reports them.
//!
//! `/status` is public, so [`ReloadStatus`] reveals nothing of the file's content. An error can
//! quote the file, so only `GET /reload` returns it, in a [`ReloadReport`].

use std::sync::Arc;

use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The latest attempt to reload, as the field `reload` of `/status` shows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ReloadStatus {
    /// The attempt's number, counted from 1 in each process. It is 0 before the first attempt.
    pub attempt: u64,
    /// This and `started_at` are `None` before the first attempt.
    pub outcome: Option<ReloadOutcome>,
    pub started_at: Option<Timestamp>,
    /// The time of the first refusal that no applied reload has resolved. It stays set while
    /// another attempt is pending, so that automatic retries do not interrupt the alert about a
    /// refused reload.
    pub refused_since: Option<Timestamp>,
    /// The line of the configuration file that caused the latest of those refusals, if the parser
    /// named one.
    pub line: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ReloadOutcome {
    /// The new configuration is being checked, or the current relay is draining.
    Pending,
    Applied,
    /// The reload was refused because of a mistake in the configuration.
    Invalid,
    /// The reload was refused for another reason, such as a missing privilege. An outcome that only
    /// a newer version knows is read as this one.
    #[serde(other)]
    Refused,
}

/// The body of the response to `POST /reload`.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct ReloadAccepted {
    /// The number of the attempt that will read the file. A later attempt may replace it before it
    /// has an outcome.
    pub attempt: u64,
}

/// The body of the response to `GET /reload`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ReloadReport {
    #[serde(flatten)]
    pub status: ReloadStatus,
    /// The cause of the latest refusal. Like `fix`, it is `None` once that is resolved.
    pub error: Option<String>,
    pub fix: Option<String>,
    /// Whether the file that the attempt has read equals the client's copy, whose digest the
    /// client may send with its request. It is `None` if either file's digest is unknown.
    pub is_same_file: Option<bool>,
}

/// Why an attempt to reload began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReloadCause {
    /// An operator has asked for it, so it reads the configuration file.
    Requested,
    /// A secret or a schema has changed. The attempt keeps the applied text of the configuration.
    #[default]
    Automatic,
}

/// A shared handle to the reload state of the process, which outlives each relay.
#[derive(Clone, Debug, Default)]
pub struct Reloads {
    state: Arc<watch::Sender<ReloadState>>,
}

#[derive(Debug, Default)]
struct ReloadState {
    /// Whether a request waits for the next attempt to begin.
    is_requested: bool,
    /// The cause of the latest attempt.
    cause: ReloadCause,
    status: ReloadStatus,
    refusal: Option<Failure>,
    refused_request: Option<RefusedRequest>,
    /// The digest of the text that the latest attempt has read. It is only compared and never
    /// returned, because it would let a client test guesses of a password in the file offline.
    file_digest: Option<String>,
}

/// The refusal of the latest requested reload. It outlasts an automatic reload of another text,
/// because the operator's edit is then still not in effect, and may prevent the next start.
#[derive(Debug)]
struct RefusedRequest {
    failure: Failure,
    line: Option<u32>,
    file_digest: Option<String>,
}

impl Reloads {
    pub fn status(&self) -> ReloadStatus {
        self.state.borrow().status
    }

    /// Returns why the latest attempt began.
    pub fn cause(&self) -> ReloadCause {
        self.state.borrow().cause
    }

    /// Returns the latest attempt with its error. `caller_digest` is the digest of the client's
    /// copy of the file.
    pub fn report(&self, caller_digest: Option<&str>) -> ReloadReport {
        let state = self.state.borrow();
        let digests = state.file_digest.as_deref().zip(caller_digest);
        ReloadReport {
            status: state.status,
            error: state.refusal.as_ref().map(Failure::to_string),
            fix: state.refusal.as_ref().and_then(Failure::known_fix).map(str::to_owned),
            is_same_file: digests.map(|(ours, theirs)| ours == theirs),
        }
    }

    /// Asks for a new attempt. All requests that arrive before it begins share it.
    pub fn request(&self) -> ReloadAccepted {
        let mut attempt = 0;
        self.state.send_modify(|state| {
            state.is_requested = true;
            attempt = state.status.attempt + 1;
        });
        ReloadAccepted { attempt }
    }

    /// Waits for a request. It is cancel-safe, because the request remains until
    /// [`Self::begin_attempt`].
    pub async fn wait_for_request(&self) {
        let mut changes = self.state.subscribe();
        // The wait cannot fail, because `self` keeps the sender alive.
        changes.wait_for(|state| state.is_requested).await.ok();
    }

    /// Records that an attempt begins. It serves the waiting request if there is one, and is
    /// automatic otherwise.
    pub fn begin_attempt(&self) -> ReloadCause {
        let mut cause = ReloadCause::Automatic;
        self.state.send_modify(|state| {
            if state.is_requested {
                cause = ReloadCause::Requested;
            }
            state.cause = cause;
            state.is_requested = false;
            state.file_digest = None;
            state.status.attempt += 1;
            state.status.outcome = Some(ReloadOutcome::Pending);
            state.status.started_at = Some(Timestamp::now());
        });
        cause
    }

    /// Records that the pending attempt was refused. `file_digest` is `None` if the file could not
    /// be read.
    pub fn record_refused(&self, failure: Failure, line: Option<u32>, file_digest: Option<String>) {
        let is_invalid = failure.class() == FailureClass::Configuration;
        let outcome = if is_invalid { ReloadOutcome::Invalid } else { ReloadOutcome::Refused };
        self.state.send_modify(|state| {
            if state.cause == ReloadCause::Requested {
                let file_digest = file_digest.clone();
                state.refused_request =
                    Some(RefusedRequest { failure: failure.clone(), line, file_digest });
            }
            state.status.outcome = Some(outcome);
            state.status.refused_since.get_or_insert_with(Timestamp::now);
            state.status.line = line;
            state.refusal = Some(failure);
            state.file_digest = file_digest;
        });
    }

    /// Records that the configuration of the pending attempt is in effect.
    pub fn record_applied(&self, file_digest: String) {
        self.state.send_modify(|state| {
            let was_requested = state.cause == ReloadCause::Requested;
            state.refused_request.take_if(|refused| {
                was_requested || refused.file_digest.as_ref() == Some(&file_digest)
            });

            let still_refused = state.refused_request.as_ref();
            if still_refused.is_none() {
                state.status.refused_since = None;
            }
            state.status.outcome = Some(ReloadOutcome::Applied);
            state.status.line = still_refused.and_then(|refused| refused.line);
            state.refusal = still_refused.map(|refused| refused.failure.clone());
            state.file_digest = Some(file_digest);
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_refusal_lasts_through_retries_until_a_reload_is_applied() {
        let reloads = Reloads::default();
        reloads.begin_attempt();
        // The mistake is on line 7.
        reloads.record_refused(Failure::configuration("unknown key"), Some(7), None);
        let first_refusal = reloads.status().refused_since;
        assert!(first_refusal.is_some());

        reloads.begin_attempt();
        assert_eq!(reloads.status().refused_since, first_refusal);
        reloads.record_refused(Failure::fixable("wrong password"), None, None);
        assert_eq!(reloads.status().refused_since, first_refusal);

        reloads.begin_attempt();
        reloads.record_applied("digest".to_owned());
        assert_eq!(reloads.status().refused_since, None);
    }

    #[test]
    fn an_automatic_reload_resolves_a_refused_request_only_for_the_same_text() {
        for (refused_digest, is_resolved) in [("applied", true), ("edited", false)] {
            let reloads = Reloads::default();
            reloads.request();
            assert_eq!(reloads.begin_attempt(), ReloadCause::Requested);
            reloads.record_refused(Failure::fixable("no"), None, Some(refused_digest.to_owned()));

            assert_eq!(reloads.begin_attempt(), ReloadCause::Automatic);
            reloads.record_applied("applied".to_owned());
            assert_eq!(reloads.status().refused_since.is_none(), is_resolved);
            assert_eq!(reloads.report(None).error.is_none(), is_resolved);
        }
    }

    #[tokio::test]
    async fn a_request_during_an_attempt_is_served_by_the_next_one() {
        let reloads = Reloads::default();
        reloads.begin_attempt();
        assert_eq!(reloads.request().attempt, 2);
        reloads.record_applied("digest".to_owned());
        assert!(reloads.wait_for_request().now_or_never().is_some());

        reloads.begin_attempt();
        assert!(reloads.wait_for_request().now_or_never().is_none());
    }
}
