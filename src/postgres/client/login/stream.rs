//! Provides the stream that `login` hands to tokio-postgres after negotiating TLS. It enforces
//! libpq's `require_auth`.
//!
//! tokio-postgres answers any authentication request, so the stream must reject the forbidden
//! methods. It fails the read before tokio-postgres has received all of such a request. Checking
//! the server's first message suffices, because tokio-postgres fails unless that is an
//! authentication request.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{self, Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_openssl::SslStream;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_util::either::Either;

use crate::postgres::client::settings::{AuthMethod, AuthMethods};
use crate::postgres::client::tls;

/// The size of an authentication request's header: the tag `R`, a 4-byte length and a 4-byte code
/// for the method.
const AUTH_HEADER_BYTES: usize = 9;

pub(super) type SqlSocket = Either<TcpStream, UnixStream>;
/// A socket without TLS (`Left`) or with it (`Right`).
type SqlTransport = Either<SqlSocket, SslStream<BufReader<SqlSocket>>>;

pub(in crate::postgres::client) struct SqlStream {
    transport: SqlTransport,
    allowed: AuthMethods,
    /// The first bytes that the server has sent, up to [`AUTH_HEADER_BYTES`].
    auth_header: Vec<u8>,
}

impl SqlStream {
    pub(super) fn new(transport: SqlTransport, allowed: AuthMethods) -> Self {
        Self { transport, allowed, auth_header: Vec::new() }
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

impl AsyncRead for SqlStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        task::ready!(Pin::new(&mut self.transport).poll_read(context, buffer))?;
        if self.auth_header.len() < AUTH_HEADER_BYTES {
            let received = buffer.filled().get(before..).unwrap_or_default();
            self.check_auth_request(received)?;
        }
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
}
