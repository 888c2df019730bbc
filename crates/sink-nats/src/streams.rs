//! Finds and creates streams through the JetStream API.
//!
//! The sink creates only the stream that its `create_stream` setting describes, and never changes
//! an existing one.

use std::time::Duration;

use async_nats::Request;
use pgoutbox_config::CreateStream;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::NatsConnection;

const API_TIMEOUT: Duration = Duration::from_secs(2);
/// The fewest replicas with which a stream survives the loss of a server.
const DEFAULT_REPLICAS: usize = 3;
/// The failure code for a missing stream, which is JetStream's `err_code` with the prefix `JS_`.
const STREAM_NOT_FOUND: &str = "JS_10059";
/// The failure code with which a server outside a cluster refuses more than one replica.
const REPLICAS_NOT_SUPPORTED: &str = "JS_10074";
/// JetStream's `err_code` while too few servers can take a replica, for example during a restart.
const NO_SUITABLE_PEERS: u32 = 10005;
/// JetStream's `err_code` while it cannot serve requests, for example during a leader election.
const TEMPORARILY_UNAVAILABLE: u32 = 10008;

/// The error object in a response of the JetStream API, or in the reply to a publish.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ApiError {
    pub err_code: u32,
    pub description: String,
}

/// The fields that the sink reads from any response of the stream API.
#[derive(Deserialize)]
struct ApiResponse {
    error: Option<ApiError>,
    /// The stream names in a response to `NAMES`.
    streams: Option<Vec<String>>,
    /// The stream's settings in a response to `INFO`.
    config: Option<StreamSettings>,
}

/// The settings of a stream that decide whether it can lose events. A `max_*` limit applies only if
/// it is positive.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StreamSettings {
    /// Where messages are kept: `file` or `memory`.
    pub storage: String,
    /// When messages are removed. With `interest`, a message that matches no consumer is removed
    /// at once.
    pub retention: String,
    /// Whether a full stream deletes its oldest messages (`old`) or rejects further ones (`new`).
    pub discard: String,
    pub num_replicas: u32,
    pub max_msgs: i64,
    pub max_bytes: i64,
    pub max_msgs_per_subject: i64,
    /// Whether a subject at `max_msgs_per_subject` rejects further messages, instead of losing its
    /// oldest.
    pub discard_new_per_subject: bool,
    /// Whether the stream sends no acknowledgements to publishers.
    pub no_ack: bool,
}

impl NatsConnection {
    /// Sends a request to the stream API. An error response, or the lack of a valid response,
    /// becomes a failure.
    async fn call_stream_api(&self, method: &str, body: Value) -> Result<ApiResponse, Failure> {
        let subject = format!("$JS.API.STREAM.{method}");
        let request = Request::new().payload(body.to_string().into()).timeout(Some(API_TIMEOUT));
        let response = self.client.send_request(subject.clone(), request).await.ok();
        match response.and_then(|it| serde_json::from_slice(&it.payload).ok()) {
            Some(ApiResponse { error: Some(ApiError { err_code, description }), .. }) => {
                let class = if matches!(err_code, TEMPORARILY_UNAVAILABLE | NO_SUITABLE_PEERS) {
                    FailureClass::Transient
                } else {
                    FailureClass::Fixable
                };
                Err(Failure::new(class, format!("`{subject}` failed: {description}"))
                    .code(format!("JS_{err_code}")))
            }
            Some(response) => Ok(response),
            None => Err(Failure::transient(format!("JetStream did not answer `{subject}`"))
                .fix("enable JetStream, and let the user publish to that subject")),
        }
    }

    /// Returns the names of the streams that have a subject which matches `filter`.
    pub(super) async fn stream_names(&self, filter: &str) -> Result<Vec<String>, Failure> {
        Ok(self
            .call_stream_api("NAMES", json!({"subject": filter}))
            .await?
            .streams
            .unwrap_or_default())
    }

    /// Returns a stream's settings, or `None` if it does not exist.
    pub(super) async fn stream_settings(
        &self,
        name: &str,
    ) -> Result<Option<StreamSettings>, Failure> {
        match self.call_stream_api(&format!("INFO.{name}"), json!({})).await {
            Err(failure) if failure.error_code() == Some(STREAM_NOT_FOUND) => Ok(None),
            response => Ok(response?.config),
        }
    }

    /// Creates the configured stream if it is missing. An existing one is never changed.
    pub(super) async fn create_stream(&self) -> Result<(), Failure> {
        let Some(stream) = &self.settings.config.create_stream else { return Ok(()) };
        if self.stream_settings(&stream.name).await?.is_some() {
            return Ok(());
        }

        let mut replicas = stream.replicas.unwrap_or(DEFAULT_REPLICAS);
        let mut created = self.send_create_request(stream, replicas).await;
        // Only a server outside a cluster gets a stream with one replica. A cluster also refuses
        // replicas while a server restarts, and the stream would then lack them for good.
        let is_standalone = created
            .as_ref()
            .is_err_and(|failure| failure.error_code() == Some(REPLICAS_NOT_SUPPORTED));
        if is_standalone && stream.replicas.is_none() {
            replicas = 1;
            created = self.send_create_request(stream, replicas).await;
        }
        created.map_err(|failure| creation_failure(failure, replicas))?;
        log::info!(stream = stream.name, replicas, "created the stream");
        Ok(())
    }

    async fn send_create_request(
        &self,
        stream: &CreateStream,
        replicas: usize,
    ) -> Result<(), Failure> {
        let CreateStream { name, subjects, max_age, max_bytes, .. } = stream;
        // For both limits, 0 means unlimited. `discard: new` makes a full stream reject events
        // instead of deleting old ones.
        let max_age = i64::try_from(max_age.unwrap_or_default().as_nanos()).unwrap_or(i64::MAX);
        let settings = json!({
            "name": name, "subjects": subjects, "num_replicas": replicas, "max_age": max_age,
            "storage": "file", "discard": "new", "max_bytes": max_bytes.unwrap_or(0),
        });
        self.call_stream_api(&format!("CREATE.{name}"), settings).await.map(drop)
    }

    /// Checks whether a publish has failed because no stream has `subject`, after trying to create
    /// the configured stream. Returns the failure to report if there is still no such stream,
    /// and `None` if there is one or the API does not answer.
    pub(super) async fn diagnose_missing_stream(&self, subject: &str) -> Option<Failure> {
        let diagnosis = async {
            // Many events fail at once, so they take turns, which limits the load on the API.
            let _guard = self.diagnosis_lock.lock().await;
            let created = self.create_stream().await;
            let is_missing = self.stream_names(subject).await.ok()?.is_empty();
            if !is_missing {
                return None;
            }
            match created {
                Ok(()) => Some(no_stream_failure(subject)),
                Err(failure) => Some(failure),
            }
        };
        timeout(API_TIMEOUT, diagnosis).await.ok()?
    }
}

/// Adds the fix to the `failure` to create a stream with this many `replicas`.
fn creation_failure(failure: Failure, replicas: usize) -> Failure {
    if failure.class() == FailureClass::Transient && replicas > 1 {
        return failure.fix(format!(
            "start the servers that are down: the stream needs {replicas} with enough storage; if \
             the cluster is smaller, set `replicas` in the sink's `create_stream` to its size"
        ));
    }
    failure.fix("correct the sink's `create_stream`, or create the stream yourself")
}

pub(super) fn no_stream_failure(subject: &str) -> Failure {
    Failure::fixable(format!("no stream has the subject `{subject}`"))
        .code("no_stream")
        .fix("add the subject to a stream, or name a new stream and its `subjects` in the sink's `create_stream`")
}
