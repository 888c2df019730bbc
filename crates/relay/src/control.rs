//! Carries an operator's requests about parked events and resends from the HTTP endpoint to the
//! running session.
//!
//! Only the relay knows which events are held in memory, and only the instance that owns the stream
//! may write to the store. Commands such as `pgoutbox parked` therefore send a request, which the
//! session handles between two batches.
//!
//! The session first *accepts* a request, and answers it later. A request that times out before it
//! is accepted is never executed.
//!
//! In the fixes of errors, `STATUS` and `PARKED_LIST` display as the commands `pgoutbox status` and
//! `pgoutbox parked list`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_outbox::Place;
use pgoutbox_primitives::advice::{PARKED_LIST, STATUS, require_reason};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::parked::ParkedFilter;
use super::status::journal::{Journal, Tone};

/// Limits the time from sending a request to its answer. It is shorter than the time after which
/// the HTTP endpoint closes a connection, so that the operator still receives the timeout as an
/// error message.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The capacity of the request channel. While it is full, further senders wait.
const MAX_QUEUED_REQUESTS: usize = 4;

/// How long to wait for [`RetryTimes`]. A session answers at its next timer tick, and a standby
/// never does.
const RETRY_QUERY_TIMEOUT: Duration = Duration::from_millis(400);

/// The time at which each waiting event is expected to be retried, by the event's place.
pub type RetryTimes = BTreeMap<Place, Timestamp>;

/// What an operator asks of the relay.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ParkedRequest {
    /// Bring the store up to date with the undelivered events in the relay's memory, because
    /// commands such as `pgoutbox parked list` read only the store.
    Refresh,
    /// Retry the selected events immediately, without waiting for their backoff.
    Retry(ParkedFilter),
    /// Skip the selected events, so that they are never delivered.
    Skip {
        filter: ParkedFilter,
        reason: String,
        /// The name of the operator, which is stored with the skipped events.
        by: String,
        /// Whether to also blank the events' stored values, which makes the skip final. This
        /// selects events that are already skipped too.
        ///
        /// The field is serialized only if it is set. Version 0.9.0 then accepts a plain skip,
        /// and rejects an erasure because of the unknown field.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        erase: bool,
    },
    /// Check the store for a resend that an operator has just submitted.
    Resend,
    /// Count the events in memory that match the filter's event IDs and table. This changes
    /// nothing. `pgoutbox trace` uses it to show whether an event is in flight or waiting.
    Locate(ParkedFilter),
}

/// The answer to a successful request, with the numbers of affected events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ParkedAnswer {
    /// The number of events that the request applied to. For `Locate`, it counts the matching
    /// events that are queued or in flight, or whose receipts are not stored yet.
    pub events: u64,
    /// The number of ordering keys of those events. Each event without a key counts as one.
    pub keys: u64,
    /// For `Skip`, the number of skipped events that were already sent without an acknowledgement.
    /// A broker may have stored them, so consumers may receive them despite the skip.
    #[serde(skip_serializing_if = "is_zero")]
    pub in_doubt: u64,
    /// For `Locate`, the number of matching events that were rejected, or wait behind a rejected
    /// event.
    #[serde(skip_serializing_if = "is_zero")]
    pub waiting: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The JSON body of the response to a failed request.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ParkedError {
    pub error: String,
    /// The instruction with which the operator can resolve the error, if one is known.
    pub fix: Option<String>,
}

impl ParkedError {
    pub fn from_failure(failure: &Failure) -> Self {
        Self { error: failure.to_string(), fix: failure.known_fix().map(str::to_owned) }
    }

    /// Converts the response back to a failure. The original class is not transmitted, so the
    /// failure becomes `Definite`, and is not retried.
    pub fn into_failure(self) -> Failure {
        let failure = Failure::definite(self.error);
        match self.fix {
            Some(fix) => failure.fix(fix),
            None => failure,
        }
    }
}

