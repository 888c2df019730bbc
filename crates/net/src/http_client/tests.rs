//! Tests the HTTP client against mock servers on loopback. Proxies are tested in `tests/it`, where
//! a process has its own environment.
//!
//! In these tests, `hush` stands for a secret, and the `So` in a status line is an arbitrary reason
//! phrase.

mod reuse;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::Secret;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::*;

const NO_TOKEN: Option<&str> = None;

/// A mock server that records the requests. It sends its responses in order, and then repeats the
/// last one.
struct Server {
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// Starts a server whose responses have no body. Each response is a status, optionally followed
    /// by header lines.
    async fn start(responses: &[&str]) -> Self {
        Self::with_body(responses, 0).await
    }

    /// Starts a server whose responses have a body of `length` bytes.
    async fn with_body(responses: &[&str], length: usize) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let responses: Vec<String> = responses.iter().map(|&it| it.to_owned()).collect();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&requests);
        tokio::spawn(async move {
            let last_forever = responses.last().into_iter().cycle();
            for response in responses.iter().chain(last_forever) {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                // The first byte tells a GET, which ends after its headers, from a POST, whose body
                // is always `{}`.
                let end: &[u8] = if stream.read_u8().await.unwrap() == b'G' {
                    request.push(b'G');
                    b"\r\n\r\n"
                } else {
                    request.push(b'P');
                    b"\r\n\r\n{}"
                };
                while !request.ends_with(end) {
                    request.push(stream.read_u8().await.unwrap());
                }
                seen.lock().push(String::from_utf8(request).unwrap());
                let head = format!(
                    "HTTP/1.1 {response}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
                );
                stream.write_all((head + &"x".repeat(length)).as_bytes()).await.ok();
            }
        });
        Self { url, requests }
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }
}

/// Sends a GET or POST request through a [`Peer`], and returns the status, or the error in both its
/// `Display` and `Debug` forms. It ignores any proxy in the environment of the test run.
async fn send_request(url: &str, token: Option<&str>, method: Method) -> Result<u16, String> {
    let credentials = token.map(|token| Credentials::Token(Secret::new(token)));
    let tls = TlsFiles::default();
    let name_in_errors = "it";
    let peer = Peer { url, name: name_in_errors, credentials: credentials.as_ref(), tls: &tls };
    let json = Bytes::from_static(b"{}");
    let content =
        if method == Method::POST { RequestBody::Json(&json) } else { RequestBody::Nothing };
    let may_use_proxy = false;
    let extra_path = "";
    let answer = peer.request(extra_path, content, may_use_proxy, is_temporary).await;
    answer.map(|it| it.status().as_u16()).map_err(|error| format!("{error} {error:?}"))
}

#[test]
fn reserved_characters_in_a_url_component_are_percent_encoded() {
    assert_eq!(encode_url_component("/"), "%2F");
    assert_eq!(encode_url_component("shop a\u{e9}%-_.~"), "shop%20a%C3%A9%25-_.~");
}

#[test]
fn a_path_goes_before_the_query() {
    for (base, path, expected) in [
        ("http://a/am?tenant=b/", "/api", "http://a/am/api?tenant=b/"),
        ("http://a/am/", "/queues/%2F?columns=x,y", "http://a/am/queues/%2F?columns=x,y"),
        ("http://a?k=1", "/b?c=2", "http://a/b?k=1&c=2"),
        ("https://a/hook/?k=1", "", "https://a/hook/?k=1"),
    ] {
        assert_eq!(join_url(base, path).unwrap().as_str(), expected);
    }
}

#[test]
fn loopback_is_recognized_in_every_form() {
    for host in ["localhost", "127.0.0.2", "[::1]", "0.0.0.0", "[::ffff:127.0.0.1]"] {
        assert!(is_localhost(&format!("http://{host}:7432")), "{host}");
    }
    assert!(!is_localhost("http://relay-1:7432"));
}

