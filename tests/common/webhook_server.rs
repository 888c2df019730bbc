//! A webhook behind nginx. It verifies signatures with the specification's library, and discards IDs that it has seen.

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
use super::received::Received;

pub(crate) const SIGNING_SECRET: &str = "whsec_dGhlIHNpZ25pbmcgc2VjcmV0IG9mIHRoZSB0ZXN0cw==";

/// Instead of a status: the request is never answered.
pub(crate) const HANG: u16 = 0;

pub(crate) struct WebhookServer {
    pub nginx: Nginx,
    store: Arc<Mutex<Store>>,
    task: JoinHandle<()>,
}

struct Store {
    status: Box<dyn FnMut(&Received) -> u16 + Send>,
    requests: usize,
    ids: HashSet<String>,
    accepted: Vec<Received>,
}

impl WebhookServer {
    /// `more` goes into nginx's `server` block.
    pub(crate) async fn start(more: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let nginx = Nginx::start(&format!(
            "{more} location / {{ proxy_pass http://{}; }}",
            listener.local_addr().unwrap()
        ));
        let store = Arc::new(Mutex::new(Store {
            status: Box::new(|_| 204),
            requests: 0,
            ids: HashSet::new(),
            accepted: Vec::new(),
        }));
        let shared = Arc::clone(&store);
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let store = Arc::clone(&shared);
                let service = service_fn(move |request| respond(Arc::clone(&store), request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
            }
        });
        Self { nginx, store, task }
    }

    /// Only 204 accepts a request, and 429 asks for a pause of a minute.
    pub(crate) fn respond_with(&self, status: impl FnMut(&Received) -> u16 + Send + 'static) {
        self.store.lock().status = Box::new(status);
    }

    /// Answers as nginx's `limit_req` does without a burst.
    pub(crate) fn limit_rate(&self, per_second: u32) {
        let mut next = Instant::now();
        self.respond_with(move |_| {
            if Instant::now() < next {
                return 503;
            }
            next = Instant::now() + Duration::from_secs(1) / per_second;
            204
        });
    }

    pub(crate) fn requests(&self) -> usize {
        self.store.lock().requests
    }

    /// The accepted requests after the first `skipped`.
    pub(crate) fn read(&self, skipped: usize) -> Vec<Received> {
        self.store.lock().accepted[skipped..].to_vec()
    }
}

async fn respond(
    store: Arc<Mutex<Store>>,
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
    let received = Received { destination: head.uri.to_string(), headers: headers.collect(), body };
    let status = {
        let mut store = store.lock();
        store.requests += 1;
        let status = if is_signed { (store.status)(&received) } else { 401 };
        if status == 204 && store.ids.insert(received.headers["webhook-id"].clone()) {
            store.accepted.push(received);
        }
        status
    };
    if status == HANG {
        std::future::pending::<()>().await;
    }
    let (name, value) =
        if status == 429 { ("retry-after", "60") } else { ("location", "/redirected") };
    Ok(Response::builder().status(status).header(name, value).body(String::new()).unwrap())
}

impl Drop for WebhookServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}
