//! Requests to the running relay, at its HTTP endpoint.

use serde_json::Value;

use crate::cli::endpoint::{at, configured, unanswered};
use crate::cli::identity::ExpectedRelay;
use crate::cli::prompt;
use crate::config::{Config, Credentials};
use crate::net::http_client::RelayPeer;
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;
use crate::relay::control::{ParkedAnswer, ParkedError, ParkedRequest};

/// Where the relay or its shards answer, and what lets us in.
#[derive(Clone, Debug)]
pub(in crate::cli) struct RelayLine {
    peers: Vec<RelayPeer>,
    expected: ExpectedRelay,
    /// Whether the addresses come from `--url`, which may name any relay.
    has_explicit_urls: bool,
}

impl RelayLine {
    /// `given` is `--url`.
    pub(in crate::cli) fn new(config: &Config, given: &[String]) -> Result<Self, Failure> {
        let peers: Result<Vec<_>, _> = match given {
            [] => config.selected_shards().iter().map(configured).collect(),
            given => given.iter().map(|url| at(url, Some(config))).collect(),
        };
        let with_token = |peer| RelayPeer {
            credentials: config.http_token.clone().map(Credentials::Token),
            ..peer
        };
        Ok(Self {
            peers: peers?.into_iter().map(with_token).collect(),
            expected: ExpectedRelay::of(config),
            has_explicit_urls: !given.is_empty(),
        })
    }

    /// Warns and counts down if a request would reach a relay that may not be the configured one.
    pub(super) async fn warn_of_other_relay(&self, skips_countdown: bool) {
        let mut warnings = Vec::new();
        for peer in &self.peers {
            // The request itself reports a relay that is unreachable, or that it refuses to use.
            if let Ok(status) = self.checked_status(peer).await {
                warnings.extend(self.expected.warning(&peer.url, &status));
            }
        }
        if !warnings.is_empty() {
            prompt::warn_and_count_down(&warnings.join("; "), skips_countdown);
        }
    }

    /// The answer to `/status`, or null if it is not JSON. Fails if another relay listens on the configured address.
    async fn checked_status(&self, peer: &RelayPeer) -> Result<Value, Failure> {
        let answer = peer.get("/status").await.map_err(|error| unanswered(&peer.url, error))?;
        let status = serde_json::from_slice(answer.body()).unwrap_or_default();
        if !self.has_explicit_urls {
            self.expected.refuse_other_relay(&peer.url, &status)?;
        }
        Ok(status)
    }

    /// Asks every shard, also after one has failed, and sums the answers.
    pub(in crate::cli) async fn ask(
        &self,
        request: &ParkedRequest,
    ) -> Result<ParkedAnswer, Failure> {
        let mut sum = ParkedAnswer::default();
        let mut failures = Vec::new();
        for peer in &self.peers {
            match self.ask_one(peer, request).await {
                Ok(it) => {
                    sum.events += it.events;
                    sum.keys += it.keys;
                    sum.in_doubt += it.in_doubt;
                    sum.waiting += it.waiting;
                }
                Err(failure) => failures.push(failure),
            }
        }
        let failed = failures.len();
        let all = self.peers.len();
        match failures.into_iter().next() {
            None => Ok(sum),
            Some(failure) if failed == all => Err(failure),
            Some(failure) => Err(failure.while_doing(&format!(
                "{failed} of {all} shards failed; the others applied the request to {}",
                counted(sum.events, "event")
            ))),
        }
    }

    async fn ask_one(
        &self,
        peer: &RelayPeer,
        request: &ParkedRequest,
    ) -> Result<ParkedAnswer, Failure> {
        if !self.has_explicit_urls {
            self.checked_status(peer).await?;
        }
        let url = &peer.url;
        let unreadable = |error| {
            Failure::definite(format!("invalid response from `{url}/parked`"))
                .cause(error)
                .fix("check that the URL is the `http.listen` address of a relay of this version")
        };
        let json = serde_json::to_vec(request).map_err(unreadable)?;
        let answer = peer.post_json("/parked", json.into()).await;
        let answer = answer.map_err(|error| unanswered(url, error))?;
        if answer.status().is_success() {
            return serde_json::from_slice(answer.body()).map_err(unreadable);
        }
        let refused: ParkedError = serde_json::from_slice(answer.body()).map_err(unreadable)?;
        Err(refused.into_failure())
    }
}
