//! Handles `GET /parked/keys` and `GET /parked/events`, which page through this shard's parked
//! events. They contain no payloads.
//!
//! The events come from the store, and the times of their next retries from the running relay. A
//! *queue* is the parked events of one key in one sink, and is identified by a 64-bit hash. Hashes
//! are sent as strings, because JavaScript numbers would lose precision.

use std::str::FromStr;
use std::time::Duration;

use pgoutbox_admin::parked::ParkedTable;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::{ParkedRequest, RetryTimes};
use pgoutbox_report::parked::{EventSelection, ListedEvent, ParkedEventSummary};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::EndpointState;
use super::command::{for_own_shard, run_command};
use super::trace::{LOOKUP_TIMEOUT, query_parameter};
use crate::status::Status;

const MAX_PAGE_ENTRIES: usize = 100;

/// How long a listing waits for the relay to store its halted events. If that takes longer, a later
/// listing has them.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);
/// The shortest time between two [refreshes](ParkedRequest::Refresh). A refresh makes the relay
/// read all its parked keys, so clients that poll must not cause one every time.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// One event in a response.
#[derive(Serialize)]
struct ParkedEntry {
    #[serde(flatten)]
    summary: ParkedEventSummary,
    /// Whether the event itself is the problem, so that skipping it would help.
    may_skip: bool,
    /// This is `None` if no retry is scheduled, or if the relay has not answered.
    next_retry_at: Option<Timestamp>,
}

impl ParkedEntry {
    fn new(event: ListedEvent, retry_times: &RetryTimes) -> Self {
        let ListedEvent { mut summary, aggregate_id } = event;
        // The response's `key` is the aggregate ID if that is known, and otherwise the ordering
        // key.
        if aggregate_id.is_some() {
            summary.key = aggregate_id;
        }
        let next_retry_at = retry_times.get(&summary.place()).copied();
        Self { may_skip: summary.may_be_skipped(), next_retry_at, summary }
    }
}

/// Returns a page of queues, each with its number of events and its first event.
pub(super) async fn keys(query: &str, endpoint: &EndpointState) -> Result<Value, Failure> {
    let after: Option<i64> = parse_parameter(query, "after")?;
    let limit = page_limit(query)?;
    let status = endpoint.status.borrow().clone();
    store_halted_events(&status, endpoint).await;

    let config = Box::new(for_own_shard(&status.config));
    let list = move || async move {
        // `ParkedTable::open` takes a future that performs a refresh. This one does nothing,
        // because `store_halted_events` has already requested any refresh that was needed.
        let table = Box::pin(ParkedTable::open(&config, /* refresh */ async {})).await?;
        table.list_queues(after, limit).await
    };
    let guard = endpoint.lookup_lock.lock().await;
    let mut page = run_command(LOOKUP_TIMEOUT, list).await?;
    drop(guard);

    // The store pages through the queues by hash. Within the page, list the oldest first.
    page.entries.sort_by_key(|queue| queue.first.summary.place());
    let first_events: Vec<_> = page.entries.iter().map(|queue| &queue.first).collect();
    let retry_times = ask_for_retry_times(&status, &first_events).await;
    let mut keys = Vec::new();
    for queue in page.entries {
        let first = ParkedEntry::new(queue.first, &retry_times);
        keys.push(json!({
            "key": first.summary.key,
            "queue": queue.hash.to_string(),
            "events": queue.events,
            "first": first,
        }));
    }
    Ok(json!({"keys": keys, "next": page.next.map(|hash| hash.to_string())}))
}

/// Returns a page of parked events, which `query` can limit to one queue or key.
pub(super) async fn events(query: &str, endpoint: &EndpointState) -> Result<Value, Failure> {
    let selection = EventSelection {
        queue: parse_parameter(query, "queue")?,
        key: query_parameter(query, "key"),
        after: parse_parameter(query, "after")?,
    };
    let limit = page_limit(query)?;
    let status = endpoint.status.borrow().clone();
    store_halted_events(&status, endpoint).await;

    let config = Box::new(for_own_shard(&status.config));
    let list = move || async move {
        let table = Box::pin(ParkedTable::open(&config, /* refresh */ async {})).await?;
        table.list_events(&selection, limit).await
    };
    let guard = endpoint.lookup_lock.lock().await;
    let page = run_command(LOOKUP_TIMEOUT, list).await?;
    drop(guard);

    let listed: Vec<_> = page.entries.iter().collect();
    let retry_times = ask_for_retry_times(&status, &listed).await;
    let events: Vec<_> =
        page.entries.into_iter().map(|event| ParkedEntry::new(event, &retry_times)).collect();
    Ok(json!({"events": events, "next": page.next}))
}

/// Requests a refresh if the relay has halted events, because it stores those only on request.
///
/// Otherwise this does nothing, because a refresh also parks the held events. During an outage, an
/// open web UI would gradually move the backlog from the source into the store.
async fn store_halted_events(status: &Status, endpoint: &EndpointState) {
    if !status.relay().has_halted_events {
        return;
    }
    {
        let mut refreshed_at = endpoint.parked_refreshed_at.lock();
        if refreshed_at.is_some_and(|at| at.elapsed() < MIN_REFRESH_INTERVAL) {
            return;
        }
        *refreshed_at = Some(Instant::now());
    }
    drop(timeout(REFRESH_TIMEOUT, status.requests.send_request(ParkedRequest::Refresh)).await);
}

/// Asks the relay when it retries `events`, except for those of paused sinks, which it does not
/// retry.
async fn ask_for_retry_times(status: &Status, events: &[&ListedEvent]) -> RetryTimes {
    let paused = status.relay().paused;
    let mut places = Vec::new();
    for event in events {
        if !paused.iter().any(|pause| Some(&pause.sink) == event.summary.sink.as_ref()) {
            places.push(event.summary.place());
        }
    }
    status.requests.retry_times(places).await
}

fn page_limit(query: &str) -> Result<usize, Failure> {
    let limit = parse_parameter(query, "limit")?.unwrap_or(MAX_PAGE_ENTRIES);
    if !(1..=MAX_PAGE_ENTRIES).contains(&limit) {
        return Err(Failure::configuration(format!(
            "`limit` must be from 1 to {MAX_PAGE_ENTRIES}"
        )));
    }
    Ok(limit)
}

/// Returns `None` if the parameter is missing or empty.
fn parse_parameter<T: FromStr>(query: &str, name: &str) -> Result<Option<T>, Failure> {
    let text = query_parameter(query, name).filter(|text| !text.is_empty());
    let value = text.map(|text| text.parse::<T>()).transpose();
    value.map_err(|_| Failure::configuration(format!("the parameter `{name}` is invalid")))
}
