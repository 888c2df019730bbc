//! Opens a RabbitMQ sink's connection, at the start and whenever its driver reconnects. The
//! configured servers are tried in order, each with a timeout.
//!
//! This module opens the socket itself, and gives it to lapin. The sink can therefore close the
//! socket at any time, and a [`Tap`] can inspect the incoming bytes for what lapin does not expose.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use lapin::uri::{
    AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo, SASLMechanism,
};
use lapin::{AsyncTcpStream, Connection, ConnectionProperties, Error};
use parking_lot::Mutex;
use pgoutbox_config::{AmqpUrl, PasswordSource, RabbitMqConfig, Sasl, Secret};
use pgoutbox_net::linger::discard_on_close;
use pgoutbox_net::{password, tls};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::compat::TokioAsyncReadCompatExt as _;
use tokio_util::either::Either;
use tokio_util::io::InspectReader;

use super::credentials::Credentials;
use super::deleted_exchanges::DeletedExchanges;
use super::error::AmqpErrorContext;
use super::link::{BrokerConnection, Link, SocketGuard, close_gracefully};
use super::message::MessageLimits;
use super::runtime::{self, BrokerRuntime, BrokerStream};
use super::tap::Tap;
use super::topology_fixes::TopologyFixes;

/// How long connecting and logging in to one server may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The largest AMQP frame to negotiate, which is RabbitMQ's own default. It bounds lapin's memory
/// for one frame.
pub(super) const MAX_FRAME_BYTES: u32 = 131_072;

/// Opens connections, and remembers which server to try first.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    /// A copy of the sink's configuration, whose `servers` are rotated so that the one to try next
    /// comes first.
    config: RabbitMqConfig,
    /// The name under which the broker lists the connection.
    name: String,
    /// Whether the connections belong to a test start, which can be repeated every few seconds.
    is_dry_run: bool,
    deleted_exchanges: DeletedExchanges,
}

impl Connector {
    pub(super) fn new(
        config: &RabbitMqConfig,
        name: &str,
        is_dry_run: bool,
        deleted_exchanges: DeletedExchanges,
    ) -> Self {
        Self { config: config.clone(), name: name.to_owned(), is_dry_run, deleted_exchanges }
    }

    /// Moves the current server to the end of the list, so that the next attempt starts with
    /// another one.
    pub(super) fn rotate_servers(&mut self) {
        if !self.config.servers.is_empty() {
            self.config.servers.rotate_left(1);
        }
    }

    /// Connects to the first server that accepts the login. Returns the connection with an open
    /// channel for publishing.
    ///
    /// # Errors
    ///
    /// If all servers fail, returns the first failure that an operator must fix, or else the last
    /// failure.
    pub(super) async fn connect(&mut self) -> Result<Link, Failure> {
        let mut failure_to_report = Failure::configuration("no RabbitMQ server is configured");
        for (index, server) in self.config.servers.iter().enumerate() {
            match self.connect_to(server).await {
                Ok(link) => {
                    // Move this server to the front, where `rotate_servers` expects the current
                    // one.
                    self.config.servers.rotate_left(index);
                    return Ok(link);
                }
                Err(failure) => {
                    log::debug!(server = server.host, %failure, "connection attempt failed");
                    if failure_to_report.class() != FailureClass::Fixable {
                        failure_to_report = failure;
                    }
                }
            }
        }
        Err(failure_to_report)
    }

    /// Returns the source of the password, if the login uses one that can change while the relay
    /// runs.
    pub(super) fn rotating_password(&self) -> Option<&PasswordSource> {
        let source = self.config.password.as_ref()?;
        match (&self.config.sasl, source) {
            (Sasl::Plain, PasswordSource::File(_) | PasswordSource::Command(_)) => Some(source),
            _ => None,
        }
    }

    /// Finds out whether `server` accepts `secret`, on a connection that is closed immediately.
    pub(super) async fn test_login(
        &self,
        server: &AmqpUrl,
        secret: &Secret,
        error_context: &AmqpErrorContext,
    ) -> Result<(), Failure> {
        let (connection, _socket_guard) =
            self.open_extra_connection(server, secret, error_context).await?;
        close_gracefully(&connection).await;
        Ok(())
    }

