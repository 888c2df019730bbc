//! Turns Unix signals into requests to stop or reload the relay, which the service receives on a
//! channel. A second stop signal ends the process without draining.

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::stderr;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// The capacity of the request channel. While it is full, reload requests are dropped, because a
/// queued reload will read the same file.
const MAX_QUEUED_REQUESTS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlRequest {
    /// SIGTERM or SIGINT asks the relay to settle its in-flight events, confirm them and stop.
    Stop,
    /// SIGHUP asks the relay to read its configuration again.
    Reload,
}

/// Receives the requests in the order of their signals.
pub type ControlReceiver = mpsc::Receiver<ControlRequest>;

pub type ControlSender = mpsc::Sender<ControlRequest>;

/// What a stop signal does if there has already been one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecondStop {
    Exit,
    /// It becomes a request like the first, for a process that must kill its children before it
    /// exits.
    Forward,
}

pub fn channel() -> (ControlSender, ControlReceiver) {
    mpsc::channel(MAX_QUEUED_REQUESTS)
}

/// Starts a task that listens for signals. Without a configuration file there is nothing to reload,
/// so SIGHUP has its traditional meaning, a closed terminal, and stops the relay.
pub fn listen(
    sender: ControlSender,
    has_config_file: bool,
    second_stop: SecondStop,
) -> Result<(), Failure> {
    let subscribe = |kind| {
        signal(kind).map_err(|error| Failure::transient("cannot listen for signals").cause(error))
    };
    let mut terminate = subscribe(SignalKind::terminate())?;
    let mut interrupt = subscribe(SignalKind::interrupt())?;
    let mut hangup = subscribe(SignalKind::hangup())?;

    tokio::spawn(async move {
        let mut is_stopping = false;
        loop {
            let request = tokio::select! {
                _ = terminate.recv() => ControlRequest::Stop,
                _ = interrupt.recv() => ControlRequest::Stop,
                _ = hangup.recv() => if has_config_file { ControlRequest::Reload } else { ControlRequest::Stop },
            };
            if request == ControlRequest::Stop && is_stopping && second_stop == SecondStop::Exit {
                warn!("forced shutdown; unconfirmed events will be redelivered at the next start");
                stderr::flush();
                std::process::exit(1);
            }
            if request == ControlRequest::Stop && !is_stopping {
                info!("shutting down; send the signal again to exit immediately");
                is_stopping = true;
            }
            // A full channel already holds a reload or a stop, so another reload can be dropped. A
            // stop waits for room.
            if sender.try_send(request).is_err() && request == ControlRequest::Stop {
                sender.send(request).await.ok();
            }
        }
    });
    Ok(())
}
