//! What a running relay is asked for by signals.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::failure::Failure;

/// Signals that have not been acted on yet; what comes beyond them asks for nothing new.
const WAITING: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalAsk {
    /// SIGTERM, SIGINT: drain, confirm, stop.
    Stop,
    /// SIGHUP: read the configuration again.
    Reload,
}

/// What is asked for, in order.
pub(super) type Asked = mpsc::Receiver<SignalAsk>;

/// Listens for the signals from now on. Without a file to read again, SIGHUP is what a terminal sends that is closed.
pub(super) fn listen(has_file: bool) -> Result<Asked, Failure> {
    let listen = |kind| {
        signal(kind).map_err(|error| Failure::transient("cannot listen for signals").cause(error))
    };
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut hangup = listen(SignalKind::hangup())?;
    let (ask, asked) = mpsc::channel(WAITING);
    tokio::spawn(async move {
        let mut is_stopping = false;
        loop {
            let asked = tokio::select! {
                _ = terminate.recv() => SignalAsk::Stop,
                _ = interrupt.recv() => SignalAsk::Stop,
                _ = hangup.recv() => if has_file { SignalAsk::Reload } else { SignalAsk::Stop },
            };
            if asked == SignalAsk::Stop && is_stopping {
                warn!("forced shutdown; unconfirmed events will be redelivered at the next start");
                std::process::exit(1);
            }
            if asked == SignalAsk::Stop {
                info!("shutting down; send the signal again to exit immediately");
                is_stopping = true;
            }
            // A full channel holds a reload already, or its end is near.
            if ask.try_send(asked).is_err() && asked == SignalAsk::Stop {
                ask.send(asked).await.ok();
            }
        }
    });
    Ok(asked)
}
