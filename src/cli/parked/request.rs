//! Sends control requests to the `/parked` endpoint of a running relay or its shards, for `parked`,
//! `resend` and `trace`.
//!
//! Several relays on a host can be configured with the same port. So unless the operator has given
//! `--relay`, the first request is preceded by a check that the right relay answers at the
//! configured address.

use pgoutbox_config::Config;
use pgoutbox_net::http_client::{HttpError, RelayPeer};
use pgoutbox_primitives::advice::PARKED_LIST;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::control::{ParkedAnswer, ParkedError, ParkedRequest};
use pgoutbox_service::status::StatusSnapshot;
use tokio::sync::OnceCell;

use crate::cli::endpoint::{configured_relay, fetch_status, relay_at_url, request_failure};
use crate::cli::identity::ExpectedRelay;
use crate::cli::token::TokenSource;

/// An HTTP client for all selected shards of a relay.
#[derive(Clone, Debug)]
pub(in crate::cli) struct RelayClient {
    shards: Vec<ShardEndpoint>,
    tokens: TokenSource,
    /// The identity that the configured relay should report in its status.
    expected: ExpectedRelay,
    /// Whether the addresses come from `--relay`, which may name any relay.
    has_explicit_urls: bool,
}

#[derive(Clone, Debug)]
struct ShardEndpoint {
    /// The shard's address, without the token.
    peer: RelayPeer,
    /// The same with the token, or why the relay at that address must not get requests.
    authorized: OnceCell<Result<RelayPeer, Failure>>,
}

impl RelayClient {
    /// Creates a client for `urls`, the values of `--relay`. If there are none, it uses each
    /// selected shard's `http.listen`.
    pub(in crate::cli) fn new(config: &Config, urls: &[String]) -> Result<Self, Failure> {
        let peers: Result<Vec<_>, _> = match urls {
            [] => config.selected_shards().iter().map(configured_relay).collect(),
            urls => urls.iter().map(|url| relay_at_url(url, Some(config))).collect(),
        };
        let to_endpoint = |peer| ShardEndpoint { peer, authorized: OnceCell::new() };
        Ok(Self {
            shards: peers?.into_iter().map(to_endpoint).collect(),
            tokens: TokenSource::of(config),
            expected: ExpectedRelay::from_config(config),
            has_explicit_urls: !urls.is_empty(),
        })
    }

    /// Checks each shard and reads its token now, for a caller that gives its requests little time.
    /// A failure is reported by the first request.
    pub(in crate::cli) async fn prepare(&self) {
        for shard in &self.shards {
            drop(self.authorized(shard).await);
        }
    }

    /// Returns the status of each shard that answers.
    pub(in crate::cli) async fn statuses(&self) -> Vec<StatusSnapshot> {
        let mut statuses = Vec::new();
        for shard in &self.shards {
            if let Ok(peer) = self.authorized(shard).await
                && let Ok((_document, status)) = fetch_status(peer).await
            {
                statuses.push(status);
            }
        }
        statuses
    }

    /// Returns the shard's address with the token. Fails if another relay may be answering there.
    async fn authorized<'a>(&self, shard: &'a ShardEndpoint) -> Result<&'a RelayPeer, Failure> {
        let peer = &shard.peer;
        let authorize = async || {
            if !self.has_explicit_urls {
                let (document, _status) = fetch_status(peer).await?;
                self.expected.refuse_other_relay(&peer.url, &document)?;
            }
            self.tokens.authorize_changes(peer, self.has_explicit_urls).await
        };
        Box::pin(shard.authorized.get_or_init(authorize)).await.as_ref().map_err(Failure::clone)
    }

    /// Sends the request to every shard and sums the answers. If a shard fails, this fails after it
    /// has tried the others.
    pub(in crate::cli) async fn send_request(
        &self,
        request: &ParkedRequest,
    ) -> Result<ParkedAnswer, Failure> {
        let mut sum = ParkedAnswer::default();
        let mut failures = Vec::new();
        for shard in &self.shards {
            match self.send_to_shard(shard, request).await {
                Ok(answer) => {
                    sum.events += answer.events;
                    sum.keys += answer.keys;
                    sum.in_doubt += answer.in_doubt;
                    // For a lookup by `trace`, `waiting` counts the events that were rejected, or
                    // wait behind a rejected event.
                    sum.waiting += answer.waiting;
                }
                Err(failure) => failures.push(failure),
            }
        }

        let failed = failures.len();
        let shard_count = self.shards.len();
        match failures.into_iter().next() {
            None => Ok(sum),
            Some(failure) if failed == shard_count => Err(failure),
            Some(failure) => Err(failure.while_doing(&format!(
                "{failed} of {shard_count} shards failed; the others applied the request to {}",
                counted(sum.events, "event")
            ))),
        }
    }

    async fn send_to_shard(
        &self,
        shard: &ShardEndpoint,
        request: &ParkedRequest,
    ) -> Result<ParkedAnswer, Failure> {
        let peer = self.authorized(shard).await?;
        let url = &peer.url;
        let invalid_response = |error| {
            Failure::definite(format!("invalid response from `{url}/parked`"))
                .cause(error)
                .fix("check that the URL is the `http.listen` address of a relay of this version")
        };
        let json = serde_json::to_vec(request).map_err(invalid_response)?;
        let response = peer.post_json("/parked", json.into()).await;
        let changes_events =
            matches!(request, ParkedRequest::Retry(_) | ParkedRequest::Skip { .. });
        let response = response.map_err(|error| {
            if changes_events && may_have_arrived(&error) {
                let message =
                    format!("the relay at `{url}` is not responding, so the outcome is unknown");
                let fix = format!(
                    "before you repeat the request, list the remaining events: `{PARKED_LIST}`"
                );
                return Failure::transient(message).cause(error).fix(fix);
            }
            request_failure(url, error)
        })?;
        if response.status().is_success() {
            return serde_json::from_slice(response.body()).map_err(invalid_response);
        }
        let error: ParkedError =
            serde_json::from_slice(response.body()).map_err(invalid_response)?;
        Err(error.into_failure())
    }
}

/// Whether a request that has failed with `error` may have reached the relay.
fn may_have_arrived(error: &HttpError) -> bool {
    matches!(
        error,
        HttpError::ConnectionLost(_)
            | HttpError::ResponseTimeout
            | HttpError::BodyTimeout
            | HttpError::Unreadable(_)
    )
}
