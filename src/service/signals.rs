//! Turns Unix signals into requests to stop or reload the relay, which the service receives on a channel.
//! A second stop signal exits the process immediately.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::primitives::failure::Failure;

/// The capacity of the request channel. Further reload requests are dropped, because they would add nothing.
const WAITING: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalAsk {
    /// SIGTERM or SIGINT asks the relay to settle its in-flight events, confirm them and stop.
    Stop,
    /// SIGHUP asks the relay to read its configuration again.
    Reload,
}

/// Receives the requests in the order of their signals.
pub type Asked = mpsc::Receiver<SignalAsk>;

/// Starts a task that listens for signals. Without a configuration file there is nothing to reload, so SIGHUP has its
/// traditional meaning, a closed terminal, and stops the relay.
pub fn listen(has_config_file: bool) -> Result<Asked, Failure> {
    let subscribe = |kind| {
        signal(kind).map_err(|error| Failure::transient("cannot listen for signals").cause(error))
    };
    let mut terminate = subscribe(SignalKind::terminate())?;
    let mut interrupt = subscribe(SignalKind::interrupt())?;
    let mut hangup = subscribe(SignalKind::hangup())?;

    let (sender, receiver) = mpsc::channel(WAITING);
    tokio::spawn(async move {
        let mut is_stopping = false;
        loop {
            let request = tokio::select! {
                _ = terminate.recv() => SignalAsk::Stop,
                _ = interrupt.recv() => SignalAsk::Stop,
                _ = hangup.recv() => if has_config_file { SignalAsk::Reload } else { SignalAsk::Stop },
            };
            if request == SignalAsk::Stop && is_stopping {
                warn!("forced shutdown; unconfirmed events will be redelivered at the next start");
                std::process::exit(1);
            }
            if request == SignalAsk::Stop {
                info!("shutting down; send the signal again to exit immediately");
                is_stopping = true;
            }
            // A full channel already holds a reload or a stop, so another reload can be dropped. A stop waits for room.
            if sender.try_send(request).is_err() && request == SignalAsk::Stop {
                sender.send(request).await.ok();
            }
        }
    });
    Ok(receiver)
}
