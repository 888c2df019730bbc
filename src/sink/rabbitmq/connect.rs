//! Connects to the hosts in turn, each within a time.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use lapin::uri::{
    AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo, SASLMechanism,
};
use lapin::{AsyncTcpStream, Connection, ConnectionProperties, Error};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::compat::TokioAsyncReadCompatExt as _;
use tokio_util::either::Either;
use tokio_util::io::InspectReader;

use super::error::Site;
use super::link::{BrokerConnection, Cut, Link};
use super::message::MessageLimits;
use super::runtime::{self, BrokerRuntime, BrokerStream};
use super::tap::Tap;
use crate::config::{AmqpUrl, RabbitMqConfig, Sasl, Secret};
use crate::net::{password, tls};
use crate::primitives::failure::{Class, Failure};

/// How long one host may take to be connected to.
const CONNECT: Duration = Duration::from_secs(10);

/// What RabbitMQ itself proposes. It bounds the memory that lapin takes for one frame.
pub(super) const FRAME_MAX: u32 = 131_072;

/// How connections are made.
#[derive(Debug)]
pub(super) struct Connector {
    /// The server to begin with is the first one.
    config: RabbitMqConfig,
    /// What the broker shows the connection as.
    name: String,
}

impl Connector {
    pub(super) fn new(config: &RabbitMqConfig, name: &str) -> Self {
        Self { config: config.clone(), name: name.to_owned() }
    }

    /// Begins with another host than the one that was connected to last.
    pub(super) fn turn(&mut self) {
        let next = 1.min(self.config.servers.len());
        self.config.servers.rotate_left(next);
    }

    /// Connects to the first host that lets us.
    ///
    /// # Errors
    ///
    /// What an operator must fix, if any of them reports that; else what the last one reports.
    pub(super) async fn connect(&mut self) -> Result<Link, Failure> {
        let mut failed = Failure::configuration("no RabbitMQ server is configured");
        for (index, server) in self.config.servers.iter().enumerate() {
            match self.connect_to(server).await {
                Ok(link) => {
                    self.config.servers.rotate_left(index);
                    return Ok(link);
                }
                Err(failure) => {
                    tracing::debug!(server = server.host, %failure, "connection attempt failed");
                    if failed.class() != Class::Fixable {
                        failed = failure;
                    }
                }
            }
        }
        Err(failed)
    }

    async fn connect_to(&self, server: &AmqpUrl) -> Result<Link, Failure> {
        let AmqpUrl { host, port, .. } = server;
        let site = Site {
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
            management: self.config.management.as_ref().map(|it| it.url.clone()),
            create: self.config.create.clone(),
        };
        timeout(CONNECT, Box::pin(self.open(server, &site))).await.map_err(|_| {
            let message = format!("timed out connecting to RabbitMQ at `{}`", site.server);
            Failure::transient(message).code("timeout")
        })?
    }

    async fn open(&self, server: &AmqpUrl, site: &Site) -> Result<Link, Failure> {
        let tap = Arc::new(Tap::default());
        let (stream, cut) = self.stream(server, site, &tap).await?;
        let password = match &self.config.password {
            Some(source) => password::wait_for(source, "rabbitmq").await?,
            None => server.password.clone(),
        };
        let connection = self.login(server, &password, stream).await.map_err(|error| {
            self.not_offered(site, &tap)
                .unwrap_or_else(|| site.login(&error, tap.greeting().is_some()))
        })?;
        let configuration = connection.configuration();
        let greeting = tap.greeting();
        tracing::info!(
            server = site.server,
            version = greeting.map(|greeting| &*greeting.version),
            heartbeat = configuration.heartbeat(),
            "connected to RabbitMQ"
        );
        let max_message_size = self.config.max_message_size;
        let broker = BrokerConnection {
            site: site.clone(),
            limits: MessageLimits::new(configuration.frame_max(), greeting, max_message_size),
            tap,
            opened: AtomicU32::new(0),
            connection,
            _cut: cut,
        };
        Link::open(broker).await.map_err(|error| site.login(&error, true))
    }

    async fn stream(
        &self,
        server: &AmqpUrl,
        site: &Site,
        tap: &Arc<Tap>,
    ) -> Result<(BrokerStream, Cut), Failure> {
        let connecting = async {
            let stream = TcpStream::connect((server.host.as_str(), server.port)).await?;
            stream.set_nodelay(true)?;
            let cut = Cut(SockRef::from(&stream).try_clone()?);
            Ok::<_, std::io::Error>((stream, cut))
        };
        let (stream, cut) = connecting.await.map_err(|error| {
            Failure::transient(format!("cannot connect to RabbitMQ at `{}`", site.server))
                .code("connection")
                .cause(error)
        })?;
        let stream = match server.is_tls {
            false => Either::Left(stream),
            true => Either::Right(
                tls::connect(&self.config.tls, "RabbitMQ", &server.host, stream).await?,
            ),
        };
        Ok((InspectReader::new(stream, tap.reader()).compat(), cut))
    }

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
                frame_max: Some(FRAME_MAX),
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
        // Given away once: lapin never gets to connect by itself.
        let stream = Mutex::new(Some(stream));
        let connect = async move |_: AMQPUri, _: BrokerRuntime| {
            let stream = stream.lock().take();
            let gone = || Error::from(std::io::Error::from(std::io::ErrorKind::NotConnected));
            stream.map(AsyncTcpStream::Plain).ok_or_else(gone)
        };
        Connection::connector(uri, runtime::current(), connect, properties).await
    }

    /// lapin asks for a mechanism whether it is offered or not, and the server then just hangs up.
    fn not_offered(&self, site: &Site, tap: &Tap) -> Option<Failure> {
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
            site.server
        );
        Some(Failure::fixable(message).code("sasl").fix(fix))
    }
}
