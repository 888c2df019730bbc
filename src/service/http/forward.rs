//! Sends an operator's request to the active instance, whether that is this one or another.

use tokio::time::{Instant, timeout};

use crate::primitives::failure::Failure;
use crate::relay::control::{ParkedAnswer, ParkedRequest, REQUEST_TIMEOUT};
use crate::relay::instances::ACTIVE_ENTRY_TIMEOUT;
use crate::relay::ownership::Ownership;
use crate::service::status::Status;

/// Forwards `request` if another instance is active and the backend supports forwarding, in which
/// case `status` has a `forwarder`. Otherwise passes it to this instance's relay, or fails if that
/// is a standby.
pub(super) async fn send_to_active_instance(
    status: &Status,
    request: ParkedRequest,
) -> Result<ParkedAnswer, Failure> {
    let received_at = Instant::now();
    let instances = &status.instances;
    if let Some(forwarder) = status.forwarder.clone() {
        // If another process has the stream, its entry should appear soon.
        if instances.ownership().is_waiting() {
            drop(timeout(ACTIVE_ENTRY_TIMEOUT, instances.wait_for_other_active()).await);
        }
        if !instances.ownership().is_owner() && instances.roster().active().is_some() {
            // A request is forwarded through a row in the database. The task continues if the
            // client disconnects, so that it still frees that row.
            let task =
                tokio::spawn(
                    async move { Box::pin(forwarder.forward(&request, received_at)).await },
                );
            return task
                .await
                .map_err(|error| Failure::transient("the outcome is unknown").cause(error))?;
        }
    }

    if let Ownership::Standby { holder } = instances.ownership() {
        let mut message = format!("this relay is in standby: the source is held by {holder}");
        if status.forwarder.is_some() {
            message += ", which takes no forwarded requests; it may still be starting";
        }
        return Err(Failure::transient(message)
            .fix("send the request to the active relay: `--relay http://HOST:PORT`"));
    }
    status.requests.send_request_until(request, received_at + REQUEST_TIMEOUT).await
}
