//! The stream that tokio-postgres gets: TLS is settled already, and `require_auth` is enforced on it.
//!
//! tokio-postgres answers whichever authentication request comes first, and fails on any other first message but an
//! error. So the stream reads along, and fails before a request that is not allowed is complete.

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

/// Tag, length and kind of an authentication request.
const REQUEST_BYTES: usize = 9;

pub(super) type SqlSocket = Either<TcpStream, UnixStream>;
type SqlTransport = Either<SqlSocket, SslStream<BufReader<SqlSocket>>>;

pub(in crate::postgres::client) struct SqlStream {
    transport: SqlTransport,
    allowed: AuthMethods,
    /// The server's first bytes, up to [`REQUEST_BYTES`].
    first: Vec<u8>,
}

impl SqlStream {
    pub(super) fn new(transport: SqlTransport, allowed: AuthMethods) -> Self {
        Self { transport, allowed, first: Vec::new() }
    }

    /// The error holds a `Failure`.
    fn watch(&mut self, read: &[u8]) -> io::Result<()> {
        self.first.extend(read.iter().take(REQUEST_BYTES - self.first.len()));
        let method = match *self.first {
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
        if self.first.len() < REQUEST_BYTES {
            self.watch(buffer.filled().get(before..).unwrap_or_default())?;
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
        tls::end_point(stream.ssl())
            .map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// Hands the stream back as it is: only from a `TlsConnect` does tokio-postgres take a channel binding.
pub(super) struct Negotiated;

impl TlsConnect<SqlStream> for Negotiated {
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
    async fn a_request_that_comes_in_pieces_is_refused_with_its_last_byte() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let allowed = AuthMethods::ALL.without(AuthMethod::Password);
        let mut stream = SqlStream::new(Either::Left(Either::Right(ours)), allowed);
        for piece in b"R\0\0\0\x08\0\0\0".chunks(3) {
            stream.watch(piece).unwrap();
        }
        stream.watch(b"\x03and more").unwrap_err();
    }
}
