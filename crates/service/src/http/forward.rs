//! Sends an operator's request to the active instance, whether that is this one or another.

use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::control::{ParkedAnswer, ParkedRequest, REQUEST_TIMEOUT};
use pgoutbox_relay::instances::ACTIVE_ENTRY_TIMEOUT;
use pgoutbox_relay::ownership::Ownership;
use tokio::time::{Instant, timeout};

use crate::status::Status;

/// Forwards `request` if another instance is active and the backend supports forwarding, in which
/// case `status` has a `forwarder`. Otherwise passes it to this instance's relay, or fails if that
/// is a standby. `client` is the address from which the request came.
pub(super) async fn send_to_active_instance(
    status: &Status,
    request: ParkedRequest,
    client: String,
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
            let journal = status.journal.clone();
            let task = tokio::spawn(async move {
                let answer = Box::pin(forwarder.forward(&request, &client, received_at)).await?;
                request.log_outcome(answer, Some(&client), &journal);
                Ok::<_, Failure>(answer)
            });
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
    let requests = status.requests.for_client(Some(client));
    requests.send_request_until(request, received_at + REQUEST_TIMEOUT).await
}
