//! Wraps one connection of the RabbitMQ sink, and opens its channels. Every request to the broker
//! here has a timeout.
//!
//! lapin has a bug: once the server has closed a channel, lapin fails everything on a later channel
//! of the same number with the old error (`Frames::poison_channel`). No channel number is therefore
//! used twice, and the sink reconnects when a connection has nearly used them up.

use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::Stream;
use lapin::options::{ConfirmSelectOptions, ExchangeDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Connection, Error, ErrorKind, Event, ExchangeKind};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use socket2::Socket;
use tokio::time::timeout;

use super::credentials::Credentials;
use super::deleted_exchanges::DeletedExchanges;
use super::error::{ACCESS_REFUSED, AmqpErrorContext, reply_code};
use super::message::{Envelope, MessageLimits};
use super::tap::{Greeting, Tap};

/// How long the server may take to answer one request.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the server to confirm `connection.close`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection is replaced once fewer channel numbers than this remain. Those remaining numbers
/// are for the operations that are still in progress.
const RESERVED_CHANNELS: u32 = 8;

/// The AMQP reply code for a normal close.
const REPLY_SUCCESS: u16 = 200;

/// A connection and its shared channel.
pub(super) struct Link {
    pub(super) broker: Arc<BrokerConnection>,
    /// The channel is in an `Arc` because cloning lapin's `Channel` would update fifteen reference
    /// counts for every message.
    pub(super) channel: Arc<Channel>,
    /// lapin's notifications about the connection, such as errors and `connection.blocked`.
    pub(super) events: Pin<Box<dyn Stream<Item = Event> + Send>>,
}

/// A connection that is logged in.
#[derive(Debug)]
pub(super) struct BrokerConnection {
    pub(super) error_context: AmqpErrorContext,
    pub(super) limits: MessageLimits,
    /// Records the server's greeting and its returns, which lapin does not report reliably.
    pub(super) tap: Arc<Tap>,
    /// The password or token with which the connection is logged in.
    pub(super) credentials: Box<Credentials>,
    pub(super) deleted_exchanges: DeletedExchanges,
    /// How many channel numbers have been used, including those of closed channels.
    pub(super) channels_opened: AtomicU32,
    pub(super) connection: Connection,
    pub(super) _socket_guard: SocketGuard,
}

/// Shuts the socket down when it is dropped, which also ends lapin's thread. Nothing else can end a
/// connection that the server has blocked or does not answer, because lapin's `close` waits for the
/// server.
#[derive(Debug)]
pub(super) struct SocketGuard(pub(super) Socket);

impl Drop for SocketGuard {
    fn drop(&mut self) {
        // An error only means that the connection has already ended.
        self.0.shutdown(Shutdown::Both).ok();
    }
}

impl Link {
    /// Opens the channel to publish on.
    pub(super) async fn open(broker: BrokerConnection) -> Result<Self, Error> {
        let events = Box::pin(broker.connection.events_listener());
        let channel = Arc::new(broker.open_confirm_channel().await?);
        Ok(Self { broker: Arc::new(broker), channel, events })
    }

    /// Replaces the channel for publishing with a new one.
    pub(super) async fn reopen(&mut self) -> Result<(), Error> {
        // Discard the old channel's returned messages.
        self.broker.tap.take_returns(self.channel.id());
        self.channel = Arc::new(self.broker.open_confirm_channel().await?);
        Ok(())
    }

    /// Whether lapin considers both the connection and the channel open.
    pub(super) fn is_up(&self) -> bool {
        self.broker.is_connected() && self.channel.status().connected()
    }

    /// Tries briefly to close the connection gracefully. The socket is shut down in any case when
    /// the connection is dropped.
    pub(super) async fn close(self) {
        close_gracefully(&self.broker.connection).await;
    }
}

/// Sends `connection.close`, and waits briefly for the server to confirm it.
pub(super) async fn close_gracefully(connection: &Connection) {
    let closing = connection.close(REPLY_SUCCESS, "OK".into());
    if let Ok(Err(error)) = timeout(CLOSE_TIMEOUT, closing).await {
        log::debug!(%error, "closing the connection");
    }
}

/// A failure, preceded by the name of the exchange or queue that it concerns. The name is `None` if
/// the failure concerns the whole connection.
pub(super) type FailureAtDestination = (Option<String>, Failure);

impl BrokerConnection {
    /// Whether lapin considers the connection open.
    pub(super) fn is_connected(&self) -> bool {
        self.connection.status().connected()
    }