    /// Logs in to `server` with `secret`, on a connection that has no channel yet.
    pub(super) async fn open_extra_connection(
        &self,
        server: &AmqpUrl,
        secret: &Secret,
        error_context: &AmqpErrorContext,
    ) -> Result<(Connection, SocketGuard), Failure> {
        let logging_in = Box::pin(async {
            let tap = Arc::new(Tap::default());
            let (stream, socket_guard) = self.open_stream(server, error_context, &tap).await?;
            let login = self.login(server, secret, stream).await;
            let connection =
                login.map_err(|error| explain_login(error_context, &error, &tap, secret))?;
            Ok::<_, Failure>((connection, socket_guard))
        });
        timeout(CONNECT_TIMEOUT, logging_in)
            .await
            .map_err(|_| error_context.connect_timeout_failure())?
    }

    /// Connects and logs in to one server, within `CONNECT_TIMEOUT`.
    async fn connect_to(&self, server: &AmqpUrl) -> Result<Link, Failure> {
        let AmqpUrl { host, port, .. } = server;
        // These details are used only to word failures and their fixes.
        let error_context = AmqpErrorContext {
            // An IPv6 address needs brackets.
            server: if host.contains(':') {
                format!("[{host}]:{port}")
            } else {
                format!("{host}:{port}")
            },
            vhost: server.vhost.clone(),
            username: match self.config.sasl {
                Sasl::Plain => server.username.clone(),
                Sasl::External => "the client certificate".to_owned(),
            },
            topology_fixes: TopologyFixes::of(&self.config, server),
            create: self.config.create.clone(),
        };

        timeout(CONNECT_TIMEOUT, Box::pin(self.open(server, &error_context)))
            .await
            .map_err(|_| error_context.connect_timeout_failure())?
    }

    /// Opens the socket, logs in, and opens the channel for publishing.
    async fn open(
        &self,
        server: &AmqpUrl,
        error_context: &AmqpErrorContext,
    ) -> Result<Link, Failure> {
        let tap = Arc::new(Tap::default());
        let (stream, socket_guard) = self.open_stream(server, error_context, &tap).await?;
        // A separately configured password overrides the URL's. It is read for each connection, so
        // that it can be rotated.
        let password = match &self.config.password {
            Some(source) => password::look_up_async(source, "rabbitmq").await?,
            None => server.password.clone(),
        };
        let connection = self.login(server, &password, stream).await.map_err(|error| {
            self.unsupported_mechanism_failure(error_context, &tap)
                .unwrap_or_else(|| explain_login(error_context, &error, &tap, &password))
        })?;

        let configuration = connection.configuration();
        let greeting = tap.greeting();
        if !self.is_dry_run {
            log::info!(
                server = error_context.server,
                version = greeting.map(|greeting| &*greeting.version),
                heartbeat = configuration.heartbeat(),
                "connected to RabbitMQ"
            );
        }

        let max_message_size = self.config.max_message_size;
        let broker = BrokerConnection {
            error_context: error_context.clone(),
            // Unless `max_message_size` is configured, the limit is the default of the version in
            // the greeting.
            limits: MessageLimits::new(configuration.frame_max(), greeting, max_message_size),
            tap,
            credentials: Box::new(Credentials::new(self.clone(), server.clone(), password)),
            deleted_exchanges: self.deleted_exchanges.clone(),
            channels_opened: AtomicU32::new(0),
            connection,
            _socket_guard: socket_guard,
        };
        Link::open(broker).await.map_err(|error| error_context.connection_failure(&error))
    }

