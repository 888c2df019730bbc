//! Defines the inputs and outputs of [`PublishState`](super::state::PublishState), the RabbitMQ
//! sink's state machine.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::Recall;
use tokio::time::Instant;

use super::delayed::ExchangeType;
use super::message::{AmqpMessage, Envelope, MessageLimits};
use super::probe::PublishProbeResult;

/// An input from the relay.
#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    /// Give up all events that have no outcome yet. In an outage, the sink accepts no new ones
    /// until the broker has answered the published messages, or their channel has been replaced.
    /// After a lost stream it drops the connection instead, so that the messages which have not
    /// reached the broker never do.
    Recall(Recall),
    /// Try each failing destination with its next message, without waiting for its backoff to end.
    RetryNow,
    /// Shut down by this deadline. Until then, wait for the confirms of the messages in flight.
    Stop(Instant),
}

/// An input from the broker, or from one of the driver's timers.
#[derive(Debug)]
pub(super) enum BrokerEvent {
    /// The broker could not route the message with this envelope (`basic.return`). The message's
    /// ack follows.
    Returned(Envelope, Failure),
    /// The broker has acked or nacked the message that [`Action::Publish`] gave this `tag`.
    Confirmed {
        tag: u64,
        is_ack: bool,
    },
    /// The answer to [`Action::InspectExchange`].
    Inspected(Inspection, ExchangeType),
    /// The running probe has ended.
    Probed(PublishProbeResult),
    /// The broker has stopped reading from the connection (`connection.blocked`).
    Blocked(Failure),
    Unblocked,
    /// The timer that drives the timeouts has fired. It carries the server's address for error
    /// messages.
    Tick(String),
    /// The broker has closed the shared channel.
    ChannelClosed {
        /// One of the unconfirmed messages has caused the close, but the broker does not say
        /// which. This is true if the reply code blames that message's size or properties,
        /// and false if it blames the exchange to which the message was sent.
        is_about_message: bool,
    },
    /// The new shared channel that [`Action::OpenChannel`] requested is ready.
    ChannelOpened,
    ConnectionLost(Failure),
    /// Reconnecting takes so long that the relay must be told about the lost connection.
    ConnectIsSlow,
    ConnectFailed(Failure),
    /// A new connection and its shared channel are open, and have these size limits.
    Connected(MessageLimits),
}

/// A question about an exchange's type.
#[derive(Debug)]
pub(super) struct Inspection {
    pub(super) exchange: Arc<str>,
    /// The tag of the returned message whose outcome depends on the answer, if there is one.
    pub(super) tag: Option<u64>,
}

/// An instruction from the state machine to the driver.
#[derive(Debug)]
pub(super) enum Action {
    /// Publish the message on the shared channel, in the order of the actions. The number is the
    /// tag for its confirm.
    Publish(u64, AmqpMessage),
    /// Publish the message as a probe. The number counts the destination's earlier failed probes,
    /// and lengthens the timeout for the confirm, so that a slow queue eventually passes.
    Probe(AmqpMessage, u32),
    /// Find out whether an exchange is a delayed one.
    InspectExchange(Inspection),
    /// Cancel the running probe, if there is one, and replace the shared channel after this delay.
    OpenChannel(Duration),
    /// Drop the connection, for this reason.
    Disconnect(Failure),
    /// Connect after this delay.
    Connect(Duration),
    /// Close the connection, and end the driver.
    Exit,
}
