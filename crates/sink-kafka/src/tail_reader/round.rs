//! Reads the tails of several partitions together. Each lane's wait ends as soon as its own tail is
//! complete or has failed.

use std::collections::HashMap;
use std::sync::Weak;
use std::time::Duration;

use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaError;
use rdkafka::{Offset, TopicPartitionList};
use tokio::time::Instant;

use super::{Session, WantedTail, bounds, discard_for};
use crate::admin::{Admin, MAX_PARTITIONS_PER_REQUEST, Reader};
use crate::error;
use crate::fetch::{self, FetchStart, Fetched, Fetcher};
use crate::shared::Shared;
use crate::tails::{Discard, TailRead};

/// How often to check whether the tails are still wanted, and whether a read is stuck.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a read waits for another producer's open transaction. Most end sooner, and one that
/// hangs must not use up the time for all other partitions.
const OPEN_TRANSACTION_WAIT: Duration = Duration::from_secs(1);

/// When a round checks why its remaining reads are not complete, and how long that may take.
const SILENCE_CHECK_DELAY: Duration = Duration::from_millis(500);
const SILENCE_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The isolation level belongs to a client, so offsets and records need one each.
pub(super) struct Clients {
    offsets: Reader,
    records: Reader,
    admin: Admin,
}

impl Clients {
    /// Creates all clients at once, so that they connect concurrently.
    pub(super) fn new(shared: &Shared) -> Result<Self, Discard> {
        let create = || -> Result<Self, KafkaError> {
            Ok(Self {
                offsets: shared.create_offset_reader()?,
                records: shared.reader_with(&fetch::properties(&shared.client_properties))?,
                admin: shared.admin_without_auto_creation()?,
            })
        };
        create().map_err(|error| Discard::Failed(error::client_creation_failed(&error).to_string()))
    }

    /// Gives the clients the current credentials, which may have rotated since the last round.
    pub(super) fn renew_login(&self, shared: &Shared) {
        shared.apply_login(self.offsets.client());
        shared.apply_login(self.records.client());
        shared.apply_login(self.admin.client.inner());
    }
}

struct PendingRead<'a> {
    tail: &'a WantedTail,
    read: TailRead,
    /// Since when the partition has had nothing readable.
    exhausted_since: Option<Instant>,
}

impl PendingRead<'_> {
    /// Takes what has arrived, and returns whether the read is complete.
    fn take(&mut self, fetched: Fetched<'_>) -> Result<bool, Discard> {
        match fetched {
            Fetched::Record { offset, record } => {
                self.read.add(offset, &record);
                self.exhausted_since = None;
            }
            // This need not be the tail's end, because an open transaction hides what follows it.
            Fetched::End { offset } => {
                self.read.advance_to(offset);
                self.exhausted_since.get_or_insert_with(Instant::now);
            }
            Fetched::Error(code) => return Err(discard_for(code)),
        }
        Ok(self.read.is_complete())
    }

    fn is_stuck(&self) -> bool {
        self.exhausted_since.is_some_and(|since| since.elapsed() >= OPEN_TRANSACTION_WAIT)
    }
}

/// Ends the wait of every `wanted` tail, unless the session stops waiting first.
pub(super) fn read(weak_session: &Weak<Session>, clients: &Clients, wanted: &[WantedTail]) {
    let all_bounds = bounds::look_up(&clients.offsets, &clients.admin, wanted);

    let Some(session) = weak_session.upgrade().filter(|it| it.is_waiting()) else { return };
    let mut starts = Vec::new();
    // Each read is stored under the index of its start.
    let mut pending = HashMap::new();
    for (tail, bounds) in all_bounds {
        let lane = tail.request.lane;
        let read = bounds.and_then(|bounds| session.tails.lock().begin_read(tail.request, bounds));
        match read {
            Ok(read) if !read.is_complete() => {
                let offset = Some(read.position());
                pending.insert(starts.len(), PendingRead { tail, read, exhausted_since: None });
                starts.push(FetchStart { topic: &tail.topic, partition: tail.partition, offset });
            }
            empty_or_failed => session.finish(lane, empty_or_failed),
        }
    }
    drop(session);
    if pending.is_empty() {
        return;
    }

    match Fetcher::start(&clients.records, &starts) {
        Ok(fetcher) => fetch_all(weak_session, &clients.records, fetcher, pending),
        Err(code) => {
            if let Some(session) = weak_session.upgrade() {
                session.fail_all(wanted, &discard_for(code));
            }
        }
    }
}

fn fetch_all(
    weak_session: &Weak<Session>,
    client: &Reader,
    mut fetcher: Fetcher<'_>,
    mut pending: HashMap<usize, PendingRead<'_>>,
) {
    let mut silence_check = Some(Instant::now() + SILENCE_CHECK_DELAY);
    let mut next_check = Instant::now() + CHECK_INTERVAL;
    while !pending.is_empty() {
        // These reads are over, each with its error if it has failed.
        let mut ended: Vec<(usize, Option<Discard>)> = Vec::new();
        fetcher.poll(CHECK_INTERVAL, |index, fetched| {
            match pending.get_mut(&index).map(|read| read.take(fetched)) {
                Some(Ok(true)) => ended.push((index, None)),
                Some(Err(reason)) => ended.push((index, Some(reason))),
                Some(Ok(false)) | None => {}
            }
        });

        let is_check_due = Instant::now() >= next_check;
        if is_check_due {
            next_check = Instant::now() + CHECK_INTERVAL;
            if silence_check.take_if(|due| Instant::now() >= *due).is_some() {
                mark_hidden_tails(client, &mut pending);
            }
            let stuck = pending.iter().filter(|(_, read)| read.is_stuck());
            ended.extend(stuck.map(|(index, _)| (*index, None)));
        } else if ended.is_empty() {
            continue;
        }

        let Some(session) = weak_session.upgrade().filter(|it| it.is_waiting()) else { return };
        for (index, failure) in ended {
            let Some(PendingRead { tail, read, .. }) = pending.remove(&index) else { continue };
            session.finish(tail.request.lane, failure.map_or(Ok(read), Err));
            fetcher.stop(index);
        }
    }
}

/// Marks the reads whose whole tail is behind an open transaction. Nothing arrives for those, not
/// even an end. `client` must be `read_committed`. If the request fails, they wait for the
/// deadline.
fn mark_hidden_tails(client: &Reader, pending: &mut HashMap<usize, PendingRead<'_>>) {
    let mut request = TopicPartitionList::new();
    for PendingRead { tail, .. } in pending.values().take(MAX_PARTITIONS_PER_REQUEST) {
        request.add_partition_offset(&tail.topic, tail.partition, Offset::End).ok();
    }
    let Ok(answer) = client.offsets_for_times(request, SILENCE_CHECK_TIMEOUT) else { return };

    for PendingRead { tail, read, exhausted_since } in pending.values_mut() {
        if let Some(found) = answer.find_partition(&tail.topic, tail.partition)
            && let Offset::Offset(readable_end) = found.offset()
            && readable_end < read.position().cast_signed()
        {
            exhausted_since.get_or_insert_with(Instant::now);
        }
    }
}
