//! A minimal client of RabbitMQ's management API, with which tests set up virtual hosts, users,
//! exchanges and queues.
//!
//! Each request blocks for a few milliseconds. The client is synchronous so that a fixture can
//! clean up in `Drop`. A `path` is the list of URL segments after `/api`, such as `["queues",
//! vhost, name]`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

/// How long to wait for the broker's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// A client for the management API of one node, which logs in as the administrator `guest`.
#[derive(Clone, Copy, Debug)]
pub struct Management {
    port: u16,
}

impl Management {
    pub fn new(port: u16) -> Self {
        Self { port }
    }

    pub fn port(self) -> u16 {
        self.port
    }

    /// Returns the base URL, for use in a relay's configuration.
    pub fn url(self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Creates or replaces the resource at `path`.
    ///
    /// # Panics
    ///
    /// Panics with the broker's response if the request fails.
    pub fn put(self, path: &[&str], body: &Value) {
        self.request_or_panic("PUT", path, body);
    }

    /// Posts `body` to the resource at `path`, and panics if the request fails.
    pub fn post(self, path: &[&str], body: &Value) {
        self.request_or_panic("POST", path, body);
    }

    /// Returns the resource at `path`, or `None` for any status but 200, as when the resource does
    /// not exist. Panics if the broker is unavailable.
    pub fn get(self, path: &[&str]) -> Option<Value> {
        let (code, body) = self.request("GET", path, "").expect("the management API is down");
        (code == 200).then(|| serde_json::from_str(&body).unwrap())
    }

    /// Returns the JSON response for `path` whatever its status, or `None` if there is none. It
    /// never panics.
    pub fn try_get(self, path: &[&str]) -> Option<Value> {
        let (_code, body) = self.request("GET", path, "").ok()?;
        serde_json::from_str(&body).ok()
    }

    /// Deletes the resource at `path`. A missing resource or an unavailable broker is ignored.
    pub fn delete(self, path: &[&str]) {
        let _ignored = self.request("DELETE", path, "");
    }

    fn request_or_panic(self, method: &str, path: &[&str], body: &Value) {
        let (code, answer) = self
            .request(method, path, &body.to_string())
            .unwrap_or_else(|error| panic!("{method} {path:?}: {error}"));
        assert!((200..300).contains(&code), "{method} {path:?} {body}: {code} {answer}");
    }

    /// Sends one request, and returns the status code and the body. The segments of `path` may
    /// contain any character.
    fn request(self, method: &str, path: &[&str], body: &str) -> std::io::Result<(u16, String)> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;

        let path: String = path.iter().map(|part| format!("/{}", percent_encode(part))).collect();
        let login = BASE64_STANDARD.encode("guest:guest");
        // With HTTP/1.0, the response is not chunked, and ends when the connection closes.
        let request = format!(
            "{method} /api{path} HTTP/1.0\r\nHost: localhost\r\nAuthorization: Basic {login}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes())?;

        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
        // The status line looks like `HTTP/1.0 200 OK`. A malformed response gets the code 0, which
        // is not a success.
        let code = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
        Ok((code, body.to_owned()))
    }
}

/// Percent-encodes one component of a URL.
pub fn percent_encode(part: &str) -> String {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
    let encode_byte = |byte: u8| {
        if is_unreserved(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }
    };
    part.bytes().map(encode_byte).collect()
}
