//! Provides the stream that `login` hands to tokio-postgres after negotiating TLS. It enforces
//! libpq's `require_auth`.
//!
//! tokio-postgres answers any authentication request, so the stream must reject the forbidden
//! methods. It fails the read before tokio-postgres has received all of such a request. Checking
//! the server's first message suffices, because tokio-postgres fails unless that is an
//! authentication request.
//!
//! The stream also notes the process ID that the server announces, which tokio-postgres keeps
//! private.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{self, Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_openssl::SslStream;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_util::either::Either;

use crate::settings::{AuthMethod, AuthMethods};
use crate::tls;

/// The size of an authentication request's header: the tag `R`, a 4-byte length and a 4-byte code
/// for the method.
const AUTH_HEADER_BYTES: usize = 9;
/// The size of any message's tag and length.
const MESSAGE_HEADER_BYTES: usize = 5;

pub(super) type SqlSocket = Either<TcpStream, UnixStream>;
/// A socket without TLS (`Left`) or with it (`Right`).
type SqlTransport = Either<SqlSocket, SslStream<BufReader<SqlSocket>>>;

pub(crate) struct SqlStream {
    transport: SqlTransport,
    allowed: AuthMethods,
    /// The first bytes that the server has sent, up to [`AUTH_HEADER_BYTES`].
    auth_header: Vec<u8>,
    /// The bytes of the login's current message. It is `None` once the login has ended.
    login_message: Option<Vec<u8>>,
    process_id: Arc<OnceLock<i32>>,
}

impl SqlStream {
    pub(super) fn new(transport: SqlTransport, allowed: AuthMethods) -> Self {
        Self {
            transport,
            allowed,
            auth_header: Vec::new(),
            login_message: Some(Vec::new()),
            process_id: Arc::default(),
        }
    }

    /// Returns the cell that receives the process ID during the login.
    pub(super) fn process_id(&self) -> Arc<OnceLock<i32>> {
        Arc::clone(&self.process_id)
    }

    /// Follows the login's messages up to `ReadyForQuery` (`Z`), and takes the process ID from
    /// `BackendKeyData` (`K`).
    fn note_process_id(&mut self, received: &[u8]) {
        let Some(mut unread) = self.login_message.take() else { return };
        unread.extend_from_slice(received);
        while let Some((tag, body)) = first_message(&unread) {
            match (tag, body.first_chunk()) {
                (b'Z', _) => return,
                (b'K', Some(id)) => {
                    self.process_id.get_or_init(|| i32::from_be_bytes(*id));
                }
                _ => {}
            }
            let message_bytes = MESSAGE_HEADER_BYTES + body.len();
            unread.drain(..message_bytes);
        }
        self.login_message = Some(unread);
    }

    /// Adds newly received bytes to the header. Fails if that completes a request for a forbidden
    /// method, with an I/O error that wraps a `Failure`.
    fn check_auth_request(&mut self, received: &[u8]) -> io::Result<()> {
        self.auth_header.extend(received.iter().take(AUTH_HEADER_BYTES - self.auth_header.len()));
        let method = match *self.auth_header {
            [b'R', _, _, _, _, 0, 0, 0, 0] => AuthMethod::None,
            [b'R', _, _, _, _, 0, 0, 0, 3] => AuthMethod::Password,
            [b'R', _, _, _, _, 0, 0, 0, 5] => AuthMethod::Md5,
            [b'R', _, _, _, _, 0, 0, 0, 10] => AuthMethod::Scram,
            _ => return Ok(()),
        };
        self.allowed.check(method).map_err(io::Error::other)
    }
}

/// Returns the tag and the body of the first message in `bytes`, if it is complete.
fn first_message(bytes: &[u8]) -> Option<(u8, &[u8])> {
    let (tag, rest) = bytes.split_first()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    // The length includes its own bytes.
    let body_bytes = (u32::from_be_bytes(*length) as usize).checked_sub(length.len())?;
    Some((*tag, rest.get(..body_bytes)?))
}

impl AsyncRead for SqlStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        task::ready!(Pin::new(&mut self.transport).poll_read(context, buffer))?;
        let received = buffer.filled().get(before..).unwrap_or_default();
        if self.auth_header.len() < AUTH_HEADER_BYTES {
            self.check_auth_request(received)?;
        }
        self.note_process_id(received);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SqlStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write(context, buffer)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(context)
    }
}

impl TlsStream for SqlStream {
    fn channel_binding(&self) -> ChannelBinding {
        let Either::Right(stream) = &self.transport else { return ChannelBinding::none() };
        tls::channel_binding_hash(stream.ssl())
            .map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// A TLS connector that returns the already negotiated stream unchanged. It exists because
/// tokio-postgres takes a channel binding only from a stream that a `TlsConnect` has returned.
pub(super) struct NoopTlsConnector;

impl TlsConnect<SqlStream> for NoopTlsConnector {
    type Stream = SqlStream;
    type Error = Infallible;
    type Future = Ready<Result<SqlStream, Infallible>>;

    fn connect(self, stream: SqlStream) -> Self::Future {
        ready(Ok(stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_forbidden_request_that_arrives_in_chunks_is_rejected_at_its_last_byte() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let allowed = AuthMethods::ALL.without(AuthMethod::Password);
        let unix_socket_without_tls = Either::Left(Either::Right(ours));
        let mut stream = SqlStream::new(unix_socket_without_tls, allowed);
        // These are the first 8 bytes of an authentication request. The ninth, which follows below,
        // is the code 3 for a cleartext password.
        for piece in b"R\0\0\0\x08\0\0\0".chunks(3) {
            stream.check_auth_request(piece).unwrap();
        }
        stream.check_auth_request(b"\x03and more").unwrap_err();
    }

    #[tokio::test]
    async fn the_process_id_is_found_however_the_login_is_split() {
        // These are `AuthenticationOk`, a parameter that is named `K`, `BackendKeyData` and
        // `ReadyForQuery`.
        let login = b"R\0\0\0\x08\0\0\0\0S\0\0\0\x08K\0v\0K\0\0\0\x0c\0\0\x01\x02key!Z\0\0\0\x05I";
        for chunk_bytes in 1..=login.len() {
            let (ours, _theirs) = UnixStream::pair().unwrap();
            let mut stream = SqlStream::new(Either::Left(Either::Right(ours)), AuthMethods::ALL);
            for piece in login.chunks(chunk_bytes) {
                stream.note_process_id(piece);
            }
            assert_eq!(stream.process_id().get(), Some(&0x0102));
            assert_eq!(stream.login_message, None);
        }
    }
}
