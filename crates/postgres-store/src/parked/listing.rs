//! Reads pages of parked keys and events for the HTTP endpoint, which must answer quickly even if
//! the table has very many rows.
//!
//! The table is nearly empty until an outage fills it, so its statistics mislead the planner. Each
//! query therefore asks for the order of one index, and disables sorting. The index `parked_unit`
//! is ordered by queue (`unit_hash`) and then by place (`commit_lsn`, `ordinal`), and the primary
//! key by place alone.

use std::time::Duration;

use pgoutbox_outbox::Place;
use pgoutbox_postgres_client::{Limits, QuerySetting, SqlSession};
use pgoutbox_postgres_replication::quote::{literal, text_array};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::parked::{EventSelection, ListedEvent, ListedQueue};

use super::operator::{ERROR_CONTEXT, make_readable, read_encoding, summary_columns_sql};
use super::text::readable;

const IN_INDEX_ORDER: Limits = Limits::INHERITED
    .with(QuerySetting::NoSeqScan)
    .with(QuerySetting::NoBitmapScan)
    .with(QuerySetting::NoSort)
    .with(QuerySetting::NoParallelWorkers)
    .with_statement(Duration::from_secs(8));

/// Returns up to `limit` queues that have waiting events, ordered by their hashes, which must
/// exceed `after`.
#[boxed]
pub async fn list_queues(
    session: &SqlSession,
    slot: &str,
    after: Option<i64>,
    limit: usize,
) -> Result<Vec<ListedQueue>, Failure> {
    let is_waiting = format!("slot = {} AND fate IN ('parked', 'halted')", literal(slot));
    let is_on_page = after.map_or("true".to_owned(), |hash| format!("unit_hash > '{hash}'"));
    let is_in_queue = is_in_queue_sql("queue.hash");
    let summary = summary_columns_sql();
    let sql = format!(
        "SELECT queue.hash, queue.events, to_json(head) AS first
         FROM (SELECT unit_hash AS hash, count(*) AS events FROM pgoutbox.parked
               WHERE {is_waiting} AND {is_on_page}
               GROUP BY unit_hash ORDER BY unit_hash LIMIT {limit}) AS queue
         CROSS JOIN LATERAL (
             SELECT {summary}, aggregate_id FROM pgoutbox.parked
             WHERE {is_waiting} AND {is_in_queue}
             ORDER BY unit_hash, commit_lsn, ordinal LIMIT 1) AS head
         ORDER BY queue.hash"
    );
    let mut queues: Vec<ListedQueue> = session.fetch(ERROR_CONTEXT, IN_INDEX_ORDER, &sql).await?;
    for queue in &mut queues {
        make_event_readable(&mut queue.first);
    }
    Ok(queues)
}

/// Returns the first `limit` selected events, oldest first, without the skipped ones. Events that
/// share a place with the last one are included beyond the limit, because the next page starts
/// after that place.
#[boxed]
pub async fn list_events(
    session: &SqlSession,
    slot: &str,
    selection: &EventSelection,
    limit: usize,
) -> Result<Vec<ListedEvent>, Failure> {
    let mut conditions = vec![format!("slot = {} AND fate <> 'skipped'", literal(slot))];
    let mut order = "commit_lsn, ordinal";
    if let Some(hash) = selection.queue {
        conditions.push(is_in_queue_sql(&format!("'{hash}'")));
        order = "unit_hash, commit_lsn, ordinal";
    }
    if let Some(Place { commit_lsn, ordinal }) = selection.after {
        conditions.push(format!("(commit_lsn, ordinal) > ('{commit_lsn}'::pg_lsn, {ordinal})"));
    }
    if let Some(key) = &selection.key {
        let stored_keys = read_encoding(session).await?.stored_forms(key);
        let spellings = text_array(stored_keys.iter().map(String::as_str));
        conditions.push(format!(
            "(aggregate_id = ANY ({spellings}) OR array_to_string(key, '/', '') = ANY ({spellings}))"
        ));
    }

    let conditions = conditions.join(" AND ");
    let summary = summary_columns_sql();
    let sql = format!(
        "SELECT {summary}, aggregate_id FROM pgoutbox.parked
         WHERE {conditions} ORDER BY {order} FETCH FIRST {limit} ROWS WITH TIES"
    );
    let mut events: Vec<ListedEvent> = session.fetch(ERROR_CONTEXT, IN_INDEX_ORDER, &sql).await?;
    for event in &mut events {
        make_event_readable(event);
    }
    Ok(events)
}

fn make_event_readable(event: &mut ListedEvent) {
    make_readable(&mut event.summary);
    event.aggregate_id = event.aggregate_id.as_deref().map(readable);
}

/// Returns the condition that `unit_hash` equals the SQL expression `hash`. The condition is
/// written as a range because with `=`, the planner would drop that column from the `ORDER BY`, and
/// could then scan the events of all queues in the primary key.
fn is_in_queue_sql(hash: &str) -> String {
    format!("unit_hash >= {hash} AND unit_hash <= {hash}")
}
