//! Provides a mock of SQS and SNS, whose answer to each batch a test chooses. It produces the
//! failures that the emulators cannot. It verifies no signatures, and keeps duplicates so that a
//! test can see them.

use std::collections::BTreeMap;
use std::sync::Arc;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::wire::{Call, Entry, EntryResult};

/// A running mock. At first every queue and topic exists, and accepts every message.
pub(super) struct ScriptedServer {
    pub url: String,
    state: Arc<Mutex<ServerState>>,
    task: JoinHandle<()>,
}

/// The response to a batch.
pub(super) enum Answer {
    /// Status 200, with a result for each entry.
    Entries(Vec<EntryResult>),
    /// The whole request fails with this status and error code.
    Error(u16, &'static str),
    /// Status 200, with a body that is not from the service. Nothing is stored.
    Unreadable,
}

impl Answer {
    pub(super) fn accept_all(call: &Call) -> Self {
        Self::per_entry(call, |_| EntryResult::Accepted)
    }

    pub(super) fn per_entry(call: &Call, result_of: impl FnMut(&Entry) -> EntryResult) -> Self {
        Self::Entries(call.entries.iter().map(result_of).collect())
    }
}

struct ServerState {
    choose_answer: Box<dyn FnMut(&Call) -> Answer + Send>,
    /// Maps the name of a queue or an action to the error code with which all its calls fail.
    errors: BTreeMap<&'static str, &'static str>,
    batches: Vec<Call>,
    /// The accepted messages of each queue or topic.
    stored: BTreeMap<String, Vec<Entry>>,
}

impl ScriptedServer {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(ServerState {
            choose_answer: Box::new(Answer::accept_all),
            errors: BTreeMap::new(),
            batches: Vec::new(),
            stored: BTreeMap::new(),
        }));

        let shared = Arc::clone(&state);
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let state = Arc::clone(&shared);
                let service = service_fn(move |request| respond(Arc::clone(&state), request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
            }
        });
        Self { url, state, task }
    }

    pub(super) fn answer_with(&self, choose_answer: impl FnMut(&Call) -> Answer + Send + 'static) {
        self.state.lock().choose_answer = Box::new(choose_answer);
    }

    /// Fails all calls for a queue, or all calls of an action such as `GetQueueUrl`, with status
    /// 400 and `code`.
    pub(super) fn fail(&self, queue_or_action: &'static str, code: &'static str) {
        self.state.lock().errors.insert(queue_or_action, code);
    }

    /// Undoes every [`Self::fail`].
    pub(super) fn stop_failing(&self) {
        self.state.lock().errors.clear();
    }

    /// Returns every batch that has arrived, whatever its answer was.
    pub(super) fn batches(&self) -> Vec<Call> {
        self.state.lock().batches.clone()
    }

    /// Returns the messages that a queue or topic has accepted, in order.
    pub(super) fn messages(&self, destination: &str) -> Vec<Entry> {
        self.state.lock().stored.get(destination).cloned().unwrap_or_default()
    }

    /// Returns the event numbers of [`Self::messages`].
    pub(super) fn numbers(&self, destination: &str) -> Vec<u32> {
        self.messages(destination).iter().map(Entry::number).collect()
    }
}

impl Drop for ScriptedServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ServerState {
    /// Returns the status and the body of the response to `call`.
    fn execute(&mut self, call: &Call) -> (u16, String) {
        // A call without entries is a lookup, such as `GetQueueUrl`.
        let is_batch = !call.entries.is_empty();
        if is_batch {
            self.batches.push(call.clone());
        }
        for name in [&call.destination, &call.action] {
            if let Some(code) = self.errors.get(name.as_str()) {
                return (400, call.error_response(code));
            }
        }
        if !is_batch {
            return (200, call.lookup_response());
        }

        match (self.choose_answer)(call) {
            Answer::Error(status, code) => (status, call.error_response(code)),
            Answer::Unreadable => (200, "<html>It works!</html>".to_owned()),
            Answer::Entries(results) => {
                let stored = self.stored.entry(call.destination.clone()).or_default();
                for (entry, result) in call.entries.iter().zip(&results) {
                    if matches!(result, EntryResult::Accepted) {
                        stored.push(entry.clone());
                    }
                }
                (200, call.batch_response(&results))
            }
        }
    }
}

async fn respond(
    state: Arc<Mutex<ServerState>>,
    request: Request<Incoming>,
) -> hyper::Result<Response<String>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let call = Call::parse(&head.headers, std::str::from_utf8(&body).unwrap());
    let (status, text) = state.lock().execute(&call);
    Ok(Response::builder().status(status).body(text).unwrap())
}
