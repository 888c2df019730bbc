//! One connection and its channels.
//!
//! lapin has a fault here: once the server has closed a channel, lapin answers whatever is sent on a
//! later channel of the same number with what closed the first (`Frames::poison_channel`). So no
//! number is used twice: a connection has as many channels as it has numbers, and then it is worn.

use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::Stream;
use lapin::options::{ConfirmSelectOptions, ExchangeDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Connection, Error, ErrorKind, Event, ExchangeKind};
use socket2::Socket;
use tokio::time::timeout;

use super::error::Site;
use super::message::{Envelope, MessageLimits};
use super::tap::Tap;
use crate::primitives::failure::Failure;

/// How long the server may take to answer one question.
pub(super) const ANSWER: Duration = Duration::from_secs(5);

/// How long a polite goodbye may take.
const GOODBYE: Duration = Duration::from_secs(1);

/// Numbers that a worn connection still has, for what is under way.
const RESERVE: u32 = 8;

/// A connection, and the channel on it that events are published on.
pub(super) struct Link {
    pub(super) broker: Arc<BrokerConnection>,
    /// By reference count, since a clone of lapin's own has fifteen.
    pub(super) channel: Arc<Channel>,
    pub(super) events: Pin<Box<dyn Stream<Item = Event> + Send>>,
}

/// A connection that is logged in.
#[derive(Debug)]
pub(super) struct BrokerConnection {
    pub(super) site: Site,
    pub(super) limits: MessageLimits,
    pub(super) tap: Arc<Tap>,
    /// How many channels it has had.
    pub(super) opened: AtomicU32,
    pub(super) connection: Connection,
    pub(super) _cut: Cut,
}

/// Ends a connection when it is dropped, and lapin's thread with it. Nothing else does while the server
/// blocks the connection or is silent: lapin's `close` waits for it.
#[derive(Debug)]
pub(super) struct Cut(pub(super) Socket);

impl Drop for Cut {
    fn drop(&mut self) {
        // An error says that the connection has ended already.
        self.0.shutdown(Shutdown::Both).ok();
    }
}

impl Link {
    /// Opens the channel to publish on.
    pub(super) async fn open(broker: BrokerConnection) -> Result<Self, Error> {
        let events = Box::pin(broker.connection.events_listener());
        let channel = Arc::new(broker.open_confirming().await?);
        Ok(Self { broker: Arc::new(broker), channel, events })
    }

    /// Opens another channel in the place of one that was closed.
    pub(super) async fn reopen(&mut self) -> Result<(), Error> {
        self.broker.tap.take_returns(self.channel.id());
        self.channel = Arc::new(self.broker.open_confirming().await?);
        Ok(())
    }

    /// Whether the connection and the channel stand, as far as is known.
    pub(super) fn is_up(&self) -> bool {
        self.broker.is_connected() && self.channel.status().connected()
    }

    /// Says goodbye, for a moment, and cuts.
    pub(super) async fn close(self) {
        let goodbye = self.broker.connection.close(200, "OK".into());
        if let Ok(Err(error)) = timeout(GOODBYE, goodbye).await {
            tracing::debug!(%error, "closing the connection");
        }
    }
}

/// A failure with the exchange or queue that it concerns, if any.
pub(super) type FailedAt = (Option<String>, Failure);

impl BrokerConnection {
    /// Whether the connection stands, as far as is known.
    pub(super) fn is_connected(&self) -> bool {
        self.connection.status().connected()
    }

    /// The messages that were returned on `channel` since the last call.
    pub(super) fn take_returns(
        &self,
        channel: &Channel,
    ) -> impl Iterator<Item = (Envelope, Failure)> {
        self.tap.take_returns(channel.id()).into_iter().map(|(envelope, method)| {
            let failure = self.site.returned(&envelope, &method);
            (envelope, failure)
        })
    }

    /// Whether it has hardly any channel left.
    pub(super) fn is_worn(&self) -> bool {
        self.opened.load(Ordering::Relaxed) + RESERVE > self.most()
    }

    /// Opens a channel that confirms.
    pub(super) async fn open_confirming(&self) -> Result<Channel, Error> {
        answered(async {
            let channel = self.open().await?;
            channel.confirm_select(ConfirmSelectOptions::default()).await?;
            Ok(channel)
        })
        .await
    }

    /// Makes sure that these exchanges exist.
    ///
    /// # Errors
    ///
    /// What the broker says of the first that does not.
    pub(super) async fn find_exchanges(&self, exchanges: &[String]) -> Result<(), FailedAt> {
        let channel = self.open_plain().await.map_err(|failure| (None, failure))?;
        for exchange in exchanges {
            // Every server has the default exchange, and lets nobody declare it.
            let name = ShortString::try_new(exchange).ok().filter(|name| !name.is_empty());
            let Some(name) = name else { continue };
            let options = ExchangeDeclareOptions { passive: true, ..Default::default() };
            let kind = ExchangeKind::Direct;
            let arguments = FieldTable::default();
            answered(channel.exchange_declare(name, kind, options, arguments)).await.map_err(
                |error| (Some(exchange.clone()), self.site.exchange(exchange, None, &error)),
            )?;
        }
        Ok(())
    }

    /// Opens a channel without confirms.
    pub(super) async fn open_plain(&self) -> Result<Channel, Failure> {
        answered(self.open()).await.map_err(|error| self.site.connection(&error))
    }

    async fn open(&self) -> Result<Channel, Error> {
        if self.opened.fetch_add(1, Ordering::Relaxed) >= self.most() {
            return Err(ErrorKind::ChannelsLimitReached.into());
        }
        self.connection.create_channel().await
    }

    /// lapin gives out numbers from 1 in turn.
    fn most(&self) -> u32 {
        u32::from(self.connection.configuration().channel_max())
    }
}

/// What the server answers, or a time-out as an error.
pub(super) async fn answered<T>(
    question: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    timeout(ANSWER, question)
        .await
        .unwrap_or_else(|_| Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into()))
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_cut_ends_a_read_that_waits() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (client, server) = tokio::join!(TcpStream::connect(address), listener.accept());
        let mut client = client.unwrap();
        let _silent = server.unwrap();
        let cut = Cut(SockRef::from(&client).try_clone().unwrap());
        let waiting = tokio::spawn(async move { client.read(&mut [0; 16]).await });
        tokio::task::yield_now().await;
        drop(cut);
        assert_eq!(waiting.await.unwrap().unwrap(), 0);
    }
}
