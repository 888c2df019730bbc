//! Tests the endpoint of a directory in front of real relay endpoints. No relay and no supervisor
//! run: each test sets their status.

use std::net::{Ipv4Addr, SocketAddr};

use pgoutbox_config::{FleetConfig, Secret, Severity};
use pgoutbox_relay::status::state::{RelayStatus, State};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};

use super::*;
use crate::fleet_status::{FleetProblem, FleetRequest, MemberState, ScanStatus};
use crate::http::{HttpServer, bind};
use crate::status::Status;

const FLEET_TOKEN: &str = "token-of-the-directory";

struct TestFleet {
    address: SocketAddr,
    view: watch::Sender<FleetView>,
    requests: mpsc::Receiver<FleetRequest>,
    relays: Vec<HttpServer>,
    _server: FleetServer,
}

struct Answer {
    code: u16,
    /// The header section in lower case.
    head: String,
    body: String,
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = bind((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

impl TestFleet {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = FleetConfig::load(directory.path()).unwrap();
        let (view, view_receiver) = watch::channel(FleetView {
            directory: directory.path().to_owned(),
            config: Arc::new(config),
            scan: ScanStatus { started: 1, settled: 1 },
            problem: None,
            members: Vec::new(),
        });
        let (request_sender, requests) = mpsc::channel(1);
        let (listener, address) = listen().await;
        let handle = FleetHandle { view: view_receiver, requests: request_sender };
        let server = FleetServer::start(listener, handle).unwrap();
        Self { address, view, requests, relays: Vec::new(), _server: server }
    }

    fn set_token(&self, token: &str) {
        let token = Some(Secret::new(token));
        self.view.send_modify(|view| Arc::make_mut(&mut view.config).http_token = token);
    }

    /// Starts the endpoint of a relay in `state`, whose token is its name.
    async fn add_relay(&mut self, name: &str, state: State) {
        let (_sender, relay) = watch::channel(RelayStatus { state, ..RelayStatus::default() });
        let status = Status { process_token: Secret::new(name), ..Status::example(relay).unwrap() };
        let (listener, address) = listen().await;
        let (_sender, evaluations) = watch::channel(());
        self.relays.push(HttpServer::start(listener, status, evaluations));
        self.add_member(name, MemberState::Running, Some(address));
    }

    fn add_member(&self, name: &str, state: MemberState, address: Option<SocketAddr>) {
        let is_file_refused = state == MemberState::Refused;
        let problem = is_file_refused.then(|| FleetProblem {
            severity: Severity::Critical,
            cause: "the file is refused".to_owned(),
            fix: Some("correct the file".to_owned()),
        });
        let name = name.to_owned();
        let member =
            MemberView { name, state, pid: None, address, restarts: 2, is_file_refused, problem };
        self.view.send_modify(|view| view.members.push(member));
    }

    /// Adds a running relay that closes every connection without an answer.
    async fn add_silent_relay(&self, name: &str) {
        let (listener, address) = listen().await;
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        self.add_member(name, MemberState::Running, Some(address));
    }

    async fn get(&self, path: &str) -> Answer {
        send(self.address, &format!("GET {path}"), None, "").await
    }

    /// Sends a POST while standing in for the supervisor. Returns the answer, and the request that
    /// has reached the supervisor, if any.
    async fn post(&mut self, path: &str, token: Option<&str>) -> (Answer, Option<String>) {
        let route = format!("POST {path}");
        let mut exchange = Box::pin(send(self.address, &route, token, "{}"));
        let request = tokio::select! {
            answer = &mut exchange => return (answer, None),
            request = self.requests.recv() => request.unwrap(),
        };
        let description = match request {
            FleetRequest::Reload { reply } => reply.send(7).ok().map(|()| "reload".to_owned()),
            FleetRequest::Start { name, reply } => {
                reply.send(true).ok().map(|()| format!("start {name}"))
            }
            FleetRequest::Stop { name, reply } => {
                reply.send(true).ok().map(|()| format!("stop {name}"))
            }
        };
        (exchange.await, description)
    }
}

/// Sends a request. `route` is its method and its path.
async fn send(address: SocketAddr, route: &str, token: Option<&str>, body: &str) -> Answer {
    let authorization = token.map_or_default(|token| format!("Authorization: Bearer {token}\r\n"));
    let length = body.len();
    let request =
        format!("{route} HTTP/1.1\r\n{authorization}Content-Length: {length}\r\n\r\n{body}");
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // A server that has not read the whole request resets the connection after its response.
    drop(stream.read_to_end(&mut answer).await);

    let answer = String::from_utf8(answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    Answer { code, head: head.to_lowercase(), body: body.to_owned() }
}

fn halted() -> State {
    State::Halted { reason: "the key `alice@example.com` is too long".to_owned(), fix: None }
}

#[tokio::test]
async fn forwarding_grants_nothing() {
    let mut fleet = TestFleet::start().await;
    fleet.add_relay("acme", halted()).await;
    fleet.add_relay("billing", State::Streaming).await;

    // The relay sees a loopback peer in each case. Here it does not know the directory's token.
    for token in [None, Some("wrong"), Some("billing"), Some(FLEET_TOKEN)] {
        for path in ["parked", "pause", "resume", "resend", "resend/cancel", "reload", "check"] {
            let (answer, _) = fleet.post(&format!("/relays/acme/{path}"), token).await;
            assert_eq!(answer.code, 401, "{path} with {token:?}");
        }
        for path in ["status", "page.json", "readyz"] {
            let answer = send(fleet.address, &format!("GET /relays/acme/{path}"), token, "").await;
            assert!(answer.body.contains("halted") && !answer.body.contains("alice"), "{path}");
        }
    }

    let answer = send(fleet.address, "GET /relays/acme/status", Some("acme"), "").await;
    assert!(answer.body.contains("alice"), "{}", answer.body);
}

#[tokio::test]
async fn a_request_is_forwarded_with_its_query_and_its_body() {
    let mut fleet = TestFleet::start().await;
    fleet.add_relay("acme", State::Streaming).await;

    let answer = fleet.get("/relays/acme/page.json?hour").await;
    assert!(answer.body.contains(r#""hour":["#), "{}", answer.body);
    assert!(answer.head.contains("content-type: application/json"), "{}", answer.head);
    assert_eq!(answer.head.matches("content-security-policy").count(), 1);

    let route = "POST /relays/acme/parked";
    let answer = send(fleet.address, route, Some("acme"), r#"{"retry": {}}"#).await;
    assert!(answer.code == 400 && answer.body.contains("--all"), "{}", answer.body);
    assert_eq!(send(fleet.address, route, Some("acme"), &"x".repeat(70_000)).await.code, 413);

    let answer = fleet.get("/relays/acme").await;
    assert!(answer.code == 308 && answer.head.contains("location: acme/"), "{}", answer.head);
}

#[tokio::test]
async fn a_relay_that_cannot_be_asked_is_reported_with_the_reason() {
    let fleet = TestFleet::start().await;
    fleet.add_member("broken", MemberState::Refused, None);
    fleet.add_silent_relay("silent").await;

    for (name, code, text) in [
        ("unknown", 404, "no relay is named `unknown`"),
        ("broken", 503, "correct the file"),
        ("silent", 503, "relay `silent` is not responding"),
    ] {
        let answer = fleet.get(&format!("/relays/{name}/status")).await;
        assert!(answer.code == code && answer.body.contains(text), "{}", answer.body);
    }
}

#[tokio::test]
async fn the_supervisor_obeys_the_token_of_the_directory_or_of_the_named_relay() {
    let mut fleet = TestFleet::start().await;
    fleet.add_relay("acme", State::Streaming).await;
    fleet.add_relay("billing", State::Streaming).await;
    fleet.add_member("broken", MemberState::Refused, None);

    for (path, token, expected) in [
        ("/reload", None, None),
        ("/reload", Some("acme"), None),
        ("/reload?relay=acme", None, None),
        ("/reload?relay=acme", Some("billing"), None),
        ("/reload?relay=acme", Some("acme"), Some("reload")),
        ("/relays/acme/stop", None, None),
        ("/relays/acme/stop?relay=billing", Some("billing"), None),
        ("/relays/broken/stop", Some("broken"), None),
        ("/relays/acme/stop", Some("acme"), Some("stop acme")),
    ] {
        let (answer, request) = fleet.post(path, token).await;
        let code = if expected.is_some() { 202 } else { 401 };
        assert_eq!((answer.code, request.as_deref()), (code, expected), "{path} with {token:?}");
    }

    fleet.set_token(FLEET_TOKEN);
    let (_, request) = fleet.post("/relays/broken/stop", Some(FLEET_TOKEN)).await;
    assert_eq!(request.as_deref(), Some("stop broken"));
    assert_eq!(fleet.post("/reload", Some(FLEET_TOKEN)).await.0.body, "{\"attempt\":7}\n");
    for route in ["GET /reload", "GET /relays/acme/stop"] {
        assert_eq!(send(fleet.address, route, Some(FLEET_TOKEN), "").await.code, 405);
    }
}

#[tokio::test]
async fn a_replaced_token_is_refused_although_a_relay_still_has_it() {
    let mut fleet = TestFleet::start().await;
    fleet.add_relay("old", halted()).await;
    fleet.add_relay("new", halted()).await;
    fleet.set_token("new");

    for path in ["/reload?relay=old", "/relays/old/stop", "/relays/old/start", "/relays/old/pause"]
    {
        assert_eq!(fleet.post(path, Some("old")).await.0.code, 401, "{path}");
    }
    for (name, is_operator) in [("old", false), ("new", true)] {
        let route = format!("GET /relays/{name}/status");
        let answer = send(fleet.address, &route, Some(name), "").await;
        assert_eq!((answer.code, answer.body.contains("alice")), (200, is_operator), "{name}");
    }
}

#[tokio::test]
async fn the_token_that_has_stopped_a_relay_can_start_it() {
    let mut fleet = TestFleet::start().await;
    fleet.add_relay("acme", State::Streaming).await;
    fleet.post("/relays/acme/stop", Some("acme")).await;
    fleet.view.send_modify(|view| view.members.clear());
    fleet.add_member("acme", MemberState::Stopped, None);

    for (token, expected) in [(None, None), (Some("no"), None), (Some("acme"), Some("start acme"))]
    {
        assert_eq!(fleet.post("/relays/acme/start", token).await.1.as_deref(), expected);
    }
}

#[tokio::test]
async fn the_status_lists_the_worst_first_and_has_no_text_from_rows() {
    let mut fleet = TestFleet::start().await;
    fleet.add_relay("acme", State::Streaming).await;
    fleet.add_member("broken", MemberState::Refused, None);
    fleet.add_silent_relay("silent").await;
    fleet.add_relay("stuck", halted()).await;

    // Each running relay has a state or a problem once it has been polled.
    let relays = loop {
        let answer = send(fleet.address, "GET /status", Some("stuck"), "").await;
        assert!(!answer.body.contains("alice"), "{}", answer.body);
        let status: Value = serde_json::from_str(&answer.body).unwrap();
        let relays = status["relays"].as_array().unwrap().clone();
        if relays.iter().all(|it| !it["relay_state"].is_null() || !it["problem"].is_null()) {
            break relays;
        }
    };
    let rows =
        relays.iter().map(|it| json!([it["name"], it["relay_state"], it["problem"]["severity"]]));
    let expected = json!([
        ["broken", null, "critical"],
        ["stuck", "halted", "critical"],
        ["silent", null, "warning"],
        ["acme", "streaming", null],
    ]);
    assert_eq!(rows.collect::<Value>(), expected);
}

#[tokio::test]
async fn the_metrics_cover_every_relay_whether_it_answers_or_not() {
    let mut fleet = TestFleet::start().await;
    fleet.add_relay("orders", State::Streaming).await;
    fleet.add_member("a \"broken\" one", MemberState::Refused, None);
    fleet.add_silent_relay("silent").await;

    let text = fleet.get("/metrics").await.body;
    for line in [
        r#"pgoutbox_state{state="streaming",relay="orders"} 1"#,
        r#"pgoutbox_fleet_relay_up{relay="orders"} 1"#,
        r#"pgoutbox_fleet_relay_up{relay="silent"} 0"#,
        r#"pgoutbox_fleet_relay_restarts_total{relay="silent"} 2"#,
        r#"pgoutbox_fleet_relay_state{relay="silent",state="running"} 1"#,
        r#"pgoutbox_fleet_relay_file_refused{relay="a \"broken\" one"} 1"#,
        "pgoutbox_fleet_directory_problem 0",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in:\n{text}");
    }
}

#[tokio::test]
async fn only_a_rollout_depends_on_the_relays() {
    let mut fleet = TestFleet::start().await;
    fleet.add_member("retired", MemberState::Stopped, None);
    assert_eq!(fleet.get("/readyz?rollout").await.body, "no relay reaches its database\n");

    fleet.add_relay("acme", State::Streaming).await;
    assert_eq!(fleet.get("/readyz?rollout").await.code, 200);

    fleet.add_member("broken", MemberState::Refused, None);
    fleet.add_silent_relay("silent").await;
    let answer = fleet.get("/readyz?rollout").await;
    assert_eq!((answer.code, &*answer.body), (503, "broken: refused\nsilent: not responding\n"));
    assert_eq!(fleet.get("/readyz").await.code, 200);

    fleet.view.send_modify(|view| view.scan = ScanStatus::default());
    assert_eq!(fleet.get("/readyz").await.code, 503);
    assert_eq!(fleet.get("/livez").await.code, 200);
}

#[tokio::test]
async fn requests_that_wait_for_their_body_cannot_take_every_connection() {
    let mut fleet = TestFleet::start().await;
    fleet.add_relay("acme", State::Streaming).await;

    let mut waiting = Vec::new();
    for _ in 0..forwarder::MAX_FORWARDED_REQUESTS {
        let mut stream = TcpStream::connect(fleet.address).await.unwrap();
        let head = "POST /relays/acme/parked HTTP/1.1\r\n\
                    Expect: 100-continue\r\nContent-Length: 2\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        // The server sends `100 Continue` when it starts to wait for the body.
        stream.read_u8().await.unwrap();
        waiting.push(stream);
    }

    let answer = fleet.get("/relays/acme/livez").await;
    assert!(answer.code == 503 && answer.body.contains("too many"), "{}", answer.body);
    assert_eq!(fleet.get("/livez").await.code, 200);
    drop(waiting);
}
