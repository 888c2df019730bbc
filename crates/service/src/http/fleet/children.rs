//! Sends requests to the endpoints of the supervised relays, always with a time limit.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{HeaderMap, Method, Response, StatusCode};
use pgoutbox_net::http_client::LoopbackClient;
use pgoutbox_primitives::failure::Failure;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::fleet_status::MemberView;
use crate::http::CONNECTION_TIMEOUT;
use crate::http::operator::RequestError;
use crate::status::StatusSnapshot;

/// How long a relay has for a page that it serves from memory. Unit tests have no frozen relay, and
/// must pass on a slow host.
const READ_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 1 });

/// How long a relay has for a client's request. It leaves the time to tell the client that no
/// answer came, before the client's connection ends.
const CLIENT_REQUEST_TIMEOUT: Duration =
    CONNECTION_TIMEOUT.saturating_sub(Duration::from_millis(500));

/// How many pages are read at the same time. Without a limit, a few scrapes of hundreds of relays
/// would use up the file descriptors that the supervisor needs to start a child.
const MAX_CONCURRENT_READS: usize = 64;

pub(super) struct ChildEndpoints {
    client: LoopbackClient,
    read_permits: Semaphore,
}

impl ChildEndpoints {
    pub(super) fn new() -> Result<Self, Failure> {
        let read_permits = Semaphore::new(MAX_CONCURRENT_READS);
        Ok(Self { client: LoopbackClient::new()?, read_permits })
    }

    /// Reads a page of a relay without a token. Returns `None` if the relay does not answer.
    pub(super) async fn read(&self, address: Option<SocketAddr>, path: &str) -> Option<Bytes> {
        let address = address?;
        let _permit = self.read_permits.acquire().await.ok()?;
        let request = self.client.send(address, Method::GET, path, HeaderMap::new(), Bytes::new());
        let response = timeout(READ_TIMEOUT, Box::pin(request)).await.ok()?.ok()?;
        (response.status() == StatusCode::OK).then(|| response.into_body())
    }

    /// Reads a page of all `members` concurrently, and returns the answers in their order.
    pub(super) async fn read_all(&self, members: &[MemberView], path: &str) -> Vec<Option<Bytes>> {
        let mut reads = Vec::new();
        for member in members {
            reads.push(self.read(member.address, path));
        }
        join_all(reads).await
    }

    /// Sends a request on behalf of a client. Of the `client_headers`, only the token and the
    /// content type are passed on. `target` is a path with any query.
    pub(super) async fn send_for_client(
        &self,
        member: &MemberView,
        method: Method,
        target: &str,
        client_headers: &HeaderMap,
        body: Bytes,
    ) -> Result<Response<Bytes>, RequestError> {
        let Some(address) = member.address else {
            return Err(unavailable(member, &format!("has no process ({})", member.state.name())));
        };
        let mut headers = HeaderMap::new();
        for name in [AUTHORIZATION, CONTENT_TYPE] {
            if let Some(value) = client_headers.get(&name) {
                headers.insert(name, value.clone());
            }
        }

        let predicament = if method == Method::POST {
            "is not responding, so the outcome of the request is unknown"
        } else {
            "is not responding"
        };
        let request = self.client.send(address, method, target, headers, body);
        match timeout(CLIENT_REQUEST_TIMEOUT, Box::pin(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) | Err(_) => Err(unavailable(member, predicament)),
        }
    }
}

/// Parses the answer to a read of `/status`, if there is one.
pub(super) fn parse_status(answer: Option<Bytes>) -> Option<StatusSnapshot> {
    serde_json::from_slice(&answer?).ok()
}

fn unavailable(member: &MemberView, predicament: &str) -> RequestError {
    let fix = member.problem.as_ref().and_then(|problem| problem.fix.clone());
    let fix = fix.unwrap_or_else(|| "try again; if this persists, read the log".to_owned());
    let failure = Failure::transient(format!("relay `{}` {predicament}", member.name)).fix(fix);
    (StatusCode::SERVICE_UNAVAILABLE, failure)
}
