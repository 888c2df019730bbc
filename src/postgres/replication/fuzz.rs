//! Whatever a server sends is an error or something that it may say: `fuzz/` and `tests/fuzz.rs` try it.

use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bytes::BytesMut;
use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};
use postgres_protocol::message::backend::{Header, Message};
use tokio::time::Instant;

use super::connection::Connection;
use super::socket::{Socket, Transport};
use super::stream::{Filled, Stream};
use crate::postgres::client::Settings;
use crate::primitives::failure::Failure;
use crate::primitives::window::Window;

/// Fits into a socket's buffer, so that nobody has to wait.
const MOST: usize = 64 * 1024;
/// Stands in recorded logins for the nonce, which is another one each time.
pub const NONCE: &str = "THE-NONCE-OF-THE-CLIENT-";

/// Everything is there already, and then the connection ends: nothing waits.
const NO_WAIT: Duration = Duration::from_secs(10);

/// What a server says until it is known and ready to stream.
pub fn login(bytes: &[u8]) {
    let settings = Settings::parse("host=db user=relay password=hush-hush", None);
    let settings = settings.expect("a connection string");
    let (_server, transport) = said(bytes);
    let known = Connection::over(transport, &settings, ("fuzz", None), Instant::now() + NO_WAIT)
        .and_then(|mut connection| connection.identify());
    if let Err(failure) = known {
        let text = format!("{failure} {failure:?} {:?}", failure.known_fix());
        assert!(!text.contains("hush-hush"), "{text}");
    }
    scram(bytes);
}

/// The same exchange with the right nonce, without which it ends at once.
fn scram(bytes: &[u8]) {
    let mut client = ScramSha256::new(b"hush-hush", ChannelBinding::unsupported());
    let first = String::from_utf8_lossy(client.message()).into_owned();
    let own = first.split_once("r=").map_or("", |(_, nonce)| nonce);
    let Some(at) = bytes.windows(NONCE.len()).position(|part| part == NONCE.as_bytes()) else {
        return;
    };
    let mut bytes = bytes.to_vec();
    bytes.splice(at..at + NONCE.len(), own.bytes());
    let mut bytes = BytesMut::from(&*bytes);
    // Of what is cut, the length would be taken for what it says.
    let is_whole = |bytes: &[u8]| {
        let header = Header::parse(bytes).ok().flatten();
        header.is_some_and(|it| usize::try_from(it.len()).is_ok_and(|it| it < bytes.len()))
    };
    while is_whole(&bytes) {
        let went_on = match Message::parse(&mut bytes) {
            Ok(Some(Message::AuthenticationSaslContinue(body))) => client.update(body.data()),
            Ok(Some(Message::AuthenticationSaslFinal(body))) => client.finish(body.data()),
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(_) => return,
        };
        if went_on.is_err() {
            return;
        }
    }
}

/// What a server says from its consent to stream on. What is too large to be kept is read in pieces, so each
/// stream is read with room for nothing and for everything.
pub fn replication(bytes: &[u8]) {
    for max_message in [64, MOST] {
        drop(read(bytes, max_message));
    }
}

fn read(bytes: &[u8], max_message: usize) -> Result<(), Failure> {
    let (_server, transport) = said(bytes);
    let connection = Connection { transport, inbound: BytesMut::new(), timeout: NO_WAIT };
    let mut stream = Stream::start(connection, "", NO_WAIT, Window::new(MOST), max_message)?;
    loop {
        while stream.next_frame()?.is_some() {}
        assert_eq!(stream.fill()?, Filled::Some, "nobody else holds the window");
    }
}

/// A connection to a server that has said this and no more; it lasts as long as the server's end.
fn said(bytes: &[u8]) -> (UnixStream, Transport) {
    let (ours, mut server) = UnixStream::pair().expect("two sockets");
    let written = server.write_all(bytes.get(..MOST).unwrap_or(bytes));
    written.and_then(|()| server.shutdown(Shutdown::Write)).expect("room in the socket");
    let socket = Socket::new(ours.into()).expect("a socket");
    (server, Transport::plain(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_without_an_end_is_given_up() {
        let ok = b"R\0\0\0\x08\0\0\0\0";
        let empty_row = b"D\0\0\0\x06\0\0";
        let (_server, transport) = said(&[&ok[..], &empty_row.repeat(101)].concat());
        let settings = Settings::parse("host=db user=relay", None).unwrap();
        let deadline = Instant::now() + NO_WAIT;
        let refused = Connection::over(transport, &settings, ("fuzz", None), deadline).unwrap_err();
        assert!(refused.to_string().contains("violates the PostgreSQL protocol"), "{refused}");
    }
}
