//! Finds the late rows that appeared after the last sweep of their minute, and has them sent.
//!
//! A sweep of the whole table would find them too. However, `drop` and retention wait for a pending
//! sweep, so one is requested only for the minutes that need it.

use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;

use pgoutbox_config::Shard;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use tokio::time::{Instant, sleep};

use crate::offset::{Cursor, Offset, ago};
use crate::outbox::{Projection, Row};
use crate::preflight::{GroupConnection, is_in_expected_bucket};
use crate::scan::Scan;
use crate::store::requests::SweepRequest;
use crate::store::sent::SentLog;
use crate::store::unread::LateRowSearch;

const SEARCH_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The wait between the start of a session and the first check of whether a search is due.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(60);
/// The wait between later checks. It is long, because a failed search starts from the beginning.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Searches for late rows once a day. The schedule is stored, so a restart does not repeat a
/// finished search.
pub(super) async fn search_daily(connected: &GroupConnection) -> Infallible {
    sleep(FIRST_CHECK_DELAY.min(sabotage::max_wait())).await;
    loop {
        if let Err(failure) = search_if_due(connected).await {
            warn!(%failure, fix = failure.known_fix(), "cannot search for late rows");
        }
        sleep(CHECK_INTERVAL.min(sabotage::max_wait())).await;
    }
}

async fn search_if_due(connected: &GroupConnection) -> Result<(), Failure> {
    let first_shard = 0;
    let state = connected.registry.relay_state(&connected.group, first_shard);
    let previous = LateRowSearch::read(&state).await?;
    let is_due = previous.as_ref().is_none_or(|search| search.began_at < ago(SEARCH_INTERVAL));
    if !is_due {
        return Ok(());
    }

    let search = LateRowSearch { began_at: Timestamp::now() };
    request_sweeps(connected).await?;
    search.store(&state, previous.as_ref()).await
}

/// Compares the swept rows of every shard and topic with the sent log, and asks each shard to sweep
/// the period in which some are missing.
async fn request_sweeps(connected: &GroupConnection) -> Result<(), Failure> {
    let GroupConnection { outbox, registry, .. } = connected;
    let config = &outbox.config;
    let group = registry.require_group(config).await?;

    for (index, state) in (0..).zip(registry.relay_states(&group)) {
        let shard = Shard { index, count: group.shards };
        let partitions: Vec<u32> =
            (0..config.partitions).filter(|it| shard.owns_partition(*it)).collect();
        let sent_log = SentLog::new(&state, config);
        let progress = connected.read_lease(&state).await?.progress;

        for topic in &config.topics {
            let Some(start) = group.topics.get(topic) else { continue };
            let Some(progress) = progress.topics.get(topic) else { continue };
            let floors = start.partition_floors(partitions.iter().copied());
            let end = Cursor::start(progress.swept_up_to().minute);
            let Some(minutes) = late_minutes(connected, &sent_log, topic, floors, end).await?
            else {
                continue;
            };
            let request = SweepRequest {
                asked_at: Timestamp::now(),
                from: Cursor::start(minutes.start),
                to: Cursor::start(minutes.end),
            };
            request.store(&state, topic).await?;
        }
    }
    Ok(())
}

/// Returns the period from the first to the last minute before `end` that has a row which is
/// missing from `sent_log`. `floors` has the partitions to read, each with its floor.
///
/// To limit the load on the cluster, this sleeps after each chunk for as long as the chunk took.
async fn late_minutes(
    connected: &GroupConnection,
    sent_log: &SentLog,
    topic: &str,
    floors: Vec<(u32, Offset)>,
    end: Cursor,
) -> Result<Option<Range<i64>>, Failure> {
    let outbox = &connected.outbox;
    // A stray row waits for the operator, who may have accepted that it is not sent.
    let is_in_place =
        |row: &&Row| is_in_expected_bucket(&outbox.config.buckets, &row.bucket.name, row.id.offset);

    let mut minutes: Option<Range<i64>> = None;
    let mut scan =
        Scan::new(outbox, topic, floors, Projection::Offsets, Cursor::start(0)).with_late_rows();
    while scan.cursor() < end {
        let began = Instant::now();
        let chunk = scan.next(end).await?;
        let ids = chunk.rows.iter().filter(is_in_place).map(|row| row.id).collect();
        if !sent_log.unrecorded(topic, chunk.minute, ids).await?.is_empty() {
            let first = minutes.map_or(chunk.minute, |minutes| minutes.start);
            minutes = Some(first..chunk.minute + 1);
        }
        sleep(began.elapsed()).await;
    }
    Ok(minutes)
}
