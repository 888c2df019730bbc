//! Connects a NATS sink to the first configured server that accepts its login.
//!
//! Secrets and certificates are reread for each connection, so they can be rotated.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_nats::{ConnectError, ConnectErrorKind, ConnectOptions, Event, ServerError};
use parking_lot::Mutex;
use pgoutbox_config::{NatsConfig, NatsLogin, PasswordSource, text};
use pgoutbox_net::{password, tls};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log;
use pgoutbox_sink::request::Connector;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::NatsConnection;

/// How often the client pings the server. It closes the connection after two unanswered pings.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// How many denied subjects are remembered. At this limit all are forgotten, which bounds the
/// memory.
const MAX_DENIED_SUBJECTS: usize = 4096;

/// Opens the sink's connections, and holds the settings that they need.
#[derive(Clone)]
pub(super) struct NatsConnector {
    pub config: NatsConfig,
    /// The name under which the server lists the connection.
    pub client_name: String,
    /// The filters that match the subjects of the sink's routes. `pgoutbox check` verifies that
    /// each has a stream.
    pub subject_filters: BTreeSet<String>,
    /// Whether this is a test start, which creates no stream.
    pub is_dry_run: bool,
}

/// The disconnections and permission errors that the client reports outside any request.
#[derive(Default)]
pub(super) struct ServerEvents {
    pub disconnected: Notify,
    /// When the server last denied a publish, by subject.
    denials: Mutex<HashMap<String, Instant>>,
}

impl ServerEvents {
    /// Whether the server has denied a publish to `subject` at or after `since`.
    pub(super) fn was_denied(&self, subject: &str, since: Instant) -> bool {
        self.denials.lock().get(subject).is_some_and(|at| *at >= since)
    }

    /// Signals a disconnection, or remembers the subject of a denied publish. Other events are
    /// ignored.
    fn record(&self, event: &Event) {
        match event {
            Event::Disconnected | Event::Closed => self.disconnected.notify_one(),
            Event::ServerError(ServerError::Other(text)) => {
                let Some(subject) = text.strip_prefix("Permissions Violation for Publish to ")
                else {
                    return;
                };
                let mut denials = self.denials.lock();
                if denials.len() >= MAX_DENIED_SUBJECTS {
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

    // Rows that `pgoutbox recover` sends again need new deduplication IDs. JetStream remembers only
    // recent IDs, so a key could otherwise end on an old event.
    const RECOVERY_CHANGES_DEDUPLICATION_IDS: bool = true;

    fn concurrency(&self) -> usize {
        self.config.concurrency
    }

    fn request_timeout(&self) -> Duration {
        self.config.timeout
    }

    /// Tries the servers in order. If all fail, returns the first failure that is not transient, or
    /// else the last one.
    async fn connect(&self) -> Result<NatsConnection, Failure> {
        let mut failure_to_report = Failure::transient("no NATS server is configured");
        for server in &self.config.servers {
            match Box::pin(self.connect_to(server)).await {
                Ok(connection) => return Ok(connection),
                Err(failure) if failure_to_report.class() == FailureClass::Transient => {
                    failure_to_report = failure;
                }
                Err(_) => {}
            }
        }
        Err(failure_to_report)
    }
}

impl NatsConnector {
    /// Connects to one server. Unless this is a test start, it also creates the configured stream
    /// if that is missing.
    async fn connect_to(&self, server: &str) -> Result<NatsConnection, Failure> {
        let events = Arc::<ServerEvents>::default();
        let recorder = Arc::clone(&events);

        // Leave reconnecting to the sink's driver. `async-nats` buffers messages while it is
        // disconnected, and would still send them long after their requests have timed out.
        // It cannot be told never to reconnect, because `max_reconnects(0)` means no limit,
        // so 1 is the lowest value.
        let mut options = self
            .options_with_credentials()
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
        // NATS normally starts TLS after the server's `INFO` greeting, but a server can require it
        // before.
        if self.config.tls_first {
            options = options.tls_first();
        }

        let client =
            options.connect(server).await.map_err(|error| connect_failure(server, error))?;
        let connection = NatsConnection {
            client,
            settings: self.clone(),
            server_events: events,
            diagnosis_lock: Default::default(),
        };

        if !self.is_dry_run
            && let Err(failure) = connection.create_stream().await
        {
            log::warn!(%failure, fix = failure.known_fix(), "cannot create the stream; its events will wait");
        }
        Ok(connection)
    }

    /// Reads the configured credentials, and returns connection options that use them.
    async fn options_with_credentials(&self) -> Result<ConnectOptions, Failure> {
        Ok(match &self.config.login {
            None => ConnectOptions::new(),
            Some(NatsLogin::User(name, password)) => {
                ConnectOptions::with_user_and_password(name.clone(), read_secret(password).await?)
            }
            Some(NatsLogin::Token(token)) => ConnectOptions::with_token(read_secret(token).await?),
            Some(NatsLogin::NKey(seed)) => ConnectOptions::with_nkey(read_secret(seed).await?),
            Some(NatsLogin::CredentialsFile(path)) => {
                let options = text::read(path).and_then(|it| ConnectOptions::with_credentials(&it));
                options.map_err(|error| {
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

/// Reads the current value of a password, token or NKey seed.
async fn read_secret(source: &PasswordSource) -> Result<String, Failure> {
    Ok(password::look_up_async(source, "NATS").await?.expose().to_owned())
}

/// Classifies a connection error as a TLS, login or network failure, and adds its fix.
fn connect_failure(server: &str, error: ConnectError) -> Failure {
    let message = format!("cannot connect to `{server}`");
    tls::as_tls_failure(&error, message.clone()).unwrap_or_else(|| match error.kind() {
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
