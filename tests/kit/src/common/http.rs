//! Provides a minimal HTTP client for local servers, such as a relay's endpoint, a schema registry
//! or Kafka Connect. Each function returns the status code and the body of the response, or `None`
//! if the server does not answer. Requests carry [`TOKEN`], unless the caller names another.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The variable with which a test build of the relay takes [`TOKEN`] as the token that it keeps in
/// memory. Commands still use the stored one.
pub const TOKEN_VARIABLE: &str = "PGOUTBOX_TEST_TOKEN";
pub const TOKEN: &str = "token-of-the-tests";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends `GET path`, with a timeout.
pub async fn get(port: u16, path: &str) -> Option<(u16, String)> {
    timeout(REQUEST_TIMEOUT, exchange(port, "GET", path, "")).await.ok()?
}

/// Sends `POST path` with a JSON body, with a timeout.
pub async fn post(port: u16, path: &str, json: &str) -> Option<(u16, String)> {
    timeout(REQUEST_TIMEOUT, exchange(port, "POST", path, json)).await.ok()?
}

/// Sends a request with any method, without a timeout. `json` is its body, and may be empty.
pub async fn exchange(port: u16, method: &str, path: &str, json: &str) -> Option<(u16, String)> {
    exchange_with_token(port, Some(TOKEN), method, path, json).await
}

/// Like [`exchange`], with another bearer token or none.
pub async fn exchange_with_token(
    port: u16,
    token: Option<&str>,
    method: &str,
    path: &str,
    json: &str,
) -> Option<(u16, String)> {
    let authorization = token.map_or_default(|token| format!("Authorization: Bearer {token}\r\n"));
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
    // With HTTP/1.0, the response is not chunked, and its body ends when the connection closes.
    let request = format!(
        "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\n\
         {authorization}Content-Length: {}\r\n\r\n{json}",
        json.len()
    );
    stream.write_all(request.as_bytes()).await.ok()?;

    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    let code = head.split(' ').nth(1)?.parse().ok()?;
    Some((code, body.to_owned()))
}