impl ParkedRequest {
    /// Rejects a request with an empty filter, which must not select all events by accident, and a
    /// skip without a reason.
    fn validate(&self) -> Result<(), Failure> {
        let filter = match self {
            Self::Refresh | Self::Resend => return Ok(()),
            Self::Retry(filter) | Self::Locate(filter) | Self::Skip { filter, .. } => filter,
        };
        if *filter == ParkedFilter::default() {
            return Err(Failure::configuration("no events selected")
                .fix("select events with --id, --table, --key, --to or --cause, or use --all"));
        }
        if filter.revives_skipped && (filter.ids.is_empty() || !matches!(self, Self::Retry(_))) {
            return Err(Failure::configuration("`skipped` applies only to a retry with `ids`")
                .fix("name the skipped events in `ids` of a retry, or remove `skipped`"));
        }
        match self {
            Self::Skip { reason, .. } => require_reason(reason, "skip events", "test order"),
            _ => Ok(()),
        }
    }

    /// Adds a retry or a skip to the activity log, unless it has affected no event. A retry names
    /// no operator, so its entry has the address of the `client`.
    pub fn log_outcome(&self, answer: ParkedAnswer, client: Option<&str>, journal: &Journal) {
        let ParkedAnswer { events, in_doubt, .. } = answer;
        if events == 0 {
            return;
        }
        match self {
            Self::Retry(_) => {
                let by = client.unwrap_or("an operator");
                let text = format!("{by} retried {}", counted(events, "parked event"));
                journal.log_activity(Tone::Plain, text);
            }
            Self::Skip { reason, by, erase, .. } => {
                let verb = if *erase { "erased" } else { "skipped" };
                let mut text = format!("{by} {verb} {}: {reason}", counted(events, "event"));
                if in_doubt > 0 {
                    text += &format!(" ({in_doubt} may already have reached the broker)");
                }
                journal.log_activity(Tone::Warning, text);
            }
            Self::Refresh | Self::Resend | Self::Locate(_) => {}
        }
    }
}

/// A request that has not been answered yet, and the channel for its answer.
#[derive(Debug)]
pub struct PendingRequest {
    pub request: ParkedRequest,
    /// The address from which the request came, if it is known.
    pub client: Option<String>,
    pub answer: oneshot::Sender<Result<ParkedAnswer, Failure>>,
}

/// Sends requests to one relay. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct RequestSender {
    /// The [`PendingRequest::client`] of this sender's requests.
    client: Option<String>,
    requests: mpsc::Sender<QueuedRequest>,
    retry_queries: mpsc::Sender<RetryQuery>,
    retry_query_signal: Arc<Notify>,
}

/// The end of the channel from which the relay accepts requests.
#[derive(Debug)]
pub struct RequestReceiver {
    requests: mpsc::Receiver<QueuedRequest>,
    retry_queries: mpsc::Receiver<RetryQuery>,
    retry_query_signal: Arc<Notify>,
}

/// Asks when the events at `places` are retried. The query changes nothing, so it does not wait for
/// a request in progress.
#[derive(Debug)]
struct RetryQuery {
    places: Vec<Place>,
    answer: oneshot::Sender<RetryTimes>,
}

/// A request in the channel, which the relay has not accepted yet.
#[derive(Debug)]
struct QueuedRequest {
    pending: PendingRequest,
    /// Tells the sender that the relay has accepted the request. The sender closes this channel
    /// when it stops waiting.
    accepted: oneshot::Sender<()>,
    /// The request must not begin after this time, even if the process was suspended until then.
    deadline: Instant,
}