    /// Takes the messages that the broker has returned on `channel` since the last call. Each comes
    /// with the reason for its return.
    pub(super) fn take_returns(
        &self,
        channel: &Channel,
    ) -> impl Iterator<Item = (Envelope, Failure)> {
        self.tap.take_returns(channel.id()).into_iter().map(|(envelope, basic_return)| {
            let failure = self.error_context.returned_message_failure(&envelope, &basic_return);
            (envelope, failure)
        })
    }

    /// Whether so few unused channel numbers remain that the connection must be replaced.
    pub(super) fn is_running_out_of_channels(&self) -> bool {
        self.channels_opened.load(Ordering::Relaxed) + RESERVED_CHANNELS > self.channel_max()
    }

    /// Opens a channel with publisher confirms.
    pub(super) async fn open_confirm_channel(&self) -> Result<Channel, Error> {
        with_response_timeout(async {
            let channel = self.open_channel().await?;
            channel.confirm_select(ConfirmSelectOptions::default()).await?;
            Ok(channel)
        })
        .await
    }

    /// Verifies that these exchanges exist, without creating any. It skips those that a publisher
    /// may not look up.
    ///
    /// # Errors
    ///
    /// Returns the failure of the first exchange that is missing or cannot be checked.
    pub(super) async fn verify_exchanges_exist(
        &self,
        exchanges: &[String],
    ) -> Result<(), FailureAtDestination> {
        // Some RabbitMQ releases refuse even a passive declaration without the configure
        // permission, which a publisher does not need.
        let needs_configure =
            self.tap.greeting().is_some_and(Greeting::passive_declare_needs_configure);
        let mut channel = self.open_plain_channel().await.map_err(|failure| (None, failure))?;
        for exchange in exchanges {
            // A name that is too long for AMQP cannot be checked. Its events are rejected when they
            // are sent.
            let Ok(name) = ShortString::try_new(exchange) else { continue };
            // The broker forbids declaring the default exchange.
            if name.is_empty() {
                continue;
            }

            // The broker ignores the kind and arguments of a passive declaration.
            let options = ExchangeDeclareOptions { passive: true, ..Default::default() };
            let kind = ExchangeKind::Direct;
            let arguments = FieldTable::default();
            let declared =
                with_response_timeout(channel.exchange_declare(name, kind, options, arguments))
                    .await;
            if let Err(error) = declared {
                if needs_configure && reply_code(&error) == Some(ACCESS_REFUSED) {
                    // The user may still be allowed to publish. The refusal has closed the channel.
                    channel = self.open_plain_channel().await.map_err(|failure| (None, failure))?;
                    continue;
                }

                let failure = self.error_context.exchange_failure(exchange, &error);
                return Err((Some(exchange.clone()), failure));
            }
        }
        Ok(())
    }

    /// Opens a channel without confirms.
    pub(super) async fn open_plain_channel(&self) -> Result<Channel, Failure> {
        with_response_timeout(self.open_channel())
            .await
            .map_err(|error| self.error_context.connection_failure(&error))
    }

    /// Opens a channel, or fails if that would reuse a channel number.
    async fn open_channel(&self) -> Result<Channel, Error> {
        if self.channels_opened.fetch_add(1, Ordering::Relaxed) >= self.channel_max() {
            return Err(ErrorKind::ChannelsLimitReached.into());
        }
        self.connection.create_channel().await
    }

    /// Returns how many channels can be opened before a number repeats. lapin assigns the numbers
    /// in order, starting at 1.
    fn channel_max(&self) -> u32 {
        u32::from(self.connection.configuration().channel_max())
    }
}

/// Awaits a request to the server, and fails it with an I/O error after `RESPONSE_TIMEOUT`.
pub(super) async fn with_response_timeout<T>(
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    timeout(RESPONSE_TIMEOUT, request)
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
    async fn dropping_the_socket_guard_ends_a_pending_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (client, server) = tokio::join!(TcpStream::connect(address), listener.accept());
        let mut client = client.unwrap();
        // The server keeps its end open and sends nothing, so only the guard can end the read.
        let _silent_server = server.unwrap();
        let guard = SocketGuard(SockRef::from(&client).try_clone().unwrap());
        let waiting = tokio::spawn(async move { client.read(&mut [0; 16]).await });
        // Let the read start. Once the socket is shut down, it returns 0 bytes.
        tokio::task::yield_now().await;
        drop(guard);
        assert_eq!(waiting.await.unwrap().unwrap(), 0);
    }
}
