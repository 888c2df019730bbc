//! Gives a command the token for a relay's HTTP endpoint.
//!
//! The token is `http.token`, or else the one that the relay has stored in the database of the
//! command's configuration file. Before a change, the relay must also prove that it uses that
//! database, because a forwarded port can put any relay at the configured address.

use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use pgoutbox_admin::token::read_stored_token;
use pgoutbox_config::{Config, Credentials, RelayAccess, Secret, SourceConfig};
use pgoutbox_net::http_client::RelayPeer;
use pgoutbox_primitives::advice::RUN;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::instances::StoredToken;
use pgoutbox_service::status::{SourceIdentity, StatusSnapshot};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::endpoint::{configured_relay, fetch_status};

/// How long to wait for the database. A command that only reads continues without the token, and
/// should not keep an operator waiting during an outage.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a relay has to report the expected fingerprint. It lags for a moment after the relay or
/// the database has started.
pub(super) const PROOF_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const PROOF_RETRY_DELAY: Duration = Duration::from_millis(500);

const UNPROVEN: &str = "the relay has not shown that it uses the database of this configuration";

/// Where a command finds the token.
#[derive(Clone, Debug)]
pub(super) struct TokenSource {
    /// The value of `http.token`.
    configured: Option<Secret>,
    /// The file's database, or why it is unknown.
    source: Result<SourceConfig, Failure>,
}

impl TokenSource {
    pub(super) fn of(config: &Config) -> Self {
        Self { configured: config.http_token.clone(), source: Ok(config.source.clone()) }
    }

    pub(super) fn of_access(access: &RelayAccess) -> Self {
        Self { configured: access.token.clone(), source: access.source.clone() }
    }

    /// Returns the token, whichever relay it may be for.
    pub(super) async fn token(&self) -> Result<Secret, Failure> {
        if let Some(token) = &self.configured {
            return Ok(token.clone());
        }
        let stored = self.read_stored().await?;
        stored.map(|it| it.secret).ok_or_else(|| self.missing_token_failure())
    }

    /// Returns the token for reading from the relay that has answered with `status`. A stored token
    /// is withheld from a relay of another database, which must not learn it.
    pub(super) async fn token_for(&self, status: &StatusSnapshot) -> Result<Secret, Failure> {
        if let Some(token) = &self.configured {
            return Ok(token.clone());
        }
        self.stored_token_for(status).await
    }

    /// Returns the stored token, if the relay that has answered with `status` provably uses the
    /// database that has it.
    pub(super) async fn stored_token_for(
        &self,
        status: &StatusSnapshot,
    ) -> Result<Secret, Failure> {
        match self.read_stored().await? {
            Some(stored) if status.database_fingerprint.as_ref() == Some(&stored.fingerprint) => {
                Ok(stored.secret)
            }
            Some(_) => Err(Failure::fixable(UNPROVEN)),
            None => Err(self.missing_token_failure()),
        }
    }

    /// Adds the token to `peer` for requests that change nothing. Without it, the relay answers
    /// those without the text from rows.
    pub(super) async fn authorize_reads(&self, peer: RelayPeer) -> RelayPeer {
        if self.configured.is_some() {
            return with_token(peer, self.configured.clone());
        }
        let token = match fetch_status(&peer).await {
            Ok((_document, status)) if status.is_redacted => self.token_for(&status).await.ok(),
            _ => None,
        };
        with_token(peer, token)
    }

