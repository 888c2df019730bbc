//! Opens the transport of a replication connection: connects a TCP or Unix socket, and negotiates
//! TLS as `sslmode` requires.

use std::io::{self, Read, Write};

use bytes::BytesMut;
use openssl::ssl::Ssl;
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_client::tls::{self, Fallback};
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::message::frontend;
use tokio::time::Instant;

use super::super::encrypted::BufferedTls;
use super::super::socket::{Socket, Transport};
use super::{connection_failure, is_timeout};

/// Opens a transport. If the TLS handshake fails under `sslmode=prefer`, falls back to a new,
/// unencrypted socket.
pub(super) fn open(settings: &Settings, deadline: Instant) -> Result<Transport, Failure> {
    match open_without_fallback(settings, deadline)? {
        Ok(transport) => Ok(transport),
        Err(failure) => {
            // `fallback` keeps the handshake's failure, so that it can still be reported if the
            // unencrypted attempt fails too.
            let fallback = Box::new(Fallback::after_handshake(settings, failure)?);
            match Socket::connect(settings, deadline) {
                Ok(socket) => Ok(Transport { socket, tls: None, fallback: Some(fallback) }),
                Err(second_failure) => Err(fallback.failure_to_report(second_failure)),
            }
        }
    }
}

/// Makes one attempt to open a transport. The inner error is a failed TLS handshake, after which
/// the caller may fall back to plaintext. The outer error is any other failure, including a
/// timeout.
pub(super) fn open_without_fallback(
    settings: &Settings,
    deadline: Instant,
) -> Result<Result<Transport, Failure>, Failure> {
    let mut socket = Socket::connect(settings, deadline)?;
    if !request_tls(settings, &mut socket, deadline)? {
        return Ok(Ok(Transport::plain(socket)));
    }
    let encrypted = match handshake(settings, tls::new_session(settings)?, &mut socket, deadline) {
        Ok(encrypted) => encrypted,
        Err(error) if is_timeout(&error) => {
            return Err(connection_failure(
                &format!("complete the TLS handshake with `{}`", settings.host),
                error,
            ));
        }
        Err(error) => Err(tls::handshake_interrupted(settings, error)),
    };
    Ok(encrypted.map(|tls| Transport { socket, tls: Some(tls), fallback: None }))
}

/// Sends an SSLRequest, unless TLS is off or `sslnegotiation=direct` skips it. Returns whether a
/// TLS handshake must follow.
fn request_tls(
    settings: &Settings,
    socket: &mut Socket,
    deadline: Instant,
) -> Result<bool, Failure> {
    // No request is sent in two cases. With direct negotiation, the handshake follows at once. If
    // this attempt does not use TLS, no handshake follows.
    if !tls::should_request(settings) || settings.encryption.is_direct {
        return Ok(settings.encryption.is_direct);
    }

    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    let mut answer = [0];
    // Exactly one byte is read, so that plaintext that an attacker injected after it cannot pass as
    // encrypted data.
    set_read_deadline(socket, deadline)
        .and_then(|()| socket.write_all(&request))
        .and_then(|()| socket.read_exact(&mut answer))
        .map_err(|error| {
            connection_failure(&format!("request TLS from `{}`", settings.host), error)
        })?;
    let [answer] = answer;
    tls::is_request_accepted(settings, answer)
}

/// Performs the TLS handshake and verifies the server. The outer error comes from the socket, and
/// the inner one from TLS.
fn handshake(
    settings: &Settings,
    session: Ssl,
    socket: &mut Socket,
    deadline: Instant,
) -> io::Result<Result<BufferedTls, Failure>> {
    let mut encrypted = BufferedTls::new(session)?;
    loop {
        if let Some(handshake_result) = encrypted.continue_handshake(socket)? {
            let accepted = handshake_result
                .map_err(|error| tls::handshake_failed(settings, encrypted.session(), error))
                .and_then(|()| tls::verify_server(settings, encrypted.session()));
            return Ok(accepted.map(|()| encrypted));
        }
        set_read_deadline(socket, deadline)?;
        match encrypted.receive(socket) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
}

/// Makes the next read time out at `deadline`. Fails if that has already passed.
fn set_read_deadline(socket: &Socket, deadline: Instant) -> io::Result<()> {
    match deadline.checked_duration_since(Instant::now()) {
        Some(left) => socket.set_read_timeout(left),
        None => Err(io::ErrorKind::TimedOut.into()),
    }
}
