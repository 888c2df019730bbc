//! The inputs and outputs of [`PublishState`](super::state::PublishState).

use std::time::Duration;

use tokio::time::Instant;

use super::message::{AmqpMessage, Envelope, MessageLimits};
use super::probe::Probed;
use crate::primitives::failure::Failure;

/// From the relay.
#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    /// Withdraw all deliveries, and accept none until the broker answers.
    Withdraw,
    /// End the backoff of every destination.
    RetryNow,
    /// The messages in flight have until then.
    Stop(Instant),
}

/// From the broker, and from the driver's timers.
#[derive(Debug)]
pub(super) enum BrokerEvent {
    /// `basic.return`, which precedes the message's ack.
    Returned(Envelope, Failure),
    Confirmed {
        tag: u64,
        is_ack: bool,
    },
    Probed(Probed),
    /// `connection.blocked`.
    Blocked(Failure),
    Unblocked,
    /// About once per second, with the server's address.
    Tick(String),
    /// The reply code blames either one of the unconfirmed messages, or one of their exchanges.
    ChannelClosed {
        is_about_message: bool,
    },
    ChannelOpened,
    ConnectionLost(Failure),
    /// An attempt takes so long that the lost connection must be reported.
    ConnectIsSlow,
    ConnectFailed(Failure),
    Connected(MessageLimits),
}

#[derive(Debug)]
pub(super) enum Action {
    /// Publish on the shared channel, in this order, and report the confirm with this tag.
    Publish(u64, AmqpMessage),
    /// Publish on a separate channel, after this many failed probes of the destination.
    Probe(AmqpMessage, u32),
    /// Replace the shared channel after this delay, and cancel the probe.
    OpenChannel(Duration),
    /// Drop the connection, for this reason.
    Disconnect(Failure),
    /// Connect after this delay.
    Connect(Duration),
    Exit,
}
