//! What clients log in with where that changes: tokens, which a task renews before they expire, and a password in a file.
//!
//! Whether or not anything is sent: so nobody waits for a token while events are out, and a broker that ends a session
//! meets a client that has the next one.

use std::ffi::CString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use rdkafka::ClientContext;
use rdkafka::bindings::{rd_kafka_error_destroy, rd_kafka_sasl_set_credentials};
use rdkafka::client::Client;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::token::{self, Token};
use crate::config::{KafkaConfig, PasswordSource, Secret};
use crate::net::password;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;

/// The part of a token's life after which it is renewed.
const RENEW_AT: f64 = 0.75;

/// Between two tries to get one.
const RETRY: Pauses = Pauses { first: Duration::from_secs(2), longest: Duration::from_secs(60) };

/// Between two looks at a password's file.
const LOOK: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
enum Login {
    Token(Token),
    Password { username: String, password: Secret },
}

/// The newest login of a sink. It is renewed until this is dropped.
pub(super) struct Renewal {
    newest: watch::Receiver<Newest>,
    task: AbortHandle,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Newest {
    login: Option<Login>,
    /// Why there is none that is newer.
    failure: Option<Failure>,
}

impl Drop for Renewal {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Renewal {
    /// `None`: the sink's login stays as it is.
    pub(super) fn start(config: &KafkaConfig, sink: &str) -> Option<Self> {
        let (sender, newest) = watch::channel(Newest::default());
        let config = config.clone();
        let sink = sink.to_owned();
        let task = match (&config.tokens, &config.password_file) {
            (Some(_), _) => tokio::spawn(renew(config, sink, sender)),
            (None, Some(file)) => tokio::spawn(follow(file.clone(), config, sink, sender)),
            (None, None) => return None,
        };
        Some(Self { newest, task: task.abort_handle() })
    }

    /// Where one client looks for a login that it does not have yet.
    pub(super) fn follow(&self) -> watch::Receiver<Newest> {
        self.newest.clone()
    }

    /// Why there is no token that is still good, if there is none.
    pub(super) fn failure(&self) -> Option<Failure> {
        let newest = self.newest.borrow();
        newest.failure.clone().filter(|_| match &newest.login {
            Some(Login::Token(token)) => token.expires <= SystemTime::now(),
            Some(Login::Password { .. }) => false,
            None => true,
        })
    }
}

impl Newest {
    pub(super) fn hand_to(&self, client: &Client<impl ClientContext>) {
        match &self.login {
            Some(Login::Token(token)) => token.hand_to(client),
            Some(Login::Password { username, password }) => {
                set_password(client, username, password);
            }
            None => {}
        }
    }
}

async fn renew(config: KafkaConfig, sink: String, newest: watch::Sender<Newest>) {
    let mut tries = 0;
    loop {
        let pause = match token::get(&config).await {
            // No other sink comes here.
            Ok(None) => return,
            Ok(Some(token)) => {
                tries = 0;
                let left = token.expires.duration_since(SystemTime::now()).unwrap_or_default();
                tracing::debug!(%sink, seconds = left.as_secs(), "obtained a new Kafka token");
                newest.send_replace(Newest { login: Some(Login::Token(token)), failure: None });
                left.mul_f64(RENEW_AT).max(RETRY.first)
            }
            Err(failure) => {
                let fix = failure.known_fix().unwrap_or_default();
                tracing::warn!(%sink, %failure, fix, "cannot refresh the Kafka token; retrying");
                newest.send_modify(|newest| newest.failure = Some(failure));
                tries += 1;
                RETRY.after(tries - 1)
            }
        };
        sleep(pause).await;
    }
}

/// Looks at the file of the property `sasl.password`, which the client has read once.
async fn follow(file: PathBuf, config: KafkaConfig, sink: String, newest: watch::Sender<Newest>) {
    let source = PasswordSource::File(file);
    let property = |name: &str| config.properties.get(name);
    let username = property("sasl.username").map_or("", Secret::expose);
    let mut last = property("sasl.password").cloned();
    loop {
        sleep(LOOK).await;
        // One that cannot be read is being replaced.
        let Ok(password) = password::wait_for(&source, "sasl").await else { continue };
        if last.as_ref() != Some(&password) {
            tracing::info!(%sink, "the Kafka password changed; new connections will use it");
            last = Some(password.clone());
            let login = Some(Login::Password { username: username.to_owned(), password });
            newest.send_replace(Newest { login, failure: None });
        }
    }
}

/// Has the client log in with it from now on.
#[expect(unsafe_code, reason = "rdkafka has no safe way")]
fn set_password(client: &Client<impl ClientContext>, username: &str, password: &Secret) {
    let texts = [username, password.expose()].map(CString::new);
    let [Ok(username), Ok(password)] = texts else { return };
    // SAFETY: the client lives, both texts end with a zero and are copied, and the error, which may be null, is ours.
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
