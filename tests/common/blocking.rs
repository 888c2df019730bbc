//! A runtime for tests whose threads block on asynchronous clients.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::Runtime;

use super::Result;

pub(crate) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

pub(crate) fn pause(milliseconds: u64) {
    RUNTIME.block_on(async { tokio::time::sleep(Duration::from_millis(milliseconds)).await });
}

/// Runs a request, failing instead of hanging if the server never answers.
pub(crate) fn wait<T, E: std::fmt::Debug>(
    request: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T> {
    let limited = async { tokio::time::timeout(Duration::from_secs(120), request).await };
    Ok(RUNTIME.block_on(limited)?.map_err(|error| format!("{error:?}"))?)
}