    /// Opens the TCP or TLS stream, and lets `tap` see everything that is read from it. Dropping
    /// the returned guard shuts the socket down.
    async fn open_stream(
        &self,
        server: &AmqpUrl,
        error_context: &AmqpErrorContext,
        tap: &Arc<Tap>,
    ) -> Result<(BrokerStream, SocketGuard), Failure> {
        let connecting = async {
            let stream = TcpStream::connect((server.host.as_str(), server.port)).await?;
            stream.set_nodelay(true)?;
            discard_on_close(&SockRef::from(&stream))?;
            let socket_guard = SocketGuard(SockRef::from(&stream).try_clone()?);
            Ok::<_, std::io::Error>((stream, socket_guard))
        };
        let (stream, socket_guard) = connecting.await.map_err(|error| {
            Failure::transient(format!("cannot connect to RabbitMQ at `{}`", error_context.server))
                .code("connection")
                .cause(error)
        })?;

        let stream = match server.is_tls {
            false => Either::Left(stream),
            true => Either::Right(
                tls::connect(&self.config.tls, "RabbitMQ", &server.host, stream).await?,
            ),
        };
        Ok((InspectReader::new(stream, tap.reader()).compat(), socket_guard))
    }

    /// Performs the AMQP handshake on `stream`, which is already encrypted if TLS is configured.
    async fn login(
        &self,
        server: &AmqpUrl,
        password: &Secret,
        stream: BrokerStream,
    ) -> Result<Connection, Error> {
        let uri = AMQPUri {
            scheme: AMQPScheme::AMQP,
            authority: AMQPAuthority {
                userinfo: AMQPUserInfo {
                    username: server.username.clone(),
                    password: password.expose().to_owned(),
                },
                host: server.host.clone(),
                port: server.port,
            },
            vhost: server.vhost.clone(),
            query: AMQPQueryString {
                frame_max: Some(MAX_FRAME_BYTES),
                heartbeat: Some(u16::try_from(self.config.heartbeat.as_secs()).unwrap_or(u16::MAX)),
                auth_mechanism: Some(match self.config.sasl {
                    Sasl::Plain => SASLMechanism::Plain,
                    Sasl::External => SASLMechanism::External,
                }),
                ..AMQPQueryString::default()
            },
        };
        let properties = ConnectionProperties::default()
            .with_connection_name(self.name.as_str().into())
            .with_client_property("product".into(), "pgoutbox".into())
            .with_client_property("version".into(), env!("CARGO_PKG_VERSION").into());

        // The callback yields the stream only once, so lapin can never open a connection of its
        // own.
        let stream = Mutex::new(Some(stream));
        let connect = async move |_: AMQPUri, _: BrokerRuntime| {
            let stream = stream.lock().take();
            let not_connected =
                || Error::from(std::io::Error::from(std::io::ErrorKind::NotConnected));
            // `Plain` means that lapin adds no TLS of its own.
            stream.map(AsyncTcpStream::Plain).ok_or_else(not_connected)
        };
        Connection::connector(uri, runtime::current(), connect, properties).await
    }

    /// Returns a failure if the server's greeting lacks the configured SASL mechanism. lapin
    /// requests the mechanism regardless, and the server then closes the connection without a
    /// reason.
    fn unsupported_mechanism_failure(
        &self,
        error_context: &AmqpErrorContext,
        tap: &Tap,
    ) -> Option<Failure> {
        let offered = &tap.greeting()?.mechanisms;
        let (mechanism, fix) = match self.config.sasl {
            Sasl::Plain => ("PLAIN", "add PLAIN to `auth_mechanisms` in rabbitmq.conf"),
            Sasl::External => (
                "EXTERNAL",
                "run `rabbitmq-plugins enable rabbitmq_auth_mechanism_ssl` and add EXTERNAL to \
                 `auth_mechanisms` in rabbitmq.conf",
            ),
        };
        if offered.split_whitespace().any(|offered| offered == mechanism) {
            return None;
        }
        let message = format!(
            "RabbitMQ at `{}` offers the SASL mechanisms {offered}, but not {mechanism}",
            error_context.server
        );
        Some(Failure::fixable(message).code("sasl").fix(fix))
    }
}

/// Describes a failed login with `password`. `tap` has seen what the server sent.
fn explain_login(
    error_context: &AmqpErrorContext,
    error: &lapin::Error,
    tap: &Tap,
    password: &Secret,
) -> Failure {
    let has_greeted = tap.greeting().is_some();
    let password_bytes = password.expose().len();
    // A password that is too long can explain the failure only if the server has sent its greeting.
    match error_context.long_password_failure(error, password_bytes) {
        Some(failure) if has_greeted => failure,
        _ => error_context.login_failure(error, has_greeted),
    }
}
