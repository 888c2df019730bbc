//! Requests to the running relay, at its HTTP endpoint.

use crate::cli::status::{checked, configured, unanswered};
use crate::config::{Config, Credentials, TlsFiles};
use crate::failure::Failure;
use crate::http_client::Peer;
use crate::relay::desk::{ParkedAnswer, ParkedError, ParkedRequest};

/// Where the relay answers, and what lets us in.
#[derive(Clone, Debug)]
pub(in crate::cli) struct RelayLine {
    url: String,
    credentials: Option<Credentials>,
}

impl RelayLine {
    /// `url` is `--url`.
    pub(in crate::cli) fn new(config: &Config, url: Option<&str>) -> Result<Self, Failure> {
        let url = url.map_or_else(|| configured(config), checked)?;
        Ok(Self { url, credentials: config.http_token.clone().map(Credentials::Token) })
    }

    pub(in crate::cli) async fn ask(
        &self,
        request: &ParkedRequest,
    ) -> Result<ParkedAnswer, Failure> {
        let Self { url, credentials } = self;
        let tls = TlsFiles::default();
        let peer = Peer { url, name: url, credentials: credentials.as_ref(), tls: &tls };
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
