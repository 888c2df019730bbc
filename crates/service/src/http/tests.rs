//! Tests the HTTP endpoint with raw requests over TCP. No relay runs: each test sets the status of
//! a relay named `orders`.

use std::collections::BTreeSet;

use pgoutbox_relay::control::{ParkedAnswer, ParkedRequest, RequestReceiver, RequestSender};
use pgoutbox_relay::instances::InstanceChannel;
use pgoutbox_relay::ownership::Ownership;
use pgoutbox_relay::status::state::RelayStatus;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

const ANY_PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// The header with the token of [`Status::example`].
const TOKEN_HEADER: &str = "Authorization: Bearer example";

/// A running endpoint and its address.
struct TestServer {
    address: SocketAddr,
    _server: HttpServer,
}

/// Starts an endpoint for a relay in `state`. The returned sender changes the relay's status.
async fn start_server(state: State) -> (watch::Sender<RelayStatus>, TestServer) {
    let (sender, server, _) = start_server_with_requests(state).await;
    (sender, server)
}

/// Starts an endpoint like [`start_server`], and also returns the receiver from which a relay takes
/// operator requests.
async fn start_server_with_requests(
    state: State,
) -> (watch::Sender<RelayStatus>, TestServer, RequestReceiver) {
    let (sender, relay) = watch::channel(RelayStatus { state, ..RelayStatus::default() });
    let (request_sender, requests) = RequestSender::new();
    let status = Status { requests: request_sender, ..Status::example(relay).unwrap() };
    let listener = bind(ANY_PORT).await.unwrap();
    let address = listener.local_addr().unwrap();
    (sender, TestServer { address, _server: serve_without_alerts(listener, status) }, requests)
}

/// Starts an endpoint that takes only its first sample, because no alerts are evaluated.
fn serve_without_alerts(listener: TcpListener, status: Status) -> HttpServer {
    let (_sender, evaluations) = watch::channel(());
    HttpServer::start(listener, status, evaluations)
}

/// Sends `request`, and returns everything that arrives until the server closes the connection.
async fn exchange(server: &TestServer, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(request).await.unwrap();
    let mut answer = Vec::new();
    // A server that closes before it has read the whole request resets the connection, but its
    // response has arrived.
    drop(stream.read_to_end(&mut answer).await);
    String::from_utf8(answer).unwrap()
}

/// Returns the status code, the header section and the body of the response to `GET path`.
async fn get_path(server: &TestServer, path: &str) -> (u16, String, String) {
    let request = format!("GET {path} HTTP/1.1\r\n{TOKEN_HEADER}\r\n\r\n");
    let answer = exchange(server, request.as_bytes()).await;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    (code, head.to_owned(), body.to_owned())
}

#[track_caller]
fn assert_response(answer: &(u16, String, String), code: u16, body: &str) {
    let (actual_code, _head, actual_body) = answer;
    assert_eq!((*actual_code, actual_body.as_str()), (code, body), "{answer:?}");
}

#[tokio::test]
async fn a_streaming_or_standby_relay_is_ready() {
    let (state, server) = start_server(State::Streaming).await;
    assert_response(&get_path(&server, "/readyz").await, 200, "streaming\n");

    let holder = "pid 7 (`pgoutbox:orders`)".to_owned();
    state.send_modify(|status| status.state = State::Standby { holder });
    let expected = "standby: the slot is held by pid 7 (`pgoutbox:orders`)\n";
    assert_response(&get_path(&server, "/readyz").await, 200, expected);

    state.send_modify(|status| status.slot = Some("a".to_owned()));
    let expected = "standby: slot `a` is held by pid 7 (`pgoutbox:orders`)\n";
    assert_response(&get_path(&server, "/readyz").await, 200, expected);
}

#[tokio::test]
async fn a_relay_that_is_not_ready_reports_the_reason_and_the_fix() {
    // The default state is `starting`. After the state and its fix, the response lists each current
    // problem with its severity. Here the state itself is the only problem, so its reason
    // appears twice.
    let (state, server) = start_server(State::default()).await;
    assert_response(
        &get_path(&server, "/readyz").await,
        503,
        "starting: connecting to the database and the brokers\nwarning: connecting to the database and the brokers\n",
    );

    let reason = "event `1` is too large".to_owned();
    let halted = State::Halted { reason, fix: Some("parked skip --id 1".to_owned()) };
    state.send_modify(|status| status.state = halted);
    let expected = "halted: event `1` is too large\nfix: parked skip --id 1\ncritical: event `1` is too large\n";
    assert_response(&get_path(&server, "/readyz").await, 503, expected);
}

