//! Adapts tokio to the runtime traits of lapin.
//!
//! The RabbitMQ sink opens each socket itself, so that it can set up TLS and pass a copy of the
//! incoming bytes to [`tap`]. This runtime therefore provides only tasks and timers, and fails if
//! lapin tries to open a socket.

use std::future::{Future, ready};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_rs::traits::Reactor;
use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use futures_util::Stream;
use futures_util::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::compat::Compat;
use tokio_util::either::Either;
use tokio_util::io::InspectReader;

use super::tap;

/// A plain or TLS connection to a broker. All bytes that are read from it are also passed to a
/// callback.
pub(super) type BrokerStream =
    Compat<InspectReader<Either<TcpStream, TlsStream<TcpStream>>, tap::OnRead>>;

/// The runtime that lapin's connections use.
pub(super) type BrokerRuntime = Runtime<RuntimeParts<Tokio, TimerOnlyReactor>>;

/// Wraps the current tokio runtime for lapin.
pub(super) fn current() -> BrokerRuntime {
    // The first part is the executor, which spawns tasks. The second is the reactor, which uses
    // tokio for its timers.
    Runtime::new(RuntimeParts::new(Tokio::current(), TimerOnlyReactor(Tokio::current())))
}

/// A reactor that provides tokio's timers, and returns `Unsupported` for every socket operation.
#[derive(Clone, Debug)]
pub(super) struct TimerOnlyReactor(Tokio);

impl Reactor for TimerOnlyReactor {
    type TcpStream = BrokerStream;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn register<H: Read + Write + Send + 'static>(
        &self,
        _: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<BrokerStream, _>(io::ErrorKind::Unsupported.into())
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        self.0.sleep(duration)
    }

    fn interval(&self, duration: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.0.interval(duration)
    }

    fn tcp_connect_addr(
        &self,
        _: SocketAddr,
    ) -> impl Future<Output = io::Result<BrokerStream>> + Send + 'static {
        ready(Err(io::ErrorKind::Unsupported.into()))
    }
}
