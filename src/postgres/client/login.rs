//! Opens the socket of an SQL session, negotiates TLS and logs in.

use std::error::Error as _;

use tokio::net::{TcpStream, UnixStream};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_postgres::config::{SslMode as TlsUse, SslNegotiation};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Client, Config, Connection};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::either::Either;

use super::dial::dial;
use super::error::failure;
use super::settings::{Encryption, Host, Settings, SslMode};
use super::tls;
use crate::primitives::failure::Failure;

/// How tokio-postgres says that the server asks for one.
const PASSWORD_MISSING: &str = "password missing";

type SqlSocket = Either<TcpStream, UnixStream>;
type SqlTlsSocket = <MakeRustlsConnect as MakeTlsConnect<SqlSocket>>::Stream;

/// Connects, and logs in with `options` besides those of the settings.
pub(super) async fn log_in(
    settings: &Settings,
    application_name: &str,
    options: &str,
    doing: &str,
) -> Result<(Client, Connection<SqlSocket, SqlTlsSocket>), Failure> {
    let mut tls = MakeRustlsConnect::new(tls::client_config(settings)?);
    let host = settings.host.to_string();
    let tls = MakeTlsConnect::<SqlSocket>::make_tls_connect(&mut tls, &host);
    let Encryption { mode, is_direct, channel_binding, .. } = settings.encryption;
    let options = [settings.options.as_deref().unwrap_or_default(), options].join(" ");
    let mut config = Config::new();
    config
        .user(&settings.user)
        .dbname(&settings.dbname)
        .application_name(settings.application_name.as_deref().unwrap_or(application_name))
        .channel_binding(channel_binding)
        .ssl_negotiation(if is_direct { SslNegotiation::Direct } else { SslNegotiation::Postgres })
        .ssl_mode(match mode {
            SslMode::Disable => TlsUse::Disable,
            SslMode::Prefer => TlsUse::Prefer,
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => TlsUse::Require,
        });
    // Some poolers refuse them even if they are empty.
    if !options.trim().is_empty() {
        config.options(options.trim());
    }
    if let Some(password) = &settings.password {
        config.password(password.expose());
    }
    let Ok(tls) = tls;
    let connected = config.connect_raw(socket(settings, doing).await?, tls).await;
    connected.map_err(|error| match error.source() {
        Some(cause) if cause.to_string() == PASSWORD_MISSING => {
            settings.lacks_password().while_doing(doing)
        }
        _ => failure(doing, &error),
    })
}

async fn socket(settings: &Settings, doing: &str) -> Result<SqlSocket, Failure> {
    let ours = settings.clone();
    let deadline = Instant::now() + settings.connect_timeout;
    let dialled = spawn_blocking(move || dial(&ours, deadline, |_, _| Ok(()))).await;
    let interrupted = |_| Failure::transient(format!("{doing}: interrupted"));
    let socket = dialled.map_err(interrupted)??;
    let adopted = socket.set_nonblocking(true).and_then(|()| match settings.host {
        Host::Tcp(_) => TcpStream::from_std(socket.into()).map(Either::Left),
        Host::Unix(_) => UnixStream::from_std(socket.into()).map(Either::Right),
    });
    adopted.map_err(|error| {
        Failure::transient(format!("{doing}: cannot set up the socket")).cause(error)
    })
}