impl RequestSender {
    pub fn new() -> (Self, RequestReceiver) {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let (query_sender, query_receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let signal = Arc::new(Notify::new());
        (
            Self {
                client: None,
                requests: sender,
                retry_queries: query_sender,
                retry_query_signal: Arc::clone(&signal),
            },
            RequestReceiver {
                requests: receiver,
                retry_queries: query_receiver,
                retry_query_signal: signal,
            },
        )
    }

    /// Returns a sender whose requests are attributed to the address `client`.
    #[must_use]
    pub fn for_client(&self, client: Option<String>) -> Self {
        Self { client, ..self.clone() }
    }

    /// Asks when the events at `places` are retried. The result is empty if the relay does not
    /// answer in time.
    pub async fn retry_times(&self, mut places: Vec<Place>) -> RetryTimes {
        places.sort_unstable();
        let (answer, answer_receiver) = oneshot::channel();
        if places.is_empty() || self.retry_queries.try_send(RetryQuery { places, answer }).is_err()
        {
            return RetryTimes::new();
        }
        self.retry_query_signal.notify_one();
        let answer = timeout(RETRY_QUERY_TIMEOUT, answer_receiver).await;
        answer.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Sends `request` to the relay, and waits for the answer.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid, if the relay answers with a failure, or if no answer
    /// arrives in time. A request that the relay has not accepted by then, because it is not
    /// streaming, is never executed. An accepted one may still complete.
    pub async fn send_request(&self, request: ParkedRequest) -> Result<ParkedAnswer, Failure> {
        self.send_request_until(request, Instant::now() + REQUEST_TIMEOUT).await
    }

    /// Like [`Self::send_request`], but waits only until `deadline`.
    pub async fn send_request_until(
        &self,
        request: ParkedRequest,
        deadline: Instant,
    ) -> Result<ParkedAnswer, Failure> {
        request.validate()?;
        let (answer, answer_receiver) = oneshot::channel();
        let (accepted, mut accepted_receiver) = oneshot::channel();
        let pending = PendingRequest { request, client: self.client.clone(), answer };
        let queued = QueuedRequest { pending, accepted, deadline };

        let acceptance = timeout_at(deadline, async {
            self.requests.send(queued).await.ok()?;
            (&mut accepted_receiver).await.ok()
        });
        let was_accepted = matches!(acceptance.await, Ok(Some(())));
        // The relay may accept the request just as the timeout expires. Closing the channel before
        // the final check settles that race: the request either was accepted already, or
        // can no longer be.
        accepted_receiver.close();
        if !was_accepted && accepted_receiver.try_recv().is_err() {
            let message = "the relay is not streaming and cannot accept requests";
            return Err(Failure::transient(message).fix(format!("check its state: `{STATUS}`")));
        }

        match timeout_at(deadline, answer_receiver).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_sender_dropped)) => {
                Err(Failure::transient("the relay was interrupted before it completed the request")
                    .fix(format!("list the remaining events: `{PARKED_LIST}`")))
            }
            Err(_elapsed) => Err(Failure::transient(
                "timed out waiting for the relay, which is still processing the request",
            )
            .fix(format!("list the remaining events: `{PARKED_LIST}`"))),
        }
    }
}

