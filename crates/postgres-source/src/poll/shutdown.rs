//! Notices a smart shutdown, in which the server waits for its clients without telling them, and
//! only refuses new ones.
//!
//! Other tasks notice it when they renew their connection. The poller cannot, because one of its
//! steps can last for hours: it may wait for room in the window, or for a long `poll_interval`. It
//! therefore tests a separate login instead.
//!
//! The poller's own connection stays open meanwhile. After a shutdown is noticed, the poller can
//! still use it to store its progress and to release its lease.

use std::time::Duration;

use pgoutbox_postgres_client::{CANNOT_CONNECT_NOW, Settings, connect};
use pgoutbox_primitives::failure::Failure;
use tokio::time::sleep;

/// Logs in once per `interval`, until the server refuses that because it is shutting down. Other
/// failures, such as too many connections or a changed password, are ignored, because they do not
/// affect the open connections.
pub(super) async fn wait_for_shutdown(
    settings: Settings,
    application_name: String,
    interval: Duration,
) -> Failure {
    loop {
        sleep(interval).await;
        let login = Box::pin(connect(&settings, &application_name)).await;
        if let Err(failure) = login
            && failure.error_code() == Some(CANNOT_CONNECT_NOW)
        {
            return failure;
        }
    }
}
