//! From an address to a transport: TCP or unix socket, with TLS or without.

use std::io::{self, Read, Write};

use bytes::BytesMut;
use openssl::ssl::Ssl;
use postgres_protocol::message::frontend;
use tokio::time::Instant;

use super::super::encrypted::Encrypted;
use super::super::socket::{Socket, Transport};
use super::{is_timeout, lost};
use crate::postgres::client::Settings;
use crate::postgres::client::tls::{self, Fallback};
use crate::primitives::failure::Failure;

pub(super) fn open(settings: &Settings, deadline: Instant) -> Result<Transport, Failure> {
    match attempt(settings, deadline)? {
        Ok(transport) => Ok(transport),
        Err(failure) => {
            let fallback = Box::new(Fallback::after_handshake(settings, failure)?);
            match Socket::connect(settings, deadline) {
                Ok(socket) => Ok(Transport { socket, tls: None, fallback: Some(fallback) }),
                Err(second) => Err(fallback.failure(second)),
            }
        }
    }
}

/// Without a fallback. The inner failure is that of the handshake.
pub(super) fn attempt(
    settings: &Settings,
    deadline: Instant,
) -> Result<Result<Transport, Failure>, Failure> {
    let mut socket = Socket::connect(settings, deadline)?;
    if !request_tls(settings, &mut socket, deadline)? {
        return Ok(Ok(Transport::plain(socket)));
    }
    let encrypted = match handshake(settings, tls::session(settings)?, &mut socket, deadline) {
        Ok(encrypted) => encrypted,
        Err(error) if is_timeout(&error) => {
            return Err(lost(
                &format!("complete the TLS handshake with `{}`", settings.host),
                error,
            ));
        }
        Err(error) => Err(tls::handshake_interrupted(settings, error)),
    };
    Ok(encrypted.map(|tls| Transport { socket, tls: Some(tls), fallback: None }))
}

/// Whether a handshake follows.
fn request_tls(
    settings: &Settings,
    socket: &mut Socket,
    deadline: Instant,
) -> Result<bool, Failure> {
    if !tls::is_wanted(settings) || settings.encryption.is_direct {
        return Ok(settings.encryption.is_direct);
    }
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    let mut answer = [0];
    // One byte and no more: what a man in the middle sent after it must not be taken for the
    // server's first encrypted words.
    bound(socket, deadline)
        .and_then(|()| socket.write_all(&request))
        .and_then(|()| socket.read_exact(&mut answer))
        .map_err(|error| lost(&format!("request TLS from `{}`", settings.host), error))?;
    let [answer] = answer;
    tls::is_granted(settings, answer)
}

/// The outer error is the socket's.
fn handshake(
    settings: &Settings,
    session: Ssl,
    socket: &mut Socket,
    deadline: Instant,
) -> io::Result<Result<Encrypted, Failure>> {
    let mut encrypted = Encrypted::new(session)?;
    loop {
        if let Some(shaken) = encrypted.shake_hands(socket)? {
            let accepted = shaken
                .map_err(|error| tls::handshake_failed(settings, encrypted.session(), error))
                .and_then(|()| tls::accept(settings, encrypted.session()));
            return Ok(accepted.map(|()| encrypted));
        }
        bound(socket, deadline)?;
        match encrypted.receive(socket) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
}

fn bound(socket: &Socket, deadline: Instant) -> io::Result<()> {
    match deadline.checked_duration_since(Instant::now()) {
        Some(left) => socket.set_read_timeout(left),
        None => Err(io::ErrorKind::TimedOut.into()),
    }
}
