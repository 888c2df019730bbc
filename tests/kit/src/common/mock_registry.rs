//! Provides a mock schema registry with the read endpoints of Confluent's API, for tests that need
//! many subjects or an outage.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};

/// The registry's error code for an unknown subject.
const SUBJECT_NOT_FOUND: u32 = 40401;

pub struct MockRegistry {
    pub url: String,
    state: Arc<Mutex<RegistryState>>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct RegistryState {
    /// The versions of each subject, oldest first, as the API returns them.
    subjects: BTreeMap<String, Vec<Value>>,
    last_id: u32,
    is_down: bool,
    /// How many further requests for each path get 429.
    throttled: BTreeMap<String, u32>,
    /// The error status for each request target, which is a path with its query string.
    rejected: BTreeMap<String, u16>,
    requested_paths: Vec<String>,
}

impl MockRegistry {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(RegistryState::default()));
        let shared_state = Arc::clone(&state);
        let task = tokio::spawn(async move {
            // The task owns the connections, so that dropping the registry closes them.
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                let state = Arc::clone(&shared_state);
                let service = service_fn(move |request: Request<_>| {
                    let (status, body) = state.lock().answer(request.uri());
                    let mut response = Response::builder().status(status);
                    if status == 429 {
                        response = response.header("retry-after", "1");
                    }
                    let response = response.body(body.to_string());
                    async { Ok::<_, Infallible>(response.unwrap()) }
                });
                connections
                    .spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
            }
        });
        Self { url, state, task }
    }

    /// Adds a version to `subject`, and returns its schema ID. IDs count from 1. `schema_type` is
    /// `AVRO` or `JSON`.
    pub fn register(&self, subject: &str, schema_type: &str, schema: &Value) -> u32 {
        self.register_with(subject, schema, json!({"schemaType": schema_type}))
    }

    /// Like `register`, but `version` has further members of the API's response, such as
    /// `references` or `ruleSet`.
    pub fn register_with(&self, subject: &str, schema: &Value, mut version: Value) -> u32 {
        let RegistryState { subjects, last_id, .. } = &mut *self.state.lock();
        let versions = subjects.entry(subject.to_owned()).or_default();
        *last_id += 1;
        version["subject"] = json!(subject);
        version["id"] = json!(*last_id);
        version["version"] = json!(versions.len() + 1);
        version["schema"] = json!(schema.to_string());
        versions.push(version);
        *last_id
    }

    /// Adds an Avro version with an encryption rule to `subject`, and returns its schema ID.
    pub fn register_encrypted(&self, subject: &str, schema: &Value) -> u32 {
        let rule = json!({"name": "protect", "type": "ENCRYPT"});
        self.register_with(subject, schema, json!({"ruleSet": {"domainRules": [rule]}}))
    }

    pub fn delete_latest(&self, subject: &str) {
        self.state.lock().subjects.get_mut(subject).unwrap().pop();
    }

    /// Answers the next `count` requests for `path` with 429, and a `Retry-After` of 1 s.
    pub fn throttle(&self, path: &str, count: u32) {
        self.state.lock().throttled.insert(path.to_owned(), count);
    }

    /// Answers the requests for exactly `target`, including its query string, with `status` and the
    /// registry's error body.
    pub fn reject(&self, target: &str, status: u16) {
        self.state.lock().rejected.insert(target.to_owned(), status);
    }

    pub fn request_count(&self, path: &str) -> usize {
        self.state.lock().requested_paths.iter().filter(|requested| *requested == path).count()
    }

    /// Starts or ends an outage, during which every request gets 503.
    pub fn set_down(&self, is_down: bool) {
        self.state.lock().is_down = is_down;
    }
}

impl RegistryState {
    /// Returns the status code and the body for `GET uri`.
    fn answer(&mut self, uri: &Uri) -> (u16, Value) {
        let path = uri.path();
        self.requested_paths.push(path.to_owned());
        if let Some(remaining) = self.throttled.get_mut(path)
            && *remaining > 0
        {
            *remaining -= 1;
            return (429, Value::Null);
        }
        let target = percent_decode_str(&uri.to_string()).decode_utf8_lossy().into_owned();
        if let Some(&status) = self.rejected.get(&target) {
            return (status, json!({"error_code": status}));
        }
        if self.is_down {
            return (503, Value::Null);
        }
        let path = percent_decode_str(path).decode_utf8_lossy();
        let segments = Vec::from_iter(path.split('/').skip(1));
        // A path may begin with a schema context, whose subjects have the prefix `:CONTEXT:`, or
        // with `/apis/ccompat/VERSION`, under which Apicurio serves Confluent's API.
        let (qualifier, resource) = match segments.as_slice() {
            ["contexts", context, resource @ ..] => (format!(":{context}:"), resource),
            ["apis", "ccompat", _, resource @ ..] | resource => (String::new(), resource),
        };
        let found = match resource {
            ["subjects"] => {
                let names = self.subjects.keys().filter(|name| name.starts_with(&qualifier));
                Some(json!(Vec::from_iter(names)))
            }
            ["subjects", name, "versions", version] => {
                self.subjects.get(&format!("{qualifier}{name}")).and_then(|versions| {
                    // A version is a number that counts from 1, or `latest`.
                    let number = version.parse().unwrap_or(versions.len());
                    versions.get(number - 1).cloned()
                })
            }
            _ => None,
        };
        match found {
            Some(body) => (200, body),
            None => (404, json!({"error_code": SUBJECT_NOT_FOUND})),
        }
    }
}

impl Drop for MockRegistry {
    fn drop(&mut self) {
        self.task.abort();
    }
}
