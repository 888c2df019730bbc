//! A mock webhook receiver for tests. It records every JSON request, and responds with a status
//! code of the test's choice.

use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A receiver on a loopback port. Dropping it stops it.
pub struct Webhook {
    port: u16,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

/// The state that the test shares with the connections' tasks.
struct Shared {
    response_status: AtomicU16,
    holds_responses: watch::Sender<bool>,
    requests: Mutex<Vec<Request>>,
}

#[derive(Clone, Debug)]
pub struct Request {
    /// The request line and the headers.
    pub head: String,
    pub body: Value,
}

impl Webhook {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let shared = Arc::new(Shared {
            response_status: AtomicU16::new(200),
            holds_responses: watch::Sender::new(false),
            requests: Mutex::new(Vec::new()),
        });
        let task = tokio::spawn(accept_connections(listener, Arc::clone(&shared)));
        Self { port, shared, task }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Responds with the HTTP status `code` from now on. The initial status is 200.
    pub fn set_response_status(&self, code: u16) {
        self.shared.response_status.store(code, Ordering::SeqCst);
    }

    /// Holds responses back until they are released. Requests are still recorded.
    pub fn hold_responses(&self) {
        self.shared.holds_responses.send_replace(true);
    }

    pub fn release_responses(&self) {
        self.shared.holds_responses.send_replace(false);
    }

    /// Returns all requests so far, including those that got an error response.
    pub fn requests(&self) -> Vec<Request> {
        self.shared.requests.lock().unwrap().clone()
    }
}

impl Drop for Webhook {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept_connections(listener: TcpListener, shared: Arc<Shared>) {
    while let Ok((stream, _)) = listener.accept().await {
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let _ignored_io_error = serve_request(stream, &shared).await;
        });
    }
}

async fn serve_request(stream: TcpStream, shared: &Shared) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    let mut length = 0;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
        if line.trim().is_empty() {
            break;
        }
        head.push_str(&line);
    }

    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    let body = serde_json::from_slice(&body).unwrap();
    shared.requests.lock().unwrap().push(Request { head, body });

    shared.holds_responses.subscribe().wait_for(|holds| !*holds).await.unwrap();
    let code = shared.response_status.load(Ordering::SeqCst);
    // `So` is an arbitrary reason phrase, which clients ignore.
    let answer = format!("HTTP/1.1 {code} So\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    stream.get_mut().write_all(answer.as_bytes()).await
}
