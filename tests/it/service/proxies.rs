//! Tests how outgoing HTTP requests follow the environment variables `http_proxy`, `HTTPS_PROXY`
//! and `NO_PROXY`.
//!
//! An `HttpMock` plays the proxy or the Alertmanager. Its closure returns the status code and body
//! of each response, and `take_requests` returns the raw requests since the previous call.

use std::process::Stdio;

use serde_json::json;
use tokio::process::Command;

use crate::common::binary;
use crate::support::{Certificates, HttpMock, free_port};

/// Runs `pgoutbox` with trace logging and no other variables than `environment`, and returns its
/// standard output and standard error. Its configuration sends alerts to the Alertmanager URL
/// `receiver`.
async fn run_with_environment(
    arguments: &[&str],
    receiver: &str,
    environment: &[(&str, &str)],
) -> String {
    let config = json!({
        "source": {"postgres": {"url": "postgres://relay@127.0.0.1/unused"}},
        "sinks": {"out": {"stdout": {}}},
        "alerts": {"alertmanager": receiver},
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, config.to_string()).unwrap();
    let mut command = Command::new(binary::program());
    command.args(arguments).arg("-c").arg(file.path()).stdin(Stdio::null());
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
    let proxy_variable = ("http_proxy", &*proxy.url);

    run_with_environment(&["alerts", "test"], &receiver, &[proxy_variable]).await;
    let expected = format!("POST {}/am/api/v2/alerts?tenant=a ", server.url);
    assert!(proxy.take_requests()[0].starts_with(&expected));
    assert!(server.take_requests().is_empty());

    run_with_environment(
        &["alerts", "test"],
        &receiver,
        &[proxy_variable, ("NO_PROXY", "127.0.0.0/8")],
    )
    .await;
    assert!(server.take_requests()[0].starts_with("POST /am/api/v2/alerts?tenant=a "));

    // `status` connects to the relay directly, even without `NO_PROXY`.
    run_with_environment(&["status", "--url", &server.url], &receiver, &[proxy_variable]).await;
    assert!(server.take_requests()[0].starts_with("GET /status "));
    assert!(proxy.take_requests().is_empty());
}

#[tokio::test]
async fn a_request_that_the_proxy_refuses_or_fails_is_not_sent_directly() {
    let server = HttpMock::start(|_| (200, String::new())).await;
    let refusing = HttpMock::start(|_| (403, String::new())).await;
    let failing = HttpMock::start(|_| (502, String::new())).await;
    let unreachable_url = format!("http://127.0.0.1:{}", free_port());
    for proxy in [&refusing.url, &failing.url, &unreachable_url] {
        let text =
            run_with_environment(&["alerts", "test"], &server.url, &[("http_proxy", proxy)]).await;
        assert!(server.take_requests().is_empty(), "{text}");
        assert!(text.contains("error  alertmanager at "), "{text}");
        let lines_with_fix = text.lines().filter(|line| line.contains("`NO_PROXY`"));
        assert_eq!(lines_with_fix.count(), 1, "{text}");
    }
}

#[tokio::test]
async fn a_proxy_that_refuses_a_tunnel_is_named_without_its_password() {
    let proxy = HttpMock::start(|_| (407, String::new())).await;
    // The proxy's password and the receiver's path are both the secret `hush`.
    let with_login = proxy.url.replace("//", "//relay:hush@");
    // The CA only gives the HTTPS client a trust store. The request fails before any TLS handshake.
    let certificates = Certificates::new(/* CA name */ "proxy", /* host */ "localhost");
    let ca_file = certificates.ca_certificate();
    let receiver = format!("https://127.0.0.1:{}/hush", free_port());
    let environment = [("HTTPS_PROXY", &*with_login), ("SSL_CERT_FILE", ca_file.to_str().unwrap())];

    let text = run_with_environment(&["alerts", "test"], &receiver, &environment).await;
    assert!(text.contains("cannot connect through the proxy `127.0.0.1:"), "{text}");
    assert!(!text.contains("hush"), "{text}");
    let request = proxy.take_requests().remove(0);
    assert!(request.starts_with("CONNECT 127.0.0.1:") && request.contains("Basic "), "{request}");
}
