//! Provides a mock OpenTelemetry collector for tests of the span export. It accepts and records
//! every OTLP/HTTP request.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};

pub struct MockCollector {
    pub url: String,
    pub requests: Arc<Mutex<Vec<Request<Bytes>>>>,
    task: JoinHandle<()>,
}

impl MockCollector {
    /// Starts a collector that answers with 200 and an empty body.
    pub async fn start() -> Self {
        Self::start_with_response("").await
    }

    /// Starts a collector that answers with 200 and `response` as the body.
    pub async fn start_with_response(response: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));

        let recorded = Arc::clone(&requests);
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                let recorded = Arc::clone(&recorded);
                connections.spawn(async move {
                    let record_request = |request: Request<Incoming>| async {
                        let (head, body) = request.into_parts();
                        let body = body.collect().await?.to_bytes();
                        recorded.lock().push(Request::from_parts(head, body));
                        hyper::Result::Ok(Response::new(response.to_owned()))
                    };
                    let socket = TokioIo::new(socket);
                    http1::Builder::new()
                        .serve_connection(socket, service_fn(record_request))
                        .await
                        .ok();
                });
            }
        });
        Self { url, requests, task }
    }
}

impl Drop for MockCollector {
    fn drop(&mut self) {
        self.task.abort();
    }
}
