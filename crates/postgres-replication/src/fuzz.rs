//! Provides the fuzz targets of the replication client, which `fuzz/` and `tests/fuzz.rs` call.
//!
//! Each target treats its input as the bytes that a server sent. The client must accept them or
//! return an error, and must never panic.

use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bytes::BytesMut;
use pgoutbox_postgres_client::Settings;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::window::Window;
use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};
use postgres_protocol::message::backend::{Header, Message};
use tokio::time::Instant;

use super::connection::Connection;
use super::socket::{Socket, Transport};
use super::stream::{FillOutcome, Stream};

/// The `application_name`, and no override of `wal_sender_timeout`.
const LOGIN_PARAMETERS: (&str, Option<Duration>) = ("fuzz", None);
/// The input is truncated to this size. It fits into a socket's buffer, so writing it never blocks.
const MAX_INPUT_BYTES: usize = 64 * 1024;
/// The fuzzer's seed inputs include recorded logins. In these, this text stands for the client's
/// SCRAM nonce, which differs on each run.
pub const NONCE_PLACEHOLDER: &str = "THE-NONCE-OF-THE-CLIENT-";

/// This timeout never expires, because the whole input and its end are in the socket before the
/// client reads.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Fuzzes the login and `IDENTIFY_SYSTEM`, and asserts that no error reveals the password.
pub fn login(bytes: &[u8]) {
    let separate_password = None;
    let settings = Settings::parse("host=db user=relay password=hush-hush", separate_password);
    let settings = settings.expect("a connection string");
    let (_server, transport) = fake_server(bytes);
    let identity = Connection::from_transport(
        transport,
        &settings,
        LOGIN_PARAMETERS,
        Instant::now() + READ_TIMEOUT,
    )
    .and_then(|mut connection| connection.identify());
    if let Err(failure) = identity {
        let text = format!("{failure} {failure:?} {:?}", failure.known_fix());
        assert!(!text.contains("hush-hush"), "{text}");
    }
    replay_scram(bytes);
}

/// Replays the SCRAM messages in `bytes` with the client's real nonce. In [`login`], the wrong
/// nonce ends the exchange at its first step.
fn replay_scram(bytes: &[u8]) {
    let mut client = ScramSha256::new(b"hush-hush", ChannelBinding::unsupported());
    let client_first_message = String::from_utf8_lossy(client.message()).into_owned();
    let client_nonce = client_first_message.split_once("r=").map_or("", |(_, nonce)| nonce);
    let Some(at) = bytes
        .windows(NONCE_PLACEHOLDER.len())
        .position(|part| part == NONCE_PLACEHOLDER.as_bytes())
    else {
        return;
    };
    let mut bytes = bytes.to_vec();
    bytes.splice(at..at + NONCE_PLACEHOLDER.len(), client_nonce.bytes());
    let mut bytes = BytesMut::from(&*bytes);

    // Only complete messages are parsed, because the parser would allocate whatever length a
    // truncated one declares.
    let has_complete_message = |bytes: &[u8]| {
        let Ok(Some(header)) = Header::parse(bytes) else { return false };
        // The declared length excludes the message's type byte.
        usize::try_from(header.len()).is_ok_and(|length| length < bytes.len())
    };
    while has_complete_message(&bytes) {
        let step_result = match Message::parse(&mut bytes) {
            Ok(Some(Message::AuthenticationSaslContinue(body))) => client.update(body.data()),
            Ok(Some(Message::AuthenticationSaslFinal(body))) => client.finish(body.data()),
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(_) => return,
        };
        if step_result.is_err() {
            return;
        }
    }
}

/// Fuzzes the replication stream, from the CopyBothResponse on. Oversized messages have their own
/// parser, so the input is read twice: with a size limit that most messages exceed, and with one
/// that all of them meet.
pub fn replication(bytes: &[u8]) {
    for max_message_bytes in [64, MAX_INPUT_BYTES] {
        drop(read_stream_until_error(bytes, max_message_bytes));
    }
}

fn read_stream_until_error(bytes: &[u8], max_message_bytes: usize) -> Result<(), Failure> {
    let (_server, transport) = fake_server(bytes);
    let connection = Connection { transport, inbound: BytesMut::new(), timeout: READ_TIMEOUT };
    // The fake server ignores the START_REPLICATION command.
    let start_sql = "";
    let mut stream = Stream::start(
        connection,
        start_sql,
        READ_TIMEOUT,
        Window::new(MAX_INPUT_BYTES),
        max_message_bytes,
    )?;
    loop {
        while stream.next_frame()?.is_some() {}
        // `fill` reserves space in the memory window and reads from the socket. Every frame has
        // been dropped, so there must be space. At the end of the input, `fill` fails and
        // ends the loop.
        assert_eq!(stream.fill()?, FillOutcome::Received, "nobody else holds the window");
    }
}

/// Returns the socket of a fake server that has sent `bytes` and an end of file, and the client's
/// transport. The caller must keep the server's socket open, or the client's writes fail.
fn fake_server(bytes: &[u8]) -> (UnixStream, Transport) {
    let (client, mut server) = UnixStream::pair().expect("two sockets");
    let written = server.write_all(bytes.get(..MAX_INPUT_BYTES).unwrap_or(bytes));
    written.and_then(|()| server.shutdown(Shutdown::Write)).expect("room in the socket");
    let socket = Socket::new(client.into()).expect("a socket");
    (server, Transport::plain(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_with_more_than_100_rows_is_a_protocol_violation() {
        let authentication_ok = b"R\0\0\0\x08\0\0\0\0";
        let empty_row = b"D\0\0\0\x06\0\0";
        let (_server, transport) =
            fake_server(&[&authentication_ok[..], &empty_row.repeat(101)].concat());
        let separate_password = None;
        let settings = Settings::parse("host=db user=relay", separate_password).unwrap();
        let deadline = Instant::now() + READ_TIMEOUT;
        let failure = Connection::from_transport(transport, &settings, LOGIN_PARAMETERS, deadline)
            .unwrap_err();
        assert!(failure.to_string().contains("violates the PostgreSQL protocol"), "{failure}");
    }
}
