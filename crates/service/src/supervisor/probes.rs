//! Asks the children whether they are alive, and the databases whether relays have been dropped.
//! Each round asks all concurrently, and has a time limit.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::{HeaderMap, Method, StatusCode};
use pgoutbox_admin::drop::is_copy;
use pgoutbox_admin::token::read_stored_token;
use pgoutbox_net::http_client::LoopbackClient;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::debug;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::directory::RelayText;

const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);
const DATABASE_TIMEOUT: Duration = Duration::from_secs(5);

/// PostgreSQL's SQLSTATE for a database that does not exist.
const NO_SUCH_DATABASE: &str = "3D000";

/// Returns for each child whether it has answered `/livez` with 200. One without an address has
/// not.
pub(super) async fn liveness(
    client: Arc<LoopbackClient>,
    children: Vec<(String, Option<SocketAddr>)>,
) -> Vec<(String, bool)> {
    let mut probes = JoinSet::new();
    for (name, address) in children {
        let client = Arc::clone(&client);
        probes.spawn(async move {
            let Some(address) = address else { return (name, false) };
            let answer = timeout(LIVENESS_TIMEOUT, is_alive(&client, address)).await;
            (name, answer.unwrap_or(false))
        });
    }
    probes.join_all().await
}

async fn is_alive(client: &LoopbackClient, address: SocketAddr) -> bool {
    let response = client.send(address, Method::GET, "/livez", HeaderMap::new(), Bytes::new());
    response.await.is_ok_and(|response| response.status() == StatusCode::OK)
}

/// Returns for each relay whether it has stored state, or `None` if that is unknown.
pub(super) async fn stored_state(
    relays: Vec<(String, Arc<RelayText>)>,
) -> Vec<(String, Option<bool>)> {
    let mut checks = JoinSet::new();
    for (name, text) in relays {
        checks.spawn(async move {
            let has_state = has_stored_state(&name, &text).await;
            (name, has_state)
        });
    }
    checks.join_all().await
}

async fn has_stored_state(name: &str, text: &RelayText) -> Option<bool> {
    match timeout(DATABASE_TIMEOUT, Box::pin(has_own_token(text))).await.ok()? {
        Ok(has_token) => Some(has_token),
        // Dropping a tenant's database drops its slots too.
        Err(failure) if failure.error_code() == Some(NO_SUCH_DATABASE) => Some(false),
        Err(failure) => {
            debug!(relay = name, %failure, "cannot tell whether the relay has been dropped");
            None
        }
    }
}

/// A running relay stores its token with its state, and `drop` deletes both. The token that a
/// copied file finds is its original's.
async fn has_own_token(text: &RelayText) -> Result<bool, Failure> {
    if read_stored_token(&text.source).await?.is_none() {
        return Ok(false);
    }
    match (text.source.postgres(), &text.member) {
        (Some(source), Some(member)) => Ok(!is_copy(source, member).await?),
        _ => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_the_status_200_means_alive() {
        let client = LoopbackClient::new().unwrap();
        for (status, expected) in [("200 OK", true), ("503 Service Unavailable", false)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap());
                }
                assert!(request.starts_with(b"GET /livez "));
                let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            };
            let (answer, ()) = tokio::join!(is_alive(&client, address), serve);
            assert_eq!(answer, expected);
        }
    }
}
