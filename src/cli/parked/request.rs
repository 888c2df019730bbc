//! Requests to the running relay, at its HTTP endpoint.

use crate::cli::endpoint::{at, configured, unanswered};
use crate::config::{Config, Credentials};
use crate::net::http_client::RelayPeer;
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;
use crate::relay::control::{ParkedAnswer, ParkedError, ParkedRequest};

/// Where the relay or its shards answer, and what lets us in.
#[derive(Clone, Debug)]
pub(in crate::cli) struct RelayLine {
    peers: Vec<RelayPeer>,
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
        Ok(Self { peers: peers?.into_iter().map(with_token).collect() })
    }

    /// Asks every shard, also after one has failed, and sums the answers.
    pub(in crate::cli) async fn ask(
        &self,
        request: &ParkedRequest,
    ) -> Result<ParkedAnswer, Failure> {
        let (mut sum, mut failures) = (ParkedAnswer::default(), Vec::new());
        for peer in &self.peers {
            match Self::ask_one(peer, request).await {
                Ok(it) => {
                    sum.events += it.events;
                    sum.keys += it.keys;
                    sum.in_doubt += it.in_doubt;
                    sum.waiting += it.waiting;
                }
                Err(failure) => failures.push(failure),
            }
        }
        let (failed, all) = (failures.len(), self.peers.len());
        match failures.into_iter().next() {
            None => Ok(sum),
            Some(failure) if failed == all => Err(failure),
            Some(failure) => Err(failure.while_doing(&format!(
                "{failed} of {all} shards failed; the others applied the request to {}",
                counted(sum.events, "event")
            ))),
        }
    }

    async fn ask_one(peer: &RelayPeer, request: &ParkedRequest) -> Result<ParkedAnswer, Failure> {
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
