//! Keeps a connection's token valid, and tells an expired secret from a missing permission.
//!
//! When an OAuth 2 token expires, RabbitMQ 4.2.6 and later close the connection. Earlier versions
//! keep it open, and answer each publish with `ACCESS_REFUSED`, as they do if a permission is
//! missing. The sink has two defenses:
//!
//! - [`renew_tokens`] runs beside the publishing, and replaces a JSON Web Token before it expires.
//! - Before the sink reports a missing permission, it rules out an expired secret. If the token
//!   [was renewed](Credentials::was_renewed), the sink reconnects, because the broker may still use
//!   the old one. Otherwise [`Credentials::has_expired`] tries the secret in a *test login* on a
//!   second connection, and the sink reconnects only if that fails.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lapin::Connection;
use parking_lot::Mutex;
use pgoutbox_config::{AmqpUrl, PasswordSource, Secret};
use pgoutbox_net::password;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use tokio::time::{Instant, sleep};

use super::connect::Connector;
use super::error::{AmqpErrorContext, is_access_denied};
use super::link::{BrokerConnection, SocketGuard};

/// The shortest time between two attempts to renew a token.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two attempts once the token has expired.
const OVERDUE_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// For this long after a login, a password that states no expiry counts as valid. A single-use
/// password fails every test login, and so would always look expired. The sink would then reconnect
/// endlessly instead of reporting a missing permission.
const MIN_PASSWORD_LIFETIME: Duration = Duration::from_secs(30);

/// The secret of one connection, and the means to test a secret on the same server.
#[derive(Debug)]
pub(super) struct Credentials {
    connector: Connector,
    server: AmqpUrl,
    /// The password or token that the broker has last accepted for the connection.
    secret: Mutex<Secret>,
    /// The password or token with which the connection was opened.
    login_secret: Secret,
    logged_in_at: Instant,
}

impl Credentials {
    pub(super) fn new(connector: Connector, server: AmqpUrl, secret: Secret) -> Self {
        let login_secret = secret.clone();
        Self {
            connector,
            server,
            secret: Mutex::new(secret),
            login_secret,
            logged_in_at: Instant::now(),
        }
    }

    pub(super) fn current_secret(&self) -> Secret {
        self.secret.lock().clone()
    }

    /// Opens another connection to the same server, with the current secret.
    pub(super) async fn log_in_again(
        &self,
        error_context: &AmqpErrorContext,
    ) -> Result<(Connection, SocketGuard), Failure> {
        let secret = self.current_secret();
        self.connector.open_extra_connection(&self.server, &secret, error_context).await
    }

    /// Whether the token was replaced since the login. The broker may then still be using the old
    /// one: before version 4.2.6, its authentication cache reports a successful renewal but does
    /// not apply it.
    pub(super) fn was_renewed(&self) -> bool {
        *self.secret.lock() != self.login_secret
    }

    /// Whether the broker no longer accepts `secret`. The broker is asked because its clock may
    /// differ from ours, and because an opaque token does not state its expiry.
    pub(super) async fn has_expired(
        &self,
        secret: &Secret,
        error_context: &AmqpErrorContext,
    ) -> bool {
        // Only a JSON Web Token is tested, or a password from a file or a command once
        // `MIN_PASSWORD_LIFETIME` has passed. Any other secret counts as valid.
        let is_old_password = self.connector.rotating_password().is_some()
            && self.logged_in_at.elapsed() >= MIN_PASSWORD_LIFETIME;
        if !is_jwt(secret) && !is_old_password {
            return false;
        }
        match self.connector.test_login(&self.server, secret, error_context).await {
            Ok(()) => false,
            Err(failure) if is_access_denied(&failure) => true,
            // The test is inconclusive, so our own clock decides.
            Err(_) => remaining_lifetime(secret) == Some(Duration::ZERO),
        }
    }
}

/// Renews the connection's token whenever half of its remaining lifetime has passed, so that the
/// attempts become more frequent if they fail. Returns immediately unless the secret is a JSON Web
/// Token from a file or a command.
pub(super) async fn renew_tokens(broker: Arc<BrokerConnection>) {
    let credentials = &broker.credentials;
    let Some(source) = credentials.connector.rotating_password() else { return };
    while let Some(remaining) = remaining_lifetime(&credentials.current_secret()) {
        let delay = if remaining.is_zero() {
            OVERDUE_RENEWAL_INTERVAL
        } else {
            MIN_RENEWAL_INTERVAL.max(remaining / 2)
        };
        sleep(delay).await;

        if let Err(failure) = renew_token(&broker, source).await {
            let server = broker.error_context.server.as_str();
            log::warn!(server, %failure, "cannot renew the RabbitMQ token; retrying");
        }
    }
}

/// Looks the token up again, and passes a new one to the broker with `connection.update-secret`.
async fn renew_token(broker: &BrokerConnection, source: &PasswordSource) -> Result<(), Failure> {
    let BrokerConnection { credentials, connection, error_context, .. } = broker;
    let token = password::look_up_async(source, "rabbitmq").await?;
    if token == credentials.current_secret() {
        return Ok(());
    }
    if !is_jwt(&token) {
        return Err(Failure::fixable("the new password is not a JSON Web Token with an expiry"));
    }

    // Try the new token in a test login first. If the broker rejected it in the update, it would
    // close the connection, although the old token may still be valid. Any other failure of the
    // test login, such as a connection limit, must not prevent the renewal.
    let login = credentials.connector.test_login(&credentials.server, &token, error_context).await;
    if let Err(failure) = login
        && is_access_denied(&failure)
    {
        return Err(failure);
    }

    // This has no timeout, because RabbitMQ does not answer while a memory or disk alarm blocks the
    // connection. Heartbeats detect a dead connection.
    let updated = connection.update_secret(token.expose().into(), "token renewal".into()).await;
    updated.map_err(|error| error_context.connection_failure(&error))?;
    *credentials.secret.lock() = token;
    log::debug!(server = error_context.server, "renewed the RabbitMQ token");
    Ok(())
}

/// Whether `secret` is a JSON Web Token with an expiry.
pub(super) fn is_jwt(secret: &Secret) -> bool {
    password::jwt_expiry(secret.expose()).is_some()
}

/// Returns how long a token stays valid, which is zero once it has expired, or `None` if the secret
/// states no expiry.
fn remaining_lifetime(secret: &Secret) -> Option<Duration> {
    let expiry = password::jwt_expiry(secret.expose())?;
    Some(expiry.duration_since(SystemTime::now()).unwrap_or_default())
}
