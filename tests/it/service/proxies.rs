//! Outgoing HTTP and the proxy variables.

use std::process::Stdio;

use serde_json::json;
use tokio::process::Command;

use crate::support::{Certificates, HttpMock, free_port};

/// All that a command prints, with only these variables set.
async fn printed(words: &[&str], receiver: &str, environment: &[(&str, &str)]) -> String {
    let config = json!({
        "source": {"postgres": {"url": "postgres://relay@127.0.0.1/unused"}},
        "sinks": {"out": {"stdout": {}}},
        "alerts": {"alertmanager": receiver},
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, config.to_string()).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgoutbox"));
    command.args(words).arg("-c").arg(file.path()).stdin(Stdio::null());
    command.env_clear().env("PGOUTBOX_LOG", "trace").envs(environment.iter().copied());
    let output = command.output().await.unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[tokio::test]
async fn requests_use_the_proxy_unless_the_host_is_exempt() {
    let accept = |_: &str| (200, String::new());
    let server = HttpMock::start(accept).await;
    let proxy = HttpMock::start(accept).await;
    let receiver = format!("{}/am?tenant=a", server.url);
    let through = ("http_proxy", &*proxy.url);

    printed(&["alerts", "test"], &receiver, &[through]).await;
    let expected = format!("POST {}/am/api/v2/alerts?tenant=a ", server.url);
    assert!(proxy.take_requests()[0].starts_with(&expected));
    assert!(server.take_requests().is_empty());

    printed(&["alerts", "test"], &receiver, &[through, ("NO_PROXY", "127.0.0.0/8")]).await;
    assert!(server.take_requests()[0].starts_with("POST /am/api/v2/alerts?tenant=a "));

    printed(&["status", "--url", &server.url], &receiver, &[through]).await;
    assert!(server.take_requests()[0].starts_with("GET /status "));
    assert!(proxy.take_requests().is_empty());
}

#[tokio::test]
async fn a_request_that_the_proxy_fails_is_sent_directly_with_a_warning() {
    let server = HttpMock::start(|_| (200, String::new())).await;
    let refusing = HttpMock::start(|_| (403, String::new())).await;
    let failing = HttpMock::start(|_| (502, String::new())).await;
    for proxy in [&refusing.url, &failing.url, &format!("http://127.0.0.1:{}", free_port())] {
        let text = printed(&["alerts", "test"], &server.url, &[("http_proxy", proxy)]).await;
        assert!(text.contains("add the host to `NO_PROXY`"), "{text}");
        assert!(server.take_requests()[0].starts_with("POST /api/v2/alerts "));
    }
}

#[tokio::test]
async fn a_proxy_that_refuses_a_tunnel_is_named_without_its_password() {
    let proxy = HttpMock::start(|_| (407, String::new())).await;
    let with_login = proxy.url.replace("//", "//relay:hush@");
    let certificates = Certificates::new("proxy", "localhost");
    let authority = certificates.authority();
    let receiver = format!("https://127.0.0.1:{}/hush", free_port());
    let environment =
        [("HTTPS_PROXY", &*with_login), ("SSL_CERT_FILE", authority.to_str().unwrap())];
    let text = printed(&["alerts", "test"], &receiver, &environment).await;
    assert!(text.contains("cannot connect through the proxy `127.0.0.1:"), "{text}");
    assert!(!text.contains("hush"), "{text}");
    let request = proxy.take_requests().remove(0);
    assert!(request.starts_with("CONNECT 127.0.0.1:") && request.contains("Basic "), "{request}");
}
