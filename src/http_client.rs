//! Single HTTP requests, each on a connection of its own: to a relay, to RabbitMQ's management API, to schema
//! registries, and to the receivers of alerts.
//!
//! No error here shows an address, because it may contain a secret. Callers know what they may show.

use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderName, HeaderValue};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::config::{Credentials, TlsFiles, http_address};
use crate::failure::Failure;
use crate::tls;

/// For the head of an answer, and again for its body.
const PATIENCE: Duration = Duration::from_secs(10);

/// Longest answer that is read, in bytes.
const MAX_ANSWER: usize = 32 << 20;

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("the URL is not valid")]
    Url,
    #[error(
        "the username, password or token contains characters that are invalid in an HTTP header"
    )]
    Credentials,
    #[error("cannot connect")]
    Connect(#[source] io::Error),
    #[error("{0}")]
    Tls(Failure),
    #[error("the connection was lost")]
    Lost(#[source] hyper::Error),
    #[error("no response within {} s", PATIENCE.as_secs())]
    Silent,
    #[error("the response did not complete within {} s", PATIENCE.as_secs())]
    Endless,
    /// It breaks off, or is too long.
    #[error("cannot read the response: {0}")]
    Unreadable(Box<dyn std::error::Error + Send + Sync>),
}

/// A server, and how to be let in.
#[derive(Clone, Copy, Debug)]
pub struct Peer<'a> {
    /// `http://host:port/path` or `https://…`.
    pub url: &'a str,
    /// What messages about TLS call it.
    pub name: &'a str,
    pub credentials: Option<&'a Credentials>,
    /// Files for `https`; read at every connection.
    pub tls: &'a TlsFiles,
}

impl Peer<'_> {
    /// The answer for `path`, which is appended to the URL; any status counts as an answer.
    pub async fn get(&self, path: &str) -> Result<Response<Bytes>, HttpError> {
        self.exchange(Method::GET, path, &[], Bytes::new()).await
    }

    /// The answer to a JSON document that is sent to `path`, as with [`Peer::get`].
    pub async fn post_json(&self, path: &str, json: Bytes) -> Result<Response<Bytes>, HttpError> {
        self.exchange(Method::POST, path, &[(CONTENT_TYPE, "application/json")], json).await
    }

    /// The answer to any request.
    pub async fn exchange(
        &self,
        method: Method,
        path: &str,
        headers: &[(HeaderName, &str)],
        body: Bytes,
    ) -> Result<Response<Bytes>, HttpError> {
        let answer = timeout(PATIENCE, self.begin(method, path, headers, body));
        let (head, body) = answer.await.map_err(|_| HttpError::Silent)??.into_parts();
        let body = timeout(PATIENCE, Limited::new(body, MAX_ANSWER).collect()).await;
        let body = body.map_err(|_| HttpError::Endless)?.map_err(HttpError::Unreadable)?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    async fn begin(
        &self,
        method: Method,
        path: &str,
        headers: &[(HeaderName, &str)],
        body: Bytes,
    ) -> Result<Response<Incoming>, HttpError> {
        let url: Uri = format!("{}{path}", self.url).parse().map_err(|_| HttpError::Url)?;
        let (is_tls, host, port) = http_address(&url).ok_or(HttpError::Url)?;
        let mut request = self.request(&url)?.method(method);
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        let request = request.body(Full::new(body)).map_err(|_| HttpError::Credentials)?;
        let socket = TcpStream::connect((host, port)).await.map_err(HttpError::Connect)?;
        if is_tls {
            let socket = tls::connect(self.tls, self.name, host, socket).await;
            send(socket.map_err(HttpError::Tls)?, request).await
        } else {
            send(socket, request).await
        }
    }

    fn request(&self, url: &Uri) -> Result<Builder, HttpError> {
        let request = Request::builder()
            .uri(url.path_and_query().map_or_else(String::new, ToString::to_string))
            .header(HOST, url.authority().map_or("", |authority| authority.as_str()))
            .header(ACCEPT, "application/json");
        Ok(match self.credentials {
            Some(credentials) => request.header(AUTHORIZATION, authorization(credentials)?),
            None => request,
        })
    }
}

/// `text` as one segment of a path.
pub fn path_segment(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~') {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

fn authorization(credentials: &Credentials) -> Result<HeaderValue, HttpError> {
    let text = match credentials {
        Credentials::Password { username, password } => {
            format!("Basic {}", STANDARD.encode(format!("{username}:{}", password.expose())))
        }
        Credentials::Token(token) => format!("Bearer {}", token.expose()),
    };
    let mut value = HeaderValue::try_from(text).map_err(|_| HttpError::Credentials)?;
    value.set_sensitive(true);
    Ok(value)
}

async fn send(
    socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, HttpError> {
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(socket)).await.map_err(HttpError::Lost)?;
    // It ends after this one exchange, or when the answer is dropped unread.
    tokio::spawn(connection);
    sender.send_request(request).await.map_err(HttpError::Lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_one_segment_whatever_is_in_it() {
        assert_eq!(path_segment("/"), "%2F");
        assert_eq!(path_segment("shop a\u{e9}%"), "shop%20a%C3%A9%25");
    }
}
