//! Builds the webhook sink's HTTP client, after testing that the receiver or its proxy can be
//! reached. The test sends no request to the receiver.

use std::time::Duration;

use hyper_util::client::proxy::matcher::Matcher;
use pgoutbox_config::{EndpointConfig, HttpSinkConfig, TlsFiles, http_address};
use pgoutbox_net::http_client::{
    RenewedPool, USER_AGENT, is_localhost, proxy_for, root_cause_message,
};
use pgoutbox_net::tls;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::request::Connector;
use reqwest::Client;
use reqwest::redirect::Policy;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::HttpConnection;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a TLS alert after the handshake. With TLS 1.3, a server rejects a client
/// certificate only then.
const ALERT_TIMEOUT: Duration = Duration::from_millis(200);
pub const CONNECT_FIX: &str = "check the sink's `url`, and that the receiver is running";

pub(super) struct HttpConnector(pub HttpSinkConfig);

impl Connector for HttpConnector {
    type Connection = HttpConnection;

    fn concurrency(&self) -> usize {
        self.0.concurrency
    }

    fn request_timeout(&self) -> Duration {
        self.0.timeout
    }

    async fn connect(&self) -> Result<HttpConnection, Failure> {
        let EndpointConfig { address, tls, .. } = &self.0.endpoint;
        Ok(HttpConnection { pool: open_pool(address, tls).await?, config: self.0.clone() })
    }
}

/// Tests that the origin `address` can be reached, and builds a client for it that follows no
/// redirects.
#[boxed]
pub async fn open_pool(address: &str, tls_settings: &TlsFiles) -> Result<RenewedPool, Failure> {
    let is_https = !address.starts_with("http:");
    let tls = tls::http_client_config(tls_settings, is_https)?;

    // The environment can name a proxy, as in `HTTPS_PROXY`. A receiver on this machine bypasses
    // it, because a proxy on another host would connect to its own loopback address.
    let configured_proxy = address.parse().ok().and_then(|url| proxy_for(&url));
    let proxy = match configured_proxy {
        Some(_) if is_localhost(address) => None,
        proxy => proxy,
    };
    let is_direct = proxy.is_none();
    // `proxy` is only a `host:port`. Prefix it with `http://`, so that `test_peer` starts no TLS with
    // the proxy.
    let peer = proxy.map_or_else(|| address.to_owned(), |proxy| format!("http://{proxy}"));
    timeout(CONNECT_TIMEOUT, test_peer(address, tls_settings, &peer))
        .await
        .map_err(|_| cannot_connect(&peer, "timed out"))??;

    let build = move || {
        let client = Client::builder()
            .tls_backend_preconfigured(tls.clone())
            .user_agent(USER_AGENT)
            .redirect(Policy::none())
            .connect_timeout(CONNECT_TIMEOUT);
        if is_direct { client.no_proxy().build() } else { client.build() }
    };
    RenewedPool::new(Box::new(build))
        .map_err(|error| cannot_connect(address, &root_cause_message(&error)))
}

/// Connects to `peer`, which is `address` or its proxy, and tests the TLS handshake or the proxy's
/// tunnel if there is one.
async fn test_peer(address: &str, tls_settings: &TlsFiles, peer: &str) -> Result<(), Failure> {
    // An unparsable address yields a URI without a host, which the next statement rejects.
    let url = peer.parse().unwrap_or_default();
    let (is_tls, host, port) =
        http_address(&url).ok_or_else(|| cannot_connect(peer, "invalid address"))?;
    let socket = TcpStream::connect((host, port))
        .await
        .map_err(|error| cannot_connect(peer, &error.to_string()))?;
    if !is_tls {
        return test_tunnel(address, peer, socket).await;
    }

    let mut stream = tls::connect(tls_settings, "the receiver", host, socket).await?;
    if let Ok(Err(error)) = timeout(ALERT_TIMEOUT, stream.read_u8()).await
        && let Some(failure) =
            tls::as_tls_failure(&error, format!("`{peer}` closed the TLS connection"))
    {
        return Err(failure);
    }
    Ok(())
}

/// Tests that the proxy `peer` grants a `CONNECT` tunnel to `address`. It does nothing unless
/// `address` uses HTTPS through a plain HTTP proxy.
async fn test_tunnel(address: &str, peer: &str, mut socket: TcpStream) -> Result<(), Failure> {
    let url: hyper::Uri = address.parse().unwrap_or_default();
    let needs_tunnel = url.scheme_str() == Some("https");
    let proxy = Matcher::from_env()
        .intercept(&url)
        .filter(|it| needs_tunnel && it.uri().scheme_str() == Some("http"));
    let Some((proxy, host)) = proxy.zip(url.host()) else { return Ok(()) };

    let target = format!("{host}:{}", url.port_u16().unwrap_or(443));
    let login = proxy.basic_auth().and_then(|it| it.to_str().ok());
    let login = login.map_or_else(String::new, |it| format!("Proxy-Authorization: {it}\r\n"));
    let request = format!(
        "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: {USER_AGENT}\r\n{login}\r\n"
    );

    // The status line is read only up to the end of the status code.
    let mut line = [0; "HTTP/1.1 200".len()];
    let connection_lost = |error: std::io::Error| cannot_connect(peer, &error.to_string());
    socket.write_all(request.as_bytes()).await.map_err(connection_lost)?;
    socket.read_exact(&mut line).await.map_err(connection_lost)?;
    let is_status_2xx = matches!(line, [.., b'2', _, _]);
    if is_status_2xx {
        return Ok(());
    }

    let message =
        format!("the proxy `{peer}` refused a tunnel to `{target}`: {}", line.escape_ascii());
    Err(Failure::transient(message)
        .code("connect")
        .fix("check the proxy's rules and login, or add the receiver's host to `NO_PROXY`"))
}

pub fn cannot_connect(address: &str, reason: &str) -> Failure {
    Failure::transient(format!("cannot connect to `{address}`: {reason}"))
        .code("connect")
        .fix(CONNECT_FIX)
}
