//! Provides a shared Tokio runtime, on which synchronous tests call asynchronous clients.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::Runtime;

use super::Result;

pub static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

pub fn pause_ms(milliseconds: u64) {
    RUNTIME.block_on(async { tokio::time::sleep(Duration::from_millis(milliseconds)).await });
}

/// Blocks until `request` completes. It fails instead of hanging if the server never answers.
pub fn wait<T, E: std::fmt::Debug>(
    request: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T> {
    let with_timeout = async { tokio::time::timeout(REQUEST_TIMEOUT, request).await };
    let response = RUNTIME.block_on(with_timeout)?;
    Ok(response.map_err(|error| format!("{error:?}"))?)
}