#[tokio::test]
async fn a_blocked_relay_is_alive() {
    let (_state, server) = start_server(State::Blocked { reason: "no broker".to_owned() }).await;
    assert_response(&get_path(&server, "/livez").await, 200, "alive\n");
}

#[tokio::test]
async fn metrics_and_status_have_their_content_types() {
    let (_state, server) = start_server(State::Streaming).await;
    let (code, head, body) = get_path(&server, "/metrics").await;
    assert_eq!(code, 200);
    assert!(head.to_lowercase().contains("content-type: text/plain; version=0.0.4"), "{head}");
    assert!(body.contains(r#"pgoutbox_state{state="streaming",relay="orders"} 1"#), "{body}");

    let (code, head, body) = get_path(&server, "/status").await;
    assert_eq!(code, 200);
    assert!(head.to_lowercase().contains("content-type: application/json"), "{head}");
    let json: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!((&json["name"], &json["state"]), (&"orders".into(), &"streaming".into()));
}

#[tokio::test]
async fn every_file_that_the_web_ui_references_is_served() {
    let (_state, server) = start_server(State::Streaming).await;
    let mut pending_paths = vec!["/".to_owned()];
    let mut fetched_paths = BTreeSet::new();
    while let Some(path) = pending_paths.pop() {
        if !fetched_paths.insert(path.clone()) {
            continue;
        }
        let (code, head, text) = get_path(&server, &path).await;
        assert_eq!(code, 200, "{path}");
        // Each file has the content security policy, and no hard-coded address that would work only
        // on the relay's own host.
        assert!(
            head.contains("default-src 'none'") && !text.contains("http://localhost"),
            "{path}"
        );
        // Follow every quoted name of a script or style sheet. A browser does not load the types
        // that JSDoc's `@import` names.
        let (folder, _file) = path.rsplit_once('/').unwrap();
        let lines = text.lines().filter(|line| !line.contains("@import"));
        let quoted = lines.flat_map(|line| line.split('"'));
        for name in quoted.filter(|it| it.ends_with(".js") || it.ends_with(".css")) {
            pending_paths.push(format!("{folder}/{}", name.trim_start_matches("./")));
        }
    }
    // The web UI has at least five files, so a lower count means that the references were not
    // followed.
    assert!(fetched_paths.len() >= 5, "only {fetched_paths:?}");
}

#[tokio::test]
async fn unknown_paths_wrong_methods_and_oversized_headers_are_refused() {
    let (_state, server) = start_server(State::Streaming).await;
    let (code, _, _) = get_path(&server, "/secrets").await;
    assert_eq!(code, 404);

    let answer = exchange(&server, b"DELETE /status HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 405"), "{answer}");

    let mut huge = b"GET /livez HTTP/1.1\r\nX: ".to_vec();
    huge.resize(MAX_HEADER_BYTES, b'x');
    let answer = exchange(&server, &huge).await;
    assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
}

#[tokio::test]
async fn a_head_request_gets_no_body() {
    let (_state, server) = start_server(State::Streaming).await;
    let answer = exchange(&server, b"HEAD /livez HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("\r\n\r\n"), "{answer}");
}

#[tokio::test]
async fn a_connection_carries_one_request() {
    let (_state, server) = start_server(State::Streaming).await;
    let (_, head, _) = get_path(&server, "/livez").await;
    assert!(head.to_lowercase().contains("connection: close"), "{head}");
}

#[tokio::test]
async fn a_get_request_is_answered_without_waiting_for_its_body() {
    let (_state, server) = start_server(State::Streaming).await;
    let request = b"GET /livez HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000000\r\n\r\n";
    assert!(exchange(&server, request).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_never_finishes_its_request_is_dropped() {
    let (_state, server) = start_server(State::Streaming).await;
    assert_eq!(exchange(&server, b"GET /livez HTTP/1.1\r\n").await, "");
}

#[tokio::test]
async fn idle_connections_make_room_for_a_probe_and_a_request_in_progress_does_not() {
    let (_state, server) = start_server(State::Streaming).await;
    // This request lacks its body. It is the oldest connection, so it would time out first if the
    // probe had to wait for a timeout.
    let mut in_progress = TcpStream::connect(server.address).await.unwrap();
    let head = format!("POST /parked HTTP/1.1\r\n{TOKEN_HEADER}\r\nContent-Length: 2\r\n\r\n");
    in_progress.write_all(head.as_bytes()).await.unwrap();
    let mut idle = Vec::new();
    for number in 0..MAX_CONNECTIONS + 10 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        // Every other client stops in the middle of its headers.
        if number % 2 == 0 {
            stream.write_all(b"GET /livez HTTP/1.1\r\n").await.unwrap();
        }
        idle.push(stream);
    }

    assert_response(&get_path(&server, "/readyz").await, 200, "streaming\n");

    in_progress.write_all(b"{}").await.unwrap();
    let mut answer = String::new();
    in_progress.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
    drop(idle);
}

#[tokio::test]
async fn the_failure_for_a_port_in_use_names_the_setting() {
    let (_state, server) = start_server(State::Streaming).await;
    let failure = bind(server.address).await.unwrap_err();
    let text = failure.to_string();
    assert!(text.contains("`http.listen`") && text.contains("Address already in use"), "{text}");
}

#[tokio::test]
async fn dropping_the_server_frees_its_port() {
    let (_state, server) = start_server(State::Streaming).await;
    let address = server.address;
    drop(server);
    // The aborted task ends when the runtime next polls it.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    TcpListener::bind(address).await.expect("the port is still in use");
}

/// Sends `POST /parked` with `header`, and returns the status code and the body of the
/// response.
async fn post(server: &TestServer, header: &str, body: &str) -> (u16, String) {
    let head = format!("POST /parked HTTP/1.1\r\n{header}\r\n");
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let answer = exchange(server, request.as_bytes()).await;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    (code, body.to_owned())
}

#[tokio::test]
async fn only_a_valid_operator_request_reaches_the_relay() {
    let (_state, server, mut requests) = start_server_with_requests(State::Streaming).await;
    // This task stands in for the relay, and answers one request.
    let relay = tokio::spawn(async move {
        let pending = requests.recv().await.unwrap();
        pending
            .answer
            .send(Ok(ParkedAnswer { events: 3, keys: 1, ..ParkedAnswer::default() }))
            .unwrap();
        let is_last = requests.recv().await.is_none();
        (pending.request, is_last)
    });
    let skip = r#"{"skip": {"filter": {"key": "ord-17"}, "reason": "a test", "by": ""}}"#;
    let answer = post(&server, TOKEN_HEADER, skip).await;
    assert_eq!(answer, (200, "{\"events\":3,\"keys\":1}\n".to_owned()));

    // After the requests without the right token, these have an unknown request, an empty filter,
    // and a body above the limit of 64 KiB.
    for (header, body, code, expected_text) in [
        ("Host: localhost", skip, 401, "bearer token"),
        ("Authorization: example", skip, 401, "bearer token"),
        ("Authorization: Basic example", skip, 401, "bearer token"),
        ("Authorization: Bearer ", skip, 401, "bearer token"),
        ("Authorization: Bearer exampl", skip, 401, "bearer token"),
        ("Authorization: Bearer examples", skip, 401, "bearer token"),
        (TOKEN_HEADER, "{}", 400, "not supported by this version"),
        (TOKEN_HEADER, r#"{"retry": {}}"#, 400, "--all"),
        (TOKEN_HEADER, &"x".repeat(70_000), 413, "body exceeds"),
    ] {
        let answer = post(&server, header, body).await;
        let (actual_code, actual_body) = &answer;
        assert!(*actual_code == code && actual_body.contains(expected_text), "{answer:?}");
    }

    let get = get_path(&server, "/parked").await;
    let (code, head, _) = &get;
    assert!(*code == 405 && head.to_lowercase().contains("allow: post"), "{get:?}");

    // The relay has received only the valid request, whose empty author (`by`) became the client's
    // address.
    drop(server);
    let (request, is_last) = relay.await.unwrap();
    let ParkedRequest::Skip { by, .. } = request else { panic!("{request:?}") };
    assert!(by == "127.0.0.1" && is_last, "{by}");
}

#[tokio::test]
async fn a_standby_refuses_requests_and_names_the_active_instance() {
    let holder = "pid 7 (`pgoutbox:orders`)".to_owned();
    let (_state, relay) = watch::channel(RelayStatus::default());
    let instances = InstanceChannel::example(Ownership::Standby { holder });
    let status = Status { instances, ..Status::example(relay).unwrap() };
    let listener = bind(ANY_PORT).await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = TestServer { address, _server: serve_without_alerts(listener, status) };
    // Any valid request would do. `refresh` has no parameters, so its JSON form is a bare string.
    let (code, body) = post(&server, TOKEN_HEADER, "\"refresh\"").await;
    assert!(code == 503 && body.contains("held by pid 7"), "{body}");
}
