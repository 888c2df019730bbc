//! Builds the client, and tests the connection without sending a request.

use std::time::Duration;

use reqwest::Client;
use reqwest::redirect::Policy;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::HttpConnection;
use crate::config::{EndpointConfig, HttpSinkConfig, http_address};
use crate::net::http_client::{USER_AGENT, is_this_host, proxy_for, reason};
use crate::net::tls;
use crate::primitives::failure::Failure;
use crate::sink::request::Connector;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// With TLS 1.3, a server rejects a client certificate only after the handshake.
const ALERT_TIMEOUT: Duration = Duration::from_millis(200);

pub(super) struct HttpConnector(pub HttpSinkConfig);

impl Connector for HttpConnector {
    type Connection = HttpConnection;

    fn concurrency(&self) -> usize {
        self.0.concurrency
    }

    async fn connect(&self) -> Result<HttpConnection, Failure> {
        let EndpointConfig { address, tls: files, .. } = &self.0.endpoint;
        let tls = match tls::client_config(files) {
            Err(_) if address.starts_with("http:") => tls::trusting_nobody()?,
            tls => tls?,
        };
        let mut client = Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent(USER_AGENT)
            .redirect(Policy::none())
            .connect_timeout(CONNECT_TIMEOUT);
        let proxy =
            address.parse().ok().and_then(|url| proxy_for(&url)).filter(|_| !is_this_host(address));
        if proxy.is_none() {
            client = client.no_proxy();
        }
        let peer = proxy.map_or_else(|| address.clone(), |proxy| format!("http://{proxy}"));
        timeout(CONNECT_TIMEOUT, self.probe(&peer))
            .await
            .map_err(|_| unreachable(&peer, "timed out"))??;
        let client = client.build().map_err(|error| unreachable(address, &reason(&error)))?;
        Ok(HttpConnection { client, config: self.0.clone() })
    }
}

impl HttpConnector {
    async fn probe(&self, peer: &str) -> Result<(), Failure> {
        let url = peer.parse().unwrap_or_default();
        let (is_tls, host, port) =
            http_address(&url).ok_or_else(|| unreachable(peer, "invalid address"))?;
        let socket = TcpStream::connect((host, port))
            .await
            .map_err(|error| unreachable(peer, &error.to_string()))?;
        if !is_tls {
            return Ok(());
        }
        let mut stream = tls::connect(&self.0.endpoint.tls, "the receiver", host, socket).await?;
        let error = timeout(ALERT_TIMEOUT, stream.read_u8()).await.ok().and_then(Result::err);
        error
            .and_then(|it| tls::refusal(&it, format!("`{peer}` closed the TLS connection")))
            .map_or(Ok(()), Err)
    }
}

pub(super) fn unreachable(address: &str, reason: &str) -> Failure {
    Failure::transient(format!("cannot connect to `{address}`: {reason}"))
        .code("connect")
        .fix("check the sink's `url`, and that the receiver is running")
}
