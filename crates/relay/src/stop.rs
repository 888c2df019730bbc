//! Provides the signal with which the process asks a relay to stop, on shutdown or before a reload.

use tokio::sync::watch;

/// The receiving end of a stop request. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct StopSignal(watch::Receiver<Option<StopRequest>>);

/// What a stopping relay does with its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopRequest {
    /// A standby may take the stream at once.
    ReleaseStream,
    /// The next relay of this process continues the stream, so no other instance may take it.
    KeepStream,
}

impl StopSignal {
    /// Creates a signal and its sender. A later request replaces an earlier one.
    pub fn new() -> (watch::Sender<Option<StopRequest>>, Self) {
        let (sender, receiver) = watch::channel(None);
        (sender, Self(receiver))
    }

    /// Waits until a stop is requested. Safe to cancel and to call again.
    pub async fn requested(&mut self) {
        if self.0.wait_for(Option::is_some).await.is_err() {
            // The sender was dropped without a request, so none can come.
            std::future::pending::<()>().await;
        }
    }

    pub(super) fn request(&self) -> Option<StopRequest> {
        *self.0.borrow()
    }
}
