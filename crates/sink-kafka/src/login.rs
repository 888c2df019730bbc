//! Keeps the Kafka sink's rotating credentials up to date. A background task renews a token before
//! it expires, or rereads a password from its file, and the sink's clients subscribe to the result.
//!
//! The task runs even while the sink is idle. Deliveries therefore do not wait for a token, and a
//! client already has the next one when a broker requires it to authenticate again.

use std::ffi::CString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use pgoutbox_config::{KafkaConfig, PasswordSource, Secret};
use pgoutbox_net::password;
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use rdkafka::ClientContext;
use rdkafka::bindings::{rd_kafka_error_destroy, rd_kafka_sasl_set_credentials};
use rdkafka::client::Client;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::token::{self, Token};

/// The fraction of a token's lifetime after which it is renewed.
const RENEWAL_LIFETIME_FRACTION: f64 = 0.75;

/// The backoff after a failure to obtain a token. Its first delay is also the shortest time between
/// two renewals.
const TOKEN_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(2), longest: Duration::from_secs(60) };

/// How often the password file is checked for a change.
const PASSWORD_CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
enum Login {
    Token(Token),
    Password { username: String, password: Secret },
}

/// A handle to the task that keeps a sink's credentials up to date. Dropping it ends the task.
#[derive(Debug)]
pub(super) struct LoginRenewal {
    newest: watch::Receiver<LatestLogin>,
    task: AbortHandle,
}

/// The newest credentials, as the background task publishes them to the sink's clients.
#[derive(Clone, Debug, Default)]
pub(super) struct LatestLogin {
    /// This is `None` until the first token is obtained, or the password first changes. Clients
    /// get the initial password from their properties.
    login: Option<Login>,
    /// Why the last attempt to obtain a token failed, if it did.
    failure: Option<Failure>,
}

impl Drop for LoginRenewal {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl LoginRenewal {
    /// Starts the task, or returns `None` if the sink has neither tokens nor a password file.
    /// `sink` is its name, for logs.
    pub(super) fn start(config: &KafkaConfig, sink: &str) -> Option<Self> {
        let (sender, newest) = watch::channel(LatestLogin::default());
        let config = config.clone();
        let sink = sink.to_owned();
        let task = match (&config.tokens, &config.password_file) {
            (Some(_), _) => tokio::spawn(renew_tokens(config, sink, sender)),
            (None, Some(file)) => {
                tokio::spawn(watch_password_file(file.clone(), config, sink, sender))
            }
            (None, None) => return None,
        };
        Some(Self { newest, task: task.abort_handle() })
    }

    /// Returns a receiver on which one client can watch for new credentials.
    pub(super) fn subscribe(&self) -> watch::Receiver<LatestLogin> {
        self.newest.clone()
    }

    /// Returns why the last renewal failed, unless the sink still has valid credentials.
    pub(super) fn failure(&self) -> Option<Failure> {
        let newest = self.newest.borrow();
        let failure = newest.failure.clone()?;
        let has_valid_login = match &newest.login {
            Some(Login::Token(token)) => token.expires > SystemTime::now(),
            Some(Login::Password { .. }) => true,
            None => false,
        };
        if has_valid_login { None } else { Some(failure) }
    }
}

impl LatestLogin {
    /// Makes the client use these credentials for its next authentication.
    pub(super) fn apply_to(&self, client: &Client<impl ClientContext>) {
        match &self.login {
            Some(Login::Token(token)) => token.apply_to(client),
            Some(Login::Password { username, password }) => {
                set_password(client, username, password);
            }
            None => {}
        }
    }
}

/// Obtains a SASL OAUTHBEARER token from the configured source, publishes it on `newest`, and
/// repeats that before it expires.
async fn renew_tokens(config: KafkaConfig, sink: String, newest: watch::Sender<LatestLogin>) {
    let mut failed_attempts = 0;
    loop {
        let delay = match token::get(&config).await {
            // The sink has no token source, which `start` has ruled out.
            Ok(None) => return,
            Ok(Some(token)) => {
                failed_attempts = 0;
                let lifetime = token.expires.duration_since(SystemTime::now()).unwrap_or_default();
                log::debug!(%sink, seconds = lifetime.as_secs(), "obtained a new Kafka token");
                newest
                    .send_replace(LatestLogin { login: Some(Login::Token(token)), failure: None });
                lifetime.mul_f64(RENEWAL_LIFETIME_FRACTION).max(TOKEN_BACKOFF.first)
            }
            Err(failure) => {
                let fix = failure.known_fix().unwrap_or_default();
                log::warn!(%sink, %failure, fix, "cannot refresh the Kafka token; retrying");
                newest.send_modify(|newest| newest.failure = Some(failure));
                failed_attempts += 1;
                TOKEN_BACKOFF.jittered_delay(failed_attempts - 1)
            }
        };
        sleep(delay).await;
    }
}

/// Rereads the file behind `sasl.password`, and sends each new password.
async fn watch_password_file(
    file: PathBuf,
    config: KafkaConfig,
    sink: String,
    newest: watch::Sender<LatestLogin>,
) {
    let source = PasswordSource::File(file);
    let property = |name: &str| config.properties.get(name);
    let username = property("sasl.username").map_or("", Secret::expose);
    let mut last = property("sasl.password").cloned();
    loop {
        sleep(PASSWORD_CHECK_INTERVAL).await;
        // This name appears only in error messages, which are ignored here.
        let config_section = "sasl";
        // A file that cannot be read is probably being replaced, so the current password stays in
        // use.
        let Ok(password) = password::look_up_async(&source, config_section).await else { continue };
        if last.as_ref() != Some(&password) {
            log::info!(%sink, "the Kafka password changed; new connections will use it");
            last = Some(password.clone());
            let login = Some(Login::Password { username: username.to_owned(), password });
            newest.send_replace(LatestLogin { login, failure: None });
        }
    }
}

/// Sets the SASL credentials for the client's future logins. It does nothing if either contains a
/// NUL byte.
#[expect(unsafe_code, reason = "rdkafka has no safe way")]
fn set_password(client: &Client<impl ClientContext>, username: &str, password: &Secret) {
    let texts = [username, password.expose()].map(CString::new);
    let [Ok(username), Ok(password)] = texts else { return };
    // SAFETY: The client outlives the call. Both strings are NUL-terminated, and librdkafka copies
    // them. The caller owns the returned error, which is destroyed once unless it is null.
    unsafe {
        let error = rd_kafka_sasl_set_credentials(
            client.native_ptr(),
            username.as_ptr(),
            password.as_ptr(),
        );
        if !error.is_null() {
            rd_kafka_error_destroy(error);
        }
    }
}
