//! Opens the socket of an SQL session, negotiates TLS and logs in.
//!
//! TLS is negotiated here and not by tokio-postgres, so that it behaves as in libpq and as on
//! replication connections.
//!
//! The submodule `stream` wraps the plain or encrypted socket for tokio-postgres, and enforces
//! libpq's `require_auth` on it.

mod stream;

use std::error::Error as _;
use std::io;
use std::pin::Pin;

use bytes::BytesMut;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::message::frontend;
use stream::{NoopTlsConnector, SqlSocket, SqlStream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_openssl::SslStream;
use tokio_postgres::config::{SslMode as TlsUse, SslNegotiation};
use tokio_postgres::{Client, Config, Connection};
use tokio_util::either::Either;

use super::dial::dial;
use super::error::sql_failure;
use super::settings::{Host, Settings};
use super::tls::{self, Fallback};

/// The error text of tokio-postgres if the server asks for a password and none is configured.
const PASSWORD_MISSING: &str = "password missing";

/// The last field is the ID of the server process, if the login has announced one.
type LoggedIn = (Client, Connection<SqlStream, SqlStream>, Option<i32>);

/// The stage at which an attempt failed. It determines whether a second attempt is made with the
/// other choice of encryption.
enum AttemptFailure {
    Handshake(Failure),
    Login {
        was_encrypted: bool,
        failure: Failure,
    },
    /// The attempt failed before the TLS handshake or the login, so no second one follows.
    Setup(Failure),
}

impl AttemptFailure {
    fn into_failure(self) -> Failure {
        let (Self::Handshake(failure) | Self::Login { failure, .. } | Self::Setup(failure)) = self;
        failure
    }
}

/// Connects and logs in. `options` is appended to the startup options of `settings`.
///
/// If the first attempt fails, a second one may follow; see [`Fallback`].
pub(super) async fn log_in(
    settings: &Settings,
    application_name: &str,
    options: &str,
    doing: &str,
) -> Result<LoggedIn, Failure> {
    settings.warnings.log();
    let config = client_config(settings, application_name, options);
    let deadline = Instant::now() + settings.connect_timeout;

    let fallback = match Box::pin(attempt_login(settings, &config, deadline, doing)).await {
        Ok(logged_in) => return Ok(logged_in),
        Err(AttemptFailure::Handshake(failure)) => Fallback::after_handshake(settings, failure)?,
        Err(AttemptFailure::Login { was_encrypted, failure }) => {
            Fallback::after_login(settings, was_encrypted, failure)?
        }
        Err(AttemptFailure::Setup(failure)) => return Err(failure),
    };
    let second = Box::pin(attempt_login(&fallback.settings, &config, deadline, doing)).await;
    second.map_err(|failed| fallback.failure_to_report(failed.into_failure()))
}

fn client_config(settings: &Settings, application_name: &str, options: &str) -> Config {
    let options = [settings.options.as_deref().unwrap_or_default(), options].join(" ");
    let mut config = Config::new();
    config
        .user(&settings.user)
        .dbname(&settings.dbname)
        .application_name(settings.application_name.as_deref().unwrap_or(application_name))
        .channel_binding(settings.encryption.channel_binding)
        // These two settings make tokio-postgres skip its SSLRequest and call our no-op TLS
        // connector, which returns the stream as it is, encrypted or not.
        .ssl_negotiation(SslNegotiation::Direct)
        .ssl_mode(TlsUse::Require);
    // Some poolers reject the `options` parameter even if it is empty.
    if !options.trim().is_empty() {
        config.options(options.trim());
    }
    if let Some(password) = &settings.password {
        config.password(password.expose());
    }
    config
}

async fn attempt_login(
    settings: &Settings,
    config: &Config,
    deadline: Instant,
    doing: &str,
) -> Result<LoggedIn, AttemptFailure> {
    let setup_failure = |failure: Failure| AttemptFailure::Setup(failure.while_doing(doing));
    let mut socket = open_socket(settings, deadline, doing).await.map_err(AttemptFailure::Setup)?;
    let is_encrypted = request_tls(settings, &mut socket).await.map_err(setup_failure)?;
    let transport = if is_encrypted {
        let owned_settings = settings.clone();
        let session =
            run_blocking(move || tls::new_session(&owned_settings)).await.map_err(setup_failure)?;
        let encrypted = handshake(settings, session, socket).await;
        Either::Right(
            encrypted.map_err(|failure| AttemptFailure::Handshake(failure.while_doing(doing)))?,
        )
    } else {
        Either::Left(socket)
    };

    let stream = SqlStream::new(transport, settings.require_auth);
    let process_id = stream.process_id();
    let logged_in = config.connect_raw(stream, NoopTlsConnector).await;
    let (client, connection) = logged_in.map_err(|error| AttemptFailure::Login {
        was_encrypted: is_encrypted,
        failure: login_failure(settings, doing, &error),
    })?;
    Ok((client, connection, process_id.get().copied()))
}

async fn open_socket(
    settings: &Settings,
    deadline: Instant,
    doing: &str,
) -> Result<SqlSocket, Failure> {
    let owned_settings = settings.clone();
    let socket =
        run_blocking(move || dial(&owned_settings, deadline, |_unconnected_socket| ())).await?;
    let async_socket = socket.set_nonblocking(true).and_then(|()| match settings.host {
        Host::Tcp(_) => TcpStream::from_std(socket.into()).map(Either::Left),
        Host::Unix(_) => UnixStream::from_std(socket.into()).map(Either::Right),
    });
    async_socket.map_err(|error| {
        Failure::transient(format!("{doing}: cannot set up the socket")).cause(error)
    })
}

/// Asks the server for TLS with an SSLRequest, and returns whether a TLS handshake must follow. No
/// request is sent if this attempt uses no TLS, or with `sslnegotiation=direct`, where the
/// handshake starts immediately.
async fn request_tls(settings: &Settings, socket: &mut SqlSocket) -> Result<bool, Failure> {
    if !tls::should_request(settings) || settings.encryption.is_direct {
        return Ok(settings.encryption.is_direct);
    }
    let io_failure = |error: io::Error| Failure::transient("cannot request TLS").cause(error);
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    socket.write_all(&request).await.map_err(io_failure)?;
    // Read exactly one byte. Any plaintext that follows it must not be buffered and mistaken for
    // encrypted data.
    tls::is_request_accepted(settings, socket.read_u8().await.map_err(io_failure)?)
}

/// Performs the TLS handshake, and verifies the server as `sslmode` requires.
async fn handshake(
    settings: &Settings,
    session: openssl::ssl::Ssl,
    socket: SqlSocket,
) -> Result<SslStream<BufReader<SqlSocket>>, Failure> {
    // The socket is buffered, because OpenSSL reads each record's header and body separately.
    let mut stream = SslStream::new(session, BufReader::new(socket))
        .map_err(|error| tls::handshake_interrupted(settings, error.into()))?;
    let result = Pin::new(&mut stream).connect().await;
    result.map_err(|error| tls::handshake_failed(settings, stream.ssl(), error))?;
    tls::verify_server(settings, stream.ssl())?;
    Ok(stream)
}

fn login_failure(settings: &Settings, doing: &str, error: &tokio_postgres::Error) -> Failure {
    let Some(cause) = error.source() else { return sql_failure(doing, error) };
    // `SqlStream` reports a violation of `require_auth` as a `Failure` inside an I/O error.
    let inner = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    match inner.and_then(|inner| inner.downcast_ref::<Failure>()) {
        Some(refusal) => refusal.clone().while_doing(doing),
        None if cause.to_string() == PASSWORD_MISSING => {
            settings.missing_password_failure().while_doing(doing)
        }
        None => sql_failure(doing, error),
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    spawn_blocking(work).await.map_err(|_| Failure::transient("connecting was interrupted"))?
}
