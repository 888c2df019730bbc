//! Sends plain HTTP requests to other processes of this host, as a supervisor does to its relays.

use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::{HeaderMap, Method, Response};
use pgoutbox_config::TlsFiles;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use reqwest::{Body, Client};

use super::HttpResult;
use super::clients::HttpOptions;
use super::error::{HttpError, root_cause_message};
use super::transport::MAX_RESPONSE_BODY_BYTES;
use crate::tls;

/// One client for any number of local servers. It uses no proxy, follows no redirect, repeats no
/// request, and leaves the time limit to its caller.
#[derive(Debug)]
pub struct LoopbackClient(Client);

impl LoopbackClient {
    pub fn new() -> Result<Self, Failure> {
        // `reqwest` needs a TLS configuration even for plain HTTP.
        let is_https = false;
        let tls = tls::http_client_config(&TlsFiles::default(), is_https)?;
        let builder = HttpOptions::default().client_builder(&tls).pool_max_idle_per_host(0);
        let client = builder
            .build()
            .map_err(|error| Failure::definite("cannot create an HTTP client").cause(error))?;
        Ok(Self(client))
    }

    /// Sends a request, and reads the whole response. `target` is a path with any query.
    #[boxed]
    pub async fn send(
        &self,
        address: SocketAddr,
        method: Method,
        target: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> HttpResult {
        // The slash ends the URL's host, so that no target can select another one.
        let url = format!("http://{address}/{}", target.strip_prefix('/').unwrap_or(target));
        let request = self.0.request(method, url).headers(headers).body(body);
        let response = Box::pin(request.send()).await;
        let response =
            response.map_err(|error| HttpError::ConnectionLost(root_cause_message(&error)))?;

        let (head, body) = Response::<Body>::from(response).into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BODY_BYTES).collect().await;
        let body = body.map_err(|error| HttpError::Unreadable(root_cause_message(&*error)))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}