    /// Adds the token to `peer` for requests that change something. Fails unless that relay
    /// provably uses the file's database, or the operator has named it with `--relay`.
    pub(super) async fn authorize_changes(
        &self,
        peer: &RelayPeer,
        is_named_by_operator: bool,
    ) -> Result<RelayPeer, Failure> {
        let deadline = Instant::now() + PROOF_TIMEOUT;
        loop {
            let (document, status) = fetch_status(peer).await?;
            // A relay without stored state has no fingerprint, and neither does a 0.9.0 instance in
            // a rollout. Only its configured address shows which database it uses.
            let Some(fingerprint) = status.database_fingerprint else {
                if !is_named_by_operator && !self.has_database_address_of(&document)? {
                    return Err(other_database_failure(&peer.url));
                }
                return Ok(with_token(peer.clone(), self.configured.clone()));
            };
            if is_named_by_operator {
                return Ok(with_token(peer.clone(), Some(self.token().await?)));
            }

            if let Some(stored) = self.read_stored().await?
                && stored.fingerprint == fingerprint
            {
                let token = self.configured.clone().unwrap_or(stored.secret);
                return Ok(with_token(peer.clone(), Some(token)));
            }
            if Instant::now() >= deadline {
                return Err(other_database_failure(&peer.url));
            }
            sleep(PROOF_RETRY_DELAY).await;
        }
    }

    /// Returns the token in the file's database, or `None` if no relay has stored one there.
    pub(super) async fn read_stored(&self) -> Result<Option<StoredToken>, Failure> {
        let source = self.source.as_ref().map_err(Failure::clone)?;
        if !source.has_stored_state() {
            return Ok(None);
        }
        let stored = timeout(DATABASE_TIMEOUT, Box::pin(read_stored_token(source))).await;
        let stored = stored.unwrap_or_else(|_| Err(Failure::transient("timed out")));
        stored.map_err(|failure| {
            failure.while_doing("cannot get the relay's token from the database")
        })
    }

    fn missing_token_failure(&self) -> Failure {
        if self.source.as_ref().is_ok_and(SourceConfig::has_stored_state) {
            Failure::fixable("no relay has stored a token in this configuration's database yet")
                .fix(format!("start its service, or `{RUN}` if it has none"))
        } else {
            Failure::fixable("a relay without `slot` cannot store a token")
                .fix("set `http.token`, and restart the relay")
        }
    }

    /// Whether `status`, a response of `/status`, names the same address as the file does.
    fn has_database_address_of(&self, status: &Value) -> Result<bool, Failure> {
        let source = self.source.as_ref().map_err(Failure::clone)?;
        let expected = SourceIdentity::of_source(source).and_then(|it| it.database);
        Ok(status.pointer("/source/database").and_then(Value::as_str) == expected.as_deref())
    }
}

/// Returns the status of the relay at the `http.listen` of `config`, or `None` if it does not
/// answer within `limit`. It may be another relay's.
pub(super) async fn configured_status(config: &Config, limit: Duration) -> Option<StatusSnapshot> {
    let peer = configured_relay(config).ok()?;
    let fetch =
        async |peer: &RelayPeer| timeout(limit, Box::pin(fetch_status(peer))).await.ok()?.ok();
    // Only a relay that answers is worth a login to the database.
    let (_document, status) = fetch(&peer).await?;
    if !status.is_redacted {
        return Some(status);
    }
    let Ok(token) = TokenSource::of(config).token_for(&status).await else { return Some(status) };
    fetch(&with_token(peer, Some(token))).await.map(|(_document, status)| status)
}

pub(super) fn with_token(peer: RelayPeer, token: Option<Secret>) -> RelayPeer {
    RelayPeer { credentials: token.map(Credentials::Token), ..peer }
}

/// Returns the link that opens the web UI at `url` as an operator. The token is in the fragment,
/// which a browser sends to no server or proxy.
pub(super) fn web_ui_link(url: &str, token: &Secret) -> String {
    format!("{url}/#token={}", utf8_percent_encode(token.expose(), NON_ALPHANUMERIC))
}

fn other_database_failure(url: &str) -> Failure {
    let message = format!("nothing was changed at `{url}`: {UNPROVEN}");
    Failure::fixable(message).fix(format!(
        "end any port forward to another relay, and wait until this one reaches its database; if \
         it is the right relay nevertheless, add `--relay {url}`"
    ))
}
