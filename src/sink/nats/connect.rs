//! Logs in to the first server that answers. Secrets and certificates are reread for each connection.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_nats::{ConnectError, ConnectErrorKind, ConnectOptions, Event, ServerError};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::NatsConnection;
use crate::config::{NatsConfig, NatsLogin, PasswordSource};
use crate::net::{password, tls};
use crate::primitives::failure::{Class, Failure};
use crate::sink::request::Connector;

/// The client gives up a connection after two unanswered pings.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const MAX_DENIALS: usize = 4096;

#[derive(Clone)]
pub(super) struct NatsConnector {
    pub config: NatsConfig,
    pub client_name: String,
    /// The subjects of the routes, with wildcards.
    pub filters: BTreeSet<String>,
    pub is_trial: bool,
}

/// What the client reports outside any request.
#[derive(Default)]
pub(super) struct ServerEvents {
    pub disconnected: Notify,
    denials: Mutex<HashMap<String, Instant>>,
}

impl ServerEvents {
    pub(super) fn was_denied(&self, subject: &str, since: Instant) -> bool {
        self.denials.lock().get(subject).is_some_and(|at| *at >= since)
    }

    fn record(&self, event: &Event) {
        match event {
            Event::Disconnected | Event::Closed => self.disconnected.notify_one(),
            Event::ServerError(ServerError::Other(text)) => {
                let Some(subject) = text.strip_prefix("Permissions Violation for Publish to ")
                else {
                    return;
                };
                let mut denials = self.denials.lock();
                if denials.len() >= MAX_DENIALS {
                    denials.clear();
                }
                denials.insert(subject.trim_matches('"').to_owned(), Instant::now());
            }
            _ => {}
        }
    }
}

impl Connector for NatsConnector {
    type Connection = NatsConnection;

    const RENEWS_IDS: bool = true;

    fn concurrency(&self) -> usize {
        self.config.concurrency
    }

    async fn connect(&self) -> Result<NatsConnection, Failure> {
        let mut worst = Failure::transient("no NATS server is configured");
        for server in &self.config.servers {
            match Box::pin(self.connect_to(server)).await {
                Ok(connection) => return Ok(connection),
                Err(failure) if worst.class() == Class::Transient => worst = failure,
                Err(_) => {}
            }
        }
        Err(worst)
    }
}

impl NatsConnector {
    async fn connect_to(&self, server: &str) -> Result<NatsConnection, Failure> {
        let events = Arc::<ServerEvents>::default();
        let recorder = Arc::clone(&events);
        // The driver reconnects, because the client would send its buffer however late. 0 would mean no limit.
        let mut options = self
            .login()
            .await?
            .max_reconnects(1)
            .ignore_discovered_servers()
            .custom_inbox_prefix(&self.config.inbox_prefix)
            .name(&self.client_name)
            .ping_interval(PING_INTERVAL)
            .event_callback(move |event| {
                recorder.record(&event);
                async {}
            });
        if let Some(files) = &self.config.tls {
            options = options.require_tls(true).tls_client_config(tls::client_config(files)?);
        }
        if self.config.tls_first {
            options = options.tls_first();
        }
        let client = options.connect(server).await.map_err(|error| explain(server, error))?;
        let connection = NatsConnection {
            client,
            settings: self.clone(),
            events,
            diagnosing: Default::default(),
        };
        if !self.is_trial
            && let Err(failure) = connection.create_stream().await
        {
            tracing::warn!(%failure, fix = failure.known_fix(), "cannot create the stream; its events will wait");
        }
        Ok(connection)
    }

    async fn login(&self) -> Result<ConnectOptions, Failure> {
        Ok(match &self.config.login {
            None => ConnectOptions::new(),
            Some(NatsLogin::User(name, password)) => {
                ConnectOptions::with_user_and_password(name.clone(), secret(password).await?)
            }
            Some(NatsLogin::Token(token)) => ConnectOptions::with_token(secret(token).await?),
            Some(NatsLogin::NKey(seed)) => ConnectOptions::with_nkey(secret(seed).await?),
            Some(NatsLogin::CredentialsFile(path)) => {
                ConnectOptions::with_credentials_file(path).await.map_err(|error| {
                    Failure::fixable(format!(
                        "`credentials_file` {} cannot be used",
                        path.display()
                    ))
                    .fix("use a file from `nsc generate creds`")
                    .cause(error)
                })?
            }
        })
    }
}

async fn secret(source: &PasswordSource) -> Result<String, Failure> {
    Ok(password::wait_for(source, "NATS").await?.expose().to_owned())
}

fn explain(server: &str, error: ConnectError) -> Failure {
    let message = format!("cannot connect to `{server}`");
    tls::refusal(&error, message.clone()).unwrap_or_else(|| match error.kind() {
        ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
            Failure::fixable(format!("the login to `{server}` failed"))
                .code("login")
                .fix("check that the sink's credentials are correct and have not expired")
        }
        _ => Failure::transient(format!("{message}: {error}"))
            .code("connect")
            .fix("check the sink's `servers`, and that NATS is running; a server that expects TLS before its greeting needs `tls.handshake_first`"),
    })
}
