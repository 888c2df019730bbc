//! From an address to a transport: TCP or unix socket, with TLS or without.

use std::io::{Read, Write};
use std::sync::Arc;

use bytes::BytesMut;
use postgres_protocol::message::frontend;
use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use tokio::time::Instant;

use super::super::socket::{Socket, Transport};
use super::lost;
use crate::failure::Failure;
use crate::postgres::{self, Host, Settings, SslMode};

pub(super) fn open(settings: &Settings, deadline: Instant) -> Result<Transport, Failure> {
    let mut transport = Transport { socket: Socket::connect(settings, deadline)?, tls: None };
    if let Host::Tcp(host) = &settings.host
        && settings.encryption.mode != SslMode::Disable
    {
        encrypt(settings, host, &mut transport, deadline)?;
    }
    Ok(transport)
}

/// Asks for TLS (PostgreSQL manual, "SSL Session Encryption").
fn encrypt(
    settings: &Settings,
    host: &str,
    transport: &mut Transport,
    deadline: Instant,
) -> Result<(), Failure> {
    let doing = format!("request TLS from `{host}`");
    let bounded = |transport: &Transport| {
        let left = deadline.saturating_duration_since(Instant::now());
        transport.socket.set_read_timeout(left)
    };
    let begin = |transport: &mut Transport| {
        let mut tls = start_tls(settings, host)?;
        bounded(transport)
            .and_then(|()| tls.complete_io(&mut transport.socket))
            .map_err(|error| lost(&format!("complete the TLS handshake with `{host}`"), error))?;
        transport.tls = Some(tls);
        Ok(())
    };
    if settings.encryption.is_direct {
        return begin(transport);
    }
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    let mut answer = [0];
    // One byte and no more: what a man in the middle sent after it must not be taken for the
    // server's first encrypted words.
    bounded(transport)
        .and_then(|()| transport.write_all(&request))
        .and_then(|()| transport.read_exact(&mut answer))
        .map_err(|error| lost(&doing, error))?;
    match (answer, settings.encryption.mode) {
        ([b'S'], _) => return begin(transport),
        ([b'N'], SslMode::Prefer) => {}
        ([b'N'], _) => {
            let message = format!("the server at `{host}` does not support TLS");
            return Err(Failure::fixable(message).fix(
                "set `ssl = on` on the server, or use `sslmode=disable` on a trusted network",
            ));
        }
        _ => {
            let message =
                format!("`{host}` sent an invalid response to the PostgreSQL TLS request");
            return Err(Failure::transient(message));
        }
    }
    Ok(())
}

fn start_tls(settings: &Settings, host: &str) -> Result<ClientConnection, Failure> {
    let config = Arc::new(postgres::tls::client_config(settings)?);
    let name = ServerName::try_from(host.to_owned()).map_err(|error| {
        Failure::configuration(format!("invalid host name `{host}`")).cause(error)
    })?;
    ClientConnection::new(config, name)
        .map_err(|error| Failure::fixable(format!("cannot start TLS with `{host}`")).cause(error))
}
