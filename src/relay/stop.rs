//! Provides the signal with which the process asks a relay to stop, on shutdown or before a reload.

use tokio::sync::watch;

/// The receiving end of a stop request. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct StopSignal(watch::Receiver<bool>);

impl StopSignal {
    /// Creates a signal and its sender. Sending `true` requests the stop.
    pub fn new() -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(false);
        (sender, Self(receiver))
    }

    /// Waits until a stop is requested. Safe to cancel and to call again.
    pub async fn requested(&mut self) {
        if self.0.wait_for(|stop| *stop).await.is_err() {
            // The sender was dropped without a request, so none can come.
            std::future::pending::<()>().await;
        }
    }
}