#[tokio::test]
async fn temporary_statuses_are_retried_twice() {
    let server = Server::start(&["429 So", "502 So", "200 OK"]).await;
    assert_eq!(send_request(&server.url, NO_TOKEN, Method::POST).await, Ok(200));
    assert!(server.requests()[2].contains("user-agent: pgoutbox/"));
    for (status, attempts) in [(500, 3), (404, 1)] {
        let server = Server::start(&[&format!("{status} So")]).await;
        assert_eq!(send_request(&server.url, NO_TOKEN, Method::GET).await, Ok(status));
        assert_eq!(server.requests().len(), attempts);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_waited_for_unless_it_is_long() {
    // The client waits for a short `Retry-After` before each of its two retries. It does not retry
    // at all if the value exceeds its longest backoff, as 6 s does.
    for (retry_after, total_seconds) in [("3", 6), ("6", 0), ("Tue, 31 Dec 2999 23:59:59 GMT", 0)] {
        let attempt = || async move {
            let response = Response::builder().status(429).header("retry-after", retry_after);
            Ok(response.body(Bytes::new()).unwrap())
        };
        let start = Instant::now();
        retry::with_retries(attempt, is_temporary).await.unwrap();
        assert_eq!(start.elapsed(), Duration::from_secs(total_seconds), "{retry_after}");
    }
}

#[tokio::test]
async fn a_post_to_a_relay_and_a_503_from_it_are_not_retried() {
    // A relay reports its own state with a 503, and a failed POST may still have been applied. Only
    // the GET that gets a 502 is retried.
    for (response, is_post, attempts) in
        [("503 So", false, 1), ("502 So", false, 3), ("503 So", true, 1), ("502 So", true, 1)]
    {
        let server = Server::start(&[response]).await;
        let relay = RelayPeer { url: server.url.clone(), ..RelayPeer::default() };
        match is_post {
            true => relay.post_json("/parked", "{}".into()).await.unwrap(),
            false => relay.get("/status").await.unwrap(),
        };
        assert_eq!(server.requests().len(), attempts, "{response} {is_post}");
    }
}

#[tokio::test]
async fn credentials_and_the_body_follow_a_redirect_within_the_origin() {
    let server = Server::start(&["307 So\r\nLocation: /new", "200 OK"]).await;
    assert_eq!(send_request(&server.url, Some("hush"), Method::POST).await, Ok(200));
    let second = &server.requests()[1];
    assert!(second.starts_with("POST /new ") && second.contains("Bearer hush"), "{second}");
}

#[tokio::test]
async fn another_origin_gets_neither_credentials_nor_the_first_url() {
    let other = Server::start(&["200 OK"]).await;
    let first = Server::start(&[&format!("302 So\r\nLocation: {}/secret", other.url)]).await;
    let url = format!("{}/hush?hush", first.url);
    let error = send_request(&url, Some("hush"), Method::GET).await.unwrap_err();
    assert!(
        error.contains("never sent to another origin") && error.contains(&other.url),
        "{error}"
    );
    assert!(!error.contains("hush") && !error.contains("secret"), "{error}");
    assert!(other.requests().is_empty());

    // Without credentials, the redirect is followed, and no `Referer` header reveals the first URL.
    assert_eq!(send_request(&url, NO_TOKEN, Method::GET).await, Ok(200));
    assert!(!other.requests()[0].contains("hush"));
}

#[tokio::test]
async fn redirects_that_drop_the_body_or_loop_or_leave_tls_are_errors() {
    // A 302 would turn the POST into a GET without its body. A GET follows it, but gets the same
    // redirect again and again.
    let server = Server::start(&["302 So\r\nLocation: /login"]).await;
    assert!(
        send_request(&server.url, NO_TOKEN, Method::POST)
            .await
            .unwrap_err()
            .contains("drop the request body")
    );
    assert!(
        send_request(&server.url, NO_TOKEN, Method::GET)
            .await
            .unwrap_err()
            .contains("too many redirects")
    );

    // The mock server has no TLS, so ask the redirect policy directly. It takes the URLs requested
    // so far, and the redirect's target.
    let [tls, plain] = ["https://a", "http://a"].map(|url| Url::parse(url).unwrap());
    let is_get = true;
    let has_credentials = false;
    let refusal =
        redirect::refusal_reason(is_get, has_credentials, StatusCode::FOUND, &[tls], &plain);
    assert_eq!(refusal, Some("it would leave TLS"));
}

#[tokio::test]
async fn errors_name_the_cause_and_no_secret() {
    let large = Server::with_body(&["200 OK"], transport::MAX_RESPONSE_BODY_BYTES + 1).await;
    // `what` is not a valid status, so the client cannot parse this response.
    let garbled = Server::start(&["what"]).await;
    // Nothing listens on port 1. A socket that is only bound would not refuse connections on macOS.
    let closed = "http://127.0.0.1:1".to_owned();
    for (url, token, expected) in [
        (&large.url, "hush", "length limit exceeded"),
        (&garbled.url, "hush", "the connection was lost"),
        (&closed, "hush", "cannot connect: Connection refused"),
        (&closed, "hush\n", "invalid in an HTTP header"),
    ] {
        let error =
            send_request(&format!("{url}/hush?hush"), Some(token), Method::GET).await.unwrap_err();
        assert!(error.contains(expected) && !error.contains("hush"), "{error}");
    }
}
