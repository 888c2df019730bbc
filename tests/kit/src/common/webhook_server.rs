//! Provides a webhook receiver behind nginx, for tests of the HTTP sink. It verifies signatures
//! with the Standard Webhooks library, and discards requests whose `webhook-id` it has already
//! accepted. A test chooses the status of each response.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::nginx::Nginx;
use super::received::ReceivedMessage;

pub const SIGNING_SECRET: &str = "whsec_dGhlIHNpZ25pbmcgc2VjcmV0IG9mIHRoZSB0ZXN0cw==";

/// A pseudo status code for [`WebhookServer::respond_with`], which leaves the request unanswered
/// forever.
pub const HANG: u16 = 0;

pub struct WebhookServer {
    pub nginx: Nginx,
    state: Arc<Mutex<ReceiverState>>,
    task: JoinHandle<()>,
}

struct ReceiverState {
    /// Chooses the status code for a correctly signed request.
    choose_status: Box<dyn FnMut(&ReceivedMessage) -> u16 + Send>,
    request_count: usize,
    accepted_ids: HashSet<String>,
    accepted: Vec<ReceivedMessage>,
}

impl WebhookServer {
    /// Starts a receiver that accepts every signed request. `nginx_directives` are added to nginx's
    /// `server` block.
    pub async fn start(nginx_directives: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let nginx = Nginx::start(&format!(
            "{nginx_directives} location / {{ proxy_pass http://{}; }}",
            listener.local_addr().unwrap()
        ));
        let state = Arc::new(Mutex::new(ReceiverState {
            choose_status: Box::new(|_| 204),
            request_count: 0,
            accepted_ids: HashSet::new(),
            accepted: Vec::new(),
        }));

        let shared = Arc::clone(&state);
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let state = Arc::clone(&shared);
                let service = service_fn(move |request| respond(Arc::clone(&state), request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
            }
        });
        Self { nginx, state, task }
    }

    /// Sets the function that chooses each status code. Only 204 records a request as accepted, and
    /// 429 is sent with a `Retry-After` of one minute.
    pub fn respond_with(&self, status: impl FnMut(&ReceivedMessage) -> u16 + Send + 'static) {
        self.state.lock().choose_status = Box::new(status);
    }

    /// Accepts at most `per_second` evenly spaced requests, and answers the rest with 503, as
    /// nginx's `limit_req` does without `burst`.
    pub fn limit_rate(&self, per_second: u32) {
        let mut next_allowed_at = Instant::now();
        self.respond_with(move |_| {
            if Instant::now() < next_allowed_at {
                return 503;
            }
            next_allowed_at = Instant::now() + Duration::from_secs(1) / per_second;
            204
        });
    }

    /// Returns the number of requests so far, including rejected ones and duplicates.
    pub fn requests(&self) -> usize {
        self.state.lock().request_count
    }

    /// Returns the accepted requests, except for the first `skipped` ones.
    pub fn read(&self, skipped: usize) -> Vec<ReceivedMessage> {
        self.state.lock().accepted[skipped..].to_vec()
    }
}

async fn respond(
    state: Arc<Mutex<ReceiverState>>,
    request: Request<Incoming>,
) -> hyper::Result<Response<String>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes().to_vec();
    let is_signed = standardwebhooks::Webhook::new(SIGNING_SECRET)
        .unwrap()
        .verify(&body, &head.headers)
        .is_ok();
    let headers = head
        .headers
        .iter()
        .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into()));
    let received =
        ReceivedMessage { destination: head.uri.to_string(), headers: headers.collect(), body };

    let status = {
        let mut state = state.lock();
        state.request_count += 1;
        let status = if is_signed { (state.choose_status)(&received) } else { 401 };
        if status == 204 && state.accepted_ids.insert(received.headers["webhook-id"].clone()) {
            state.accepted.push(received);
        }
        status
    };

    if status == HANG {
        std::future::pending::<()>().await;
    }
    // `Location` matters only if the test has chosen a redirect status.
    let (name, value) =
        if status == 429 { ("retry-after", "60") } else { ("location", "/redirected") };
    Ok(Response::builder().status(status).header(name, value).body(String::new()).unwrap())
}

impl Drop for WebhookServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}
