//! Provides the mock of SQS for the benchmarks `sqs/…`. It shares the CPU with the relay, so it
//! neither parses nor stores messages, and only acknowledges the IDs of a batch's entries.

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
use tokio::time::{Instant, sleep_until};

pub(crate) const SEND_BATCH_TARGET: &str = "AmazonSQS.SendMessageBatch";
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// How much unused quota a client can save up for a burst.
const MAX_SAVED_QUOTA: Duration = Duration::from_millis(100);
/// The response to both `GetQueueUrl` and `GetQueueAttributes`.
const QUEUE_DESCRIPTION: &str = r#"{"QueueUrl":"http://127.0.0.1/123456789012/bench.fifo",
    "Attributes":{"FifoQueue":"true","MaximumMessageSize":"1048576"}}"#;
const THROTTLING_ERROR: &str =
    r#"{"__type":"com.amazonaws.sqs#RequestThrottled","message":"Rate exceeded"}"#;

/// A running mock, which answers every request after [`ROUND_TRIP`].
pub(crate) struct SqsMock {
    pub(crate) url: String,
    queue: Arc<Mutex<Queue>>,
    task: JoinHandle<()>,
}

/// The totals of all calls of `SendMessageBatch`.
#[derive(Clone, Copy, Default)]
pub(crate) struct CallCounts {
    pub(crate) accepted_calls: usize,
    pub(crate) accepted_events: usize,
    pub(crate) throttled_calls: usize,
}

impl SqsMock {
    /// Starts the mock. It has no quota if `max_calls_per_second` is `None`.
    pub(crate) async fn start(max_calls_per_second: Option<u32>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let queue = Arc::new(Mutex::new(Queue {
            max_calls_per_second,
            quota_used_until: Instant::now(),
            counts: CallCounts::default(),
        }));

        let shared = Arc::clone(&queue);
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                socket.set_nodelay(true).unwrap();
                let queue = Arc::clone(&shared);
                let service = service_fn(move |request| respond(Arc::clone(&queue), request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
            }
        });
        Self { url, queue, task }
    }

    pub(crate) fn counts(&self) -> CallCounts {
        self.queue.lock().counts
    }
}

impl Drop for SqsMock {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Queue {
    max_calls_per_second: Option<u32>,
    /// The state of a token bucket: each accepted call advances this time by its share of a
    /// second.
    quota_used_until: Instant,
    counts: CallCounts,
}

impl Queue {
    /// Counts a call with `event_count` entries, and returns whether the quota allows it.
    fn admit(&mut self, event_count: usize) -> bool {
        if let Some(quota) = self.max_calls_per_second {
            let now = Instant::now();
            if self.quota_used_until > now + MAX_SAVED_QUOTA {
                self.counts.throttled_calls += 1;
                return false;
            }
            self.quota_used_until = self.quota_used_until.max(now) + Duration::from_secs(1) / quota;
        }
        self.counts.accepted_calls += 1;
        self.counts.accepted_events += event_count;
        true
    }
}

async fn respond(
    queue: Arc<Mutex<Queue>>,
    request: Request<Incoming>,
) -> hyper::Result<Response<String>> {
    let respond_at = Instant::now() + ROUND_TRIP;
    let is_batch = request.headers().get("x-amz-target").is_some_and(|it| it == SEND_BATCH_TARGET);
    let body = request.into_body().collect().await?.to_bytes();
    let acknowledgements = acknowledge_entries(std::str::from_utf8(&body).unwrap());

    let (status, text): (u16, String) = if !is_batch {
        (200, QUEUE_DESCRIPTION.to_owned())
    } else if queue.lock().admit(acknowledgements.len()) {
        (200, format!(r#"{{"Successful":[{}],"Failed":[]}}"#, acknowledgements.join(",")))
    } else {
        (400, THROTTLING_ERROR.to_owned())
    };
    sleep_until(respond_at).await;
    Ok(Response::builder().status(status).body(text).unwrap())
}

/// Returns the JSON object that acknowledges each entry of `request`. Entries are found by the text
/// `"Id":"`, which cannot occur within a message, because its quotes are escaped.
fn acknowledge_entries(request: &str) -> Vec<String> {
    let acknowledge = |from_id: &str| {
        let (id, _rest) = from_id.split_once('"').unwrap();
        format!(r#"{{"Id":"{id}","MessageId":"5fea7756-0ea4-451a-a703-a558b933e274"}}"#)
    };
    request.split(r#""Id":""#).skip(1).map(acknowledge).collect()
}
