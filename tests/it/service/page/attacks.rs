//! What somebody else's page or machine can do with the endpoint: nothing.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{address, scene};
use crate::support::{Browser, Relay, Settings};

const JSON: &str = "Content-Type: application/json";
const HOME: &str = "Host: localhost";
const SKIP: &str = r#"{"skip": {"filter": {"all": true}, "reason": "mine", "by": ""}}"#;

/// The whole answer to a request with these lines in its head.
async fn send(settings: &Settings, first: &str, head: &[&str], body: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", settings.http_port())).await.unwrap();
    let head = head.join("\r\n");
    let length = body.len();
    let request = format!("{first} HTTP/1.1\r\n{head}\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_from_elsewhere_reads_or_changes_anything() {
    let (database, settings) = scene("attacks").await;
    let _relay = Relay::streaming(&settings).await;
    database.insert("invoice", "a", 1).await;
    database.wait_parked([1]).await;
    // A name that its owner has pointed at this machine: for a browser that is the same site.
    let rebound = "Host: evil.example:7432";
    let stranger = "Origin: http://evil.example";
    for (what, first, head, body, code) in [
        ("DNS rebinding", "GET /page.json", &[rebound][..], "", 403),
        ("DNS rebinding", "POST /parked", &[rebound, JSON], SKIP, 403),
        ("DNS rebinding", "POST /check", &[rebound, JSON], "{}", 403),
        ("a form", "POST /parked", &[HOME, "Content-Type: text/plain"], SKIP, 415),
        ("a form", "POST /check", &[HOME], "{}", 415),
        ("a script", "POST /parked", &[HOME, JSON, stranger], SKIP, 403),
        ("a frame", "POST /parked", &[HOME, JSON, "Origin: null"], SKIP, 403),
        ("an image", "POST /check", &[HOME, JSON, "Sec-Fetch-Site: cross-site"], "{}", 403),
        ("whether it may", "OPTIONS /parked", &[HOME, stranger], "", 405),
        ("a header in the path", "GET /%0d%0aSet-Cookie:%20a=b", &[HOME], "", 404),
        ("the page itself", "GET /page.json", &[HOME], "", 200),
    ] {
        let answer = send(&settings, first, head, body).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {code}")), "{what}: {first}: {answer}");
        let answer = answer.to_lowercase();
        assert!(!answer.contains("set-cookie") && !answer.contains("access-control"), "{answer}");
        assert!(
            answer.contains("frame-ancestors 'none'") && answer.contains("nosniff"),
            "{answer}"
        );
    }
    assert_eq!(database.parked("parked").await, [1]);
}

/// With a token in the configuration, even looking needs it. It is typed once.
#[tokio::test(flavor = "multi_thread")]
async fn with_a_token_the_page_shows_nothing_without_it() {
    let (database, settings) = scene("token").await;
    let settings = settings.with("http.token", "open-sesame");
    let _relay = Relay::streaming(&settings).await;
    database.insert("invoice", "a", 1).await;
    database.wait_parked([1]).await;
    for head in [&[HOME][..], &[HOME, "Authorization: Bearer open-barley"]] {
        let answer = send(&settings, "GET /page.json", head, "").await;
        assert!(answer.starts_with("HTTP/1.1 401") && !answer.contains("has been"), "{answer}");
    }

    let mut browser = Browser::start().await;
    browser.open(&address(&settings)).await;
    browser.wait_for("#question", &["Token required"]).await;
    browser.write("open-barley").await;
    browser.click("#question [type=submit]").await;
    browser.wait_for("#question .error", &["http.token"]).await;
    browser.evaluate("document.querySelector('#question input').select()").await;
    browser.write("open-sesame").await;
    browser.click("#question [type=submit]").await;
    browser.wait_for("#parked li", &["1 event has been parked"]).await;

    browser.click("#parked [data-key^=skip]").await;
    browser.wait_for("#question", &["Skip this event?"]).await;
    browser.write("<b>not needed</b>").await;
    browser.click("#question [type=submit]").await;
    browser.wait_for("#parked", &["Nothing is parked"]).await;
    browser.wait_for("#happened", &["skipped 1 event: <b>not needed</b>"]).await;
    assert_eq!(database.parked("skipped").await, [1]);
}