impl RequestReceiver {
    /// Returns the signal that a query awaits [`Self::answer_retry_queries`].
    pub(super) fn retry_query_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.retry_query_signal)
    }

    /// Answers the calls of [`RequestSender::retry_times`] that are waiting now. `look_up` receives
    /// sorted places.
    pub fn answer_retry_queries(&mut self, look_up: impl Fn(&[Place]) -> RetryTimes) {
        for _ in 0..self.retry_queries.len() {
            if let Ok(query) = self.retry_queries.try_recv()
                && !query.answer.is_closed()
            {
                drop(query.answer.send(look_up(&query.places)));
            }
        }
    }

    /// Accepts the next request whose sender is still waiting. Returns `None` once every
    /// [`RequestSender`] is dropped. This method is cancel-safe.
    pub async fn recv(&mut self) -> Option<PendingRequest> {
        loop {
            let QueuedRequest { pending, accepted, deadline } = self.requests.recv().await?;
            // If the sender has stopped waiting, the operator no longer expects the request to run,
            // so it is discarded.
            if Instant::now() < deadline && accepted.send(()).is_ok() {
                return Some(pending);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An answer with arbitrary counts.
    const ANSWER: ParkedAnswer = ParkedAnswer { events: 2, keys: 1, in_doubt: 0, waiting: 0 };

    fn everything() -> ParkedFilter {
        ParkedFilter { all: true, ..ParkedFilter::default() }
    }

    fn skip(filter: ParkedFilter, reason: &str) -> ParkedRequest {
        ParkedRequest::Skip {
            filter,
            reason: reason.to_owned(),
            by: "ann".to_owned(),
            erase: false,
        }
    }

    #[test]
    fn version_0_9_accepts_a_skip_and_rejects_an_erasure() {
        /// The skip request as version 0.9.0 parses it, both from HTTP and when it is forwarded.
        #[derive(Deserialize)]
        #[serde(rename_all = "snake_case", deny_unknown_fields)]
        #[expect(dead_code, reason = "only the parsing matters")]
        enum OldRequest {
            Skip { filter: ParkedFilter, reason: String, by: String },
        }
        let is_accepted = |erase| {
            let reason = "asked for".to_owned();
            let by = "ann".to_owned();
            let request = ParkedRequest::Skip { filter: everything(), reason, by, erase };
            serde_json::from_value::<OldRequest>(serde_json::to_value(request).unwrap()).is_ok()
        };
        assert!(is_accepted(false));
        assert!(!is_accepted(true));
    }

    #[test]
    fn the_activity_log_names_who_has_changed_events() {
        let journal = Journal::default();
        let client = Some("10.0.0.7");
        ParkedRequest::Retry(everything()).log_outcome(ANSWER, client, &journal);
        ParkedRequest::Refresh.log_outcome(ANSWER, client, &journal);
        skip(everything(), "not needed").log_outcome(ANSWER, client, &journal);
        skip(everything(), "too late").log_outcome(ParkedAnswer::default(), client, &journal);
        let texts = Vec::from_iter(journal.activity_after(0).into_iter().map(|it| it.text));
        assert_eq!(texts, ["10.0.0.7 retried 2 parked events", "ann skipped 2 events: not needed"]);
    }

    #[test]
    fn a_request_needs_a_filter_and_a_skip_needs_a_reason() {
        assert!(skip(everything(), "not needed").validate().is_ok());
        assert!(skip(everything(), " ").validate().is_err());
        let refusal = skip(everything(), "WHY").validate().unwrap_err();
        assert!(refusal.known_fix().unwrap().starts_with("replace the placeholder `WHY`"));
        assert!(skip(ParkedFilter::default(), "not needed").validate().is_err());
        assert!(ParkedRequest::Retry(ParkedFilter::default()).validate().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn the_sender_receives_the_answer() {
        let (sender, mut receiver) = RequestSender::new();
        let response =
            tokio::spawn(async move { sender.send_request(ParkedRequest::Refresh).await });
        let pending = receiver.recv().await.unwrap();
        assert_eq!(pending.request, ParkedRequest::Refresh);
        pending.answer.send(Ok(ANSWER)).unwrap();
        assert_eq!(response.await.unwrap().unwrap(), ANSWER);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_times_out_before_acceptance_is_never_executed() {
        let (sender, mut receiver) = RequestSender::new();
        // Nothing receives the skip, so it times out in the channel.
        let failure = sender.send_request(skip(everything(), "not needed")).await.unwrap_err();
        assert!(failure.to_string().contains("is not streaming"), "{failure}");

        // The receiver passes over the skip. It accepts the next request, and drops it without an
        // answer.
        let next = tokio::spawn(async move { sender.send_request(ParkedRequest::Refresh).await });
        assert_eq!(receiver.recv().await.unwrap().request, ParkedRequest::Refresh);
        let failure = next.await.unwrap().unwrap_err();
        assert!(failure.to_string().contains("interrupted"), "{failure}");
        assert!(receiver.recv().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_accepted_request_that_times_out_is_reported_as_still_processing() {
        let (sender, mut receiver) = RequestSender::new();
        let response =
            tokio::spawn(async move { sender.send_request(ParkedRequest::Refresh).await });
        let _unanswered = receiver.recv().await.unwrap();
        let failure = response.await.unwrap().unwrap_err();
        assert!(failure.to_string().contains("still processing"), "{failure}");
    }
}
