//! Implements the relay's `store` contract for Cassandra, by running the core's jobs on parked
//! events in order.
//!
//! Every write is a conditional batch under the lease, so it fails once another instance has taken
//! over. Such a write is as durable as the stored progress, so no answer needs a barrier.
//!
//! A record is *waiting* if it is parked or halted. A `ParkedPage` has consecutive events of one
//! queue, and is unrelated to the session's pages. A `Refusal` records why an event was rejected.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pgoutbox_config::{Config, TableConfig};
use pgoutbox_outbox::{Place, Position};
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, info};
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::ParkedRequest;
use pgoutbox_relay::parked::{
    Assignment, ParkedEvent, ParkedFilter, ParkedPage, ParkedState, Refusal, Rerouter,
    SelectedEvent,
};
use pgoutbox_relay::store::{ParkOutcome, Store, StoreAnswer, StoreContent, StoreJob};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep, timeout_at};

use super::expiry::SkipExpiry;
use super::index::{KIND, ParkedIndex};
use super::record::{self, ParkedRecord, Skip};
use crate::client::split_into_batches;
use crate::outbox::RowId;
use crate::store::lease::{Lease, is_retriable};

const WRITE_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(250), longest: Duration::from_secs(5) };
/// A load takes no further event once it has this many bytes. Its last event may exceed the limit.
const MAX_LOAD_BYTES: u64 = 4 << 20;
/// Larger events cannot be parked. This is half of the server's default limit for a mutation.
const MAX_EVENT_BYTES: usize = 8 << 20;
/// How many events are loaded at a time for rerouting or erasure.
const LOAD_BATCH_SIZE: usize = 1000;
/// How often the worker looks for skipped events whose outbox rows are gone.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct ParkedStore {
    lease: Arc<Mutex<Lease>>,
    /// The in-memory copy of every stored record, by place. It lacks the events' column values.
    index: ParkedIndex,
    abandoned: AbandonedRows,
    /// Without this, skipped events are never deleted.
    expiry: Option<SkipExpiry>,
}

/// The topics and row IDs of skipped events and dead letters. The source omits these rows if it
/// reads them again.
#[derive(Clone, Debug, Default)]
pub struct AbandonedRows(Arc<parking_lot::Mutex<HashSet<(String, RowId)>>>);

/// A record to write at a place. A new event also has a body with its column values, whereas `None`
/// keeps the stored body.
type RecordWrite = (Place, ParkedRecord, Option<Bytes>);

#[derive(Debug, Default)]
struct Changes {
    written: Vec<RecordWrite>,
    removed: BTreeSet<Place>,
}

#[derive(Debug)]
enum WriteError {
    NothingWritten(Failure),
    /// Some changes may have been applied, so the index may be out of date and the session must
    /// end.
    EndsSession(Failure),
}

impl AbandonedRows {
    pub fn contains(&self, topic: &str, id: RowId) -> bool {
        let rows = self.0.lock();
        !rows.is_empty() && rows.contains(&(topic.to_owned(), id))
    }
}

impl ParkedStore {
    /// Reads the index, and removes the records of halted events. Those events were never settled,
    /// so the source reads them again.
    #[boxed]
    pub async fn open(lease: &Arc<Mutex<Lease>>, table: &TableConfig) -> Result<Self, Failure> {
        let state_partition = lease.lock().await.partition.clone();
        let index = ParkedIndex::read(&state_partition, table).await?;
        let mut store = Self {
            lease: Arc::clone(lease),
            index,
            abandoned: AbandonedRows::default(),
            expiry: None,
        };
        store.remove_where(|_, record| record.state == ParkedState::Halted).await?;
        Ok(store)
    }

    /// Removes the waiting events whose rows the new session reads again: those of `topics`, in the
    /// first unsettled `page` or a later one. Queues are sorted by page number, and the rows get
    /// higher numbers this time. If a stored event stayed, it would therefore precede an older row
    /// of its key.
    ///
    /// Returns the page number at which the session starts, which is above those of all stored
    /// events.
    pub async fn remove_unsettled_from(
        &mut self,
        page: u64,
        topics: &[String],
    ) -> Result<u64, Failure> {
        // A record's `origin` is the topic and the ID of its outbox row. Rows of other topics are
        // not read again, so their events stay.
        let is_read_again = |record: &ParkedRecord| {
            record.origin().is_some_and(|(topic, _)| topics.contains(&topic))
        };
        self.remove_where(|place, record| {
            place.commit_lsn.as_u64() >= page && record.is_waiting() && is_read_again(record)
        })
        .await?;
        let last = self.index.records.keys().next_back();
        Ok(last.map_or(page, |last| page.max(last.commit_lsn.as_u64() + 1)))
    }

    /// Gives every event that is not erased its sink, destination and ordering key under this
    /// configuration.
    pub async fn reroute(&mut self, config: &Config) -> Result<(), Failure> {
        let mut rerouter = Rerouter::new(config);
        let mut changes = Changes::default();
        let routable = self.index.iter().filter(|(_, record)| !record.is_erased());
        let mut places = routable.collect::<Vec<_>>().into_iter();
        while !places.as_slice().is_empty() {
            let mut batch_bytes = 0;
            let batch = take_within_limits(&mut places, LOAD_BATCH_SIZE, &mut batch_bytes);
            for event in self.index.load(&batch).await? {
                let assignment = rerouter.assign(&event);
                if assignment != Assignment::of(&event) {
                    changes.written.extend(
                        self.prepare_update(event.place, |record| record.assign(assignment)),
                    );
                }
            }
        }
        drop(places);

        if !changes.written.is_empty() {
            info!(events = changes.written.len(), "rerouting parked events");
        }
        self.write(changes).await.map_err(WriteError::into_failure)
    }

    /// Makes the worker delete each skipped event once retention has deleted its outbox row.
    pub fn delete_skips_with_their_rows(&mut self, expiry: SkipExpiry) {
        self.expiry = Some(expiry);
    }

    pub fn abandoned(&self) -> AbandonedRows {
        self.abandoned.clone()
    }

    /// Spawns the worker, and returns its handle and a summary of the store. `start` is where the
    /// session's source begins.
    pub fn start(self, start: Position) -> (Store, StoreContent) {
        let content = self.index.content(start);
        (Store::spawn(|jobs, answers| self.run(start, jobs, answers)), content)
    }

    async fn run(
        mut self,
        start: Position,
        mut jobs: mpsc::Receiver<StoreJob>,
        answers: mpsc::Sender<StoreAnswer>,
    ) {
        let mut expire_at = Instant::now();
        loop {
            let job = match timeout_at(expire_at, jobs.recv()).await {
                Ok(Some(job)) => job,
                Ok(None) => return,
                Err(_elapsed) => {
                    match self.remove_expired_skips().await {
                        Ok(()) => {}
                        Err(WriteError::NothingWritten(failure)) => {
                            debug!(%failure, "cannot delete expired skipped events");
                        }
                        Err(WriteError::EndsSession(failure)) => {
                            drop(answers.send(StoreAnswer::Fenced(failure)).await);
                        }
                    }
                    // Tests can shorten the interval through `sabotage::max_wait`.
                    expire_at = Instant::now() + EXPIRY_INTERVAL.min(sabotage::max_wait());
                    continue;
                }
            };
            let answer = match job {
                StoreJob::Park(events) => to_answer(self.park(&events).await, StoreAnswer::Parked),
                StoreJob::Load(queue_heads, limit) => {
                    StoreAnswer::Loaded(self.load(&queue_heads, limit).await)
                }
                StoreJob::Remove(places, dead) => match self.remove(&places, &dead).await {
                    Ok(()) => StoreAnswer::Removed {
                        // `places` includes the dead letters in `dead`, which stay in the store.
                        events: places.len().saturating_sub(dead.len()),
                        barrier: None,
                    },
                    // `Fenced` tells the core to end the session, whatever has caused the failure.
                    Err(error) => StoreAnswer::Fenced(error.into_failure()),
                },
                StoreJob::RecordRejection(place, refusal) => {
                    let new_state = None;
                    let written =
                        self.prepare_rejection(place, &refusal, new_state).into_iter().collect();
                    if let Err(error) = self.write(Changes { written, ..Changes::default() }).await
                    {
                        debug!(?error, "cannot record another rejection of a parked event");
                    }
                    // This job is best effort, and has no answer.
                    continue;
                }
                // This backend stores no receipts.
                StoreJob::WriteReceipts(_) => StoreAnswer::ReceiptsWritten,
                StoreJob::ApplyRequest(request) => {
                    let result = self
                        .apply_request(request)
                        .await
                        .map(|places| (places, self.index.content(start)));
                    to_answer(result, StoreAnswer::RequestApplied)
                }
            };
            if answers.send(answer).await.is_err() {
                return;
            }
        }
    }

    /// Stores events, or updates those that are already stored. The outcome's `missing` lists the
    /// events that were not stored: each oversized event, and the later events of its queue,
    /// which must not overtake it.
    async fn park(&mut self, events: &[ParkedEvent]) -> Result<ParkOutcome, WriteError> {
        let mut changes = Changes::default();
        let mut missing = Vec::<&ParkedEvent>::new();
        for event in events {
            let is_in_same_queue = |earlier: &&ParkedEvent| {
                event.key.is_some() && (&earlier.sink, &earlier.key) == (&event.sink, &event.key)
            };
            if event.event.tuple.size() > MAX_EVENT_BYTES || missing.iter().any(is_in_same_queue) {
                missing.push(event);
                continue;
            }

            // If the event is already stored, the record's current state decides what changes:
            // - A halted record takes the event's route and state.
            // - A parked record takes the event's state only if that is dead or skipped.
            // - A dead or skipped record keeps its state.
            let updated = self.prepare_update(event.place, |record| {
                if record.state == ParkedState::Halted {
                    record.assign(Assignment::of(event));
                }
                if let (ParkedState::Halted, _)
                | (ParkedState::Parked, ParkedState::Dead | ParkedState::Skipped) =
                    (record.state, event.state)
                {
                    record.state = event.state;
                }
                // A refusal can quote the values that an erasure has removed.
                if let Some(refusal) = &event.refusal
                    && !record.is_erased()
                {
                    record.record_rejection(refusal);
                }
            });
            changes.written.push(updated.unwrap_or_else(|| {
                let (record, body) = ParkedRecord::from_event(event);
                (event.place, record, Some(body))
            }));
        }

        self.write(changes).await?;
        Ok(ParkOutcome {
            missing: missing.iter().map(|event| event.place).collect(),
            barrier: None,
        })
    }

    /// Loads up to `limit` events from each queue that starts at one of `queue_heads`. The
    /// remaining queues are left out once [`MAX_LOAD_BYTES`] is reached.
    async fn load(&self, queue_heads: &[Place], limit: usize) -> Result<Vec<ParkedPage>, Failure> {
        let mut pages = Vec::new();
        let mut bytes = 0;
        for first in queue_heads {
            if bytes >= MAX_LOAD_BYTES {
                break;
            }
            let mut queue = self.index.queue_from(*first).peekable();
            let places = take_within_limits(&mut queue, limit, &mut bytes);
            let next = queue.next().map(|(place, _)| place);
            pages.push((*first, places, next));
        }

        let places: Vec<Place> = pages.iter().flat_map(|(_, places, _)| places).copied().collect();
        let mut events = self.index.load(&places).await?.into_iter();
        let page = |(first, places, next): (_, Vec<_>, _)| ParkedPage {
            first,
            events: events.by_ref().take(places.len()).collect(),
            next,
        };
        Ok(pages.into_iter().map(page).collect())
    }

    /// Deletes the events at `places`, except those that are also in `dead`. The former were
    /// delivered, and the latter stay as dead letters.
    async fn remove(
        &mut self,
        places: &[Place],
        dead: &[(Place, Refusal)],
    ) -> Result<(), WriteError> {
        let written = dead.iter().filter_map(|(place, refusal)| {
            // `refusal.letter` is set if the event must still be sent to a dead-letter destination,
            // so the event stays parked until then. Otherwise it becomes `Dead`, which
            // keeps it in the store without further retries.
            let new_state = if refusal.letter.is_none() { Some(ParkedState::Dead) } else { None };
            self.prepare_rejection(*place, refusal, new_state)
        });
        let is_delivered = |place: &Place| {
            self.index.records.get(place).is_some_and(ParkedRecord::is_waiting)
                && dead.iter().all(|(dead_place, _)| dead_place != place)
        };
        let removed = places.iter().copied().filter(is_delivered).collect();
        self.write(Changes { written: written.collect(), removed }).await
    }

    /// Applies an operator's request. A skip returns the places of the newly skipped or erased
    /// events, and a retry returns the first place of each queue to retry. Other requests change
    /// nothing.
    async fn apply_request(&mut self, request: ParkedRequest) -> Result<Vec<Place>, WriteError> {
        match request {
            ParkedRequest::Refresh | ParkedRequest::Resend | ParkedRequest::Locate(_) => {
                Ok(Vec::new())
            }
            ParkedRequest::Retry(filter) => self.retry(&filter).await,
            ParkedRequest::Skip { filter, reason, by, erase } => {
                let skip = Skip { at: Timestamp::now(), by, reason };
                let written = if erase {
                    self.prepare_erasure(&filter, &skip)
                        .await
                        .map_err(WriteError::NothingWritten)?
                } else {
                    let is_unskipped = |record: &ParkedRecord| record.state != ParkedState::Skipped;
                    self.prepare_state(&filter, is_unskipped, ParkedState::Skipped, Some(&skip))
                };
                let places = written.iter().map(|(place, ..)| *place).collect();
                self.write(Changes { written, ..Changes::default() }).await?;
                Ok(places)
            }
        }
    }

    /// Prepares the writes that give `state` and `skip` to the selected events for which
    /// `needs_change` holds.
    fn prepare_state(
        &self,
        filter: &ParkedFilter,
        needs_change: impl Fn(&ParkedRecord) -> bool,
        state: ParkedState,
        skip: Option<&Skip>,
    ) -> Vec<RecordWrite> {
        let changed = self.index.selected(filter).filter(|(_, record)| needs_change(record));
        let change = |(place, _)| {
            self.prepare_update(place, |record| {
                record.state = state;
                record.skip = skip.cloned();
            })
        };
        changed.filter_map(change).collect()
    }

    /// Prepares the writes that erase the selected events, unless they are erased already.
    async fn prepare_erasure(
        &self,
        filter: &ParkedFilter,
        skip: &Skip,
    ) -> Result<Vec<RecordWrite>, Failure> {
        let selected = self.index.selected(filter).filter(|(_, record)| !record.is_erased());
        let mut remaining = selected.collect::<Vec<_>>().into_iter();
        let mut written = Vec::new();
        while !remaining.as_slice().is_empty() {
            let mut batch_bytes = 0;
            let batch = take_within_limits(&mut remaining, LOAD_BATCH_SIZE, &mut batch_bytes);
            for ParkedEvent { place, event, .. } in self.index.load(&batch).await? {
                if let Some(record) = self.index.records.get(&place) {
                    let (record, body) = record.erased(&event, skip.clone());
                    written.push((place, record, Some(body)));
                }
            }
        }
        Ok(written)
    }

    /// Parks the dead and skipped events that `filter` revives, and returns the first place of each
    /// queue to retry.
    async fn retry(&mut self, filter: &ParkedFilter) -> Result<Vec<Place>, WriteError> {
        let selected = self.index.selected(filter).map(|(_, record)| SelectedEvent {
            id: &record.id,
            state: record.state,
            is_erased: record.is_erased(),
        });
        filter.refuse_retry_of_skipped(selected).map_err(WriteError::NothingWritten)?;

        let is_revived = |record: &ParkedRecord| {
            record.state.is_set_aside()
                && filter.retried_states().contains(&record.state)
                && !record.is_erased()
        };
        let written =
            self.prepare_state(filter, is_revived, ParkedState::Parked, /* skip */ None);
        self.write(Changes { written, ..Changes::default() }).await?;

        // A retry applies to every queue that contains a selected event, and starts at the head of
        // that queue.
        let selected: HashSet<Place> =
            self.index.selected(filter).map(|(place, _)| place).collect();
        let queues = self.index.queues(ParkedRecord::is_waiting).into_iter();
        let queues = queues.filter(|queue| queue.iter().any(|(place, _)| selected.contains(place)));
        Ok(queues.filter_map(|queue| queue.first().map(|(place, _)| *place)).collect())
    }

    async fn remove_expired_skips(&mut self) -> Result<(), WriteError> {
        let Some(expiry) = &self.expiry else { return Ok(()) };
        let removed = expiry.find(&self.index).await.map_err(WriteError::NothingWritten)?;
        let events = removed.len();
        if events > 0 {
            self.write(Changes { removed, ..Changes::default() }).await?;
            info!(events, "deleted expired skipped events");
        }
        Ok(())
    }

    async fn remove_where(
        &mut self,
        is_removed: impl Fn(Place, &ParkedRecord) -> bool,
    ) -> Result<(), Failure> {
        let removed = self
            .index
            .iter()
            .filter(|(place, record)| is_removed(*place, record))
            .map(|(place, _)| place)
            .collect();
        self.write(Changes { removed, ..Changes::default() })
            .await
            .map_err(WriteError::into_failure)
    }

    /// Prepares the write that records a rejection, and `new_state` if given. Returns `None` unless
    /// the event is waiting.
    fn prepare_rejection(
        &self,
        place: Place,
        refusal: &Refusal,
        new_state: Option<ParkedState>,
    ) -> Option<RecordWrite> {
        if !self.index.records.get(&place)?.is_waiting() {
            return None;
        }
        self.prepare_update(place, |record| {
            record.record_rejection(refusal);
            record.state = new_state.unwrap_or(record.state);
        })
    }

    /// Applies `change` to a copy of the record at `place`, and returns it for writing. Returns
    /// `None` if there is no record.
    fn prepare_update(
        &self,
        place: Place,
        change: impl FnOnce(&mut ParkedRecord),
    ) -> Option<RecordWrite> {
        let mut record = self.index.records.get(&place)?.clone();
        change(&mut record);
        Some((place, record, None))
    }

    /// Writes the changes to Cassandra, retrying transient failures, and then applies them to the
    /// index. Deletions come last and in order, so a partial write removes no later event of a
    /// queue before an earlier one.
    async fn write(&mut self, Changes { written, removed }: Changes) -> Result<(), WriteError> {
        let put = |(place, record, body): &RecordWrite| {
            self.index.partition.upsert_statement(
                KIND,
                &record::row_name(*place),
                record,
                body.clone(),
            )
        };
        let queries = written.iter().map(put).chain(self.index.deletions(&removed)).collect();

        for (completed_batches, batch) in split_into_batches(queries).into_iter().enumerate() {
            let mut unqueued_batch = Some(batch);
            let mut failures = 0;
            loop {
                let mut lease = self.lease.lock().await;
                // The lease holds one pending batch: `queue` sets it, and `flush` sends it and
                // keeps it until its outcome is known. So first flush any earlier
                // batch, and then queue this one. It is queued only once, because a retry's flush
                // sends it again.
                let mut result = lease.flush().await;
                if result.is_ok()
                    && let Some(batch) = unqueued_batch.take()
                {
                    lease.queue(batch);
                    result = lease.flush().await;
                }
                match result {
                    Ok(()) => break,
                    Err(failure) if is_retriable(&failure) => {
                        debug!(%failure, "retrying a write of parked events");
                    }
                    Err(failure) if completed_batches > 0 || lease.is_uncertain() => {
                        return Err(WriteError::EndsSession(failure));
                    }
                    Err(failure) => return Err(WriteError::NothingWritten(failure)),
                }
                drop(lease);
                sleep(WRITE_BACKOFF.jittered_delay(failures)).await;
                failures += 1;
            }
        }

        let records = &mut self.index.records;
        records.extend(written.into_iter().map(|(place, record, _)| (place, record)));
        records.retain(|place, _| !removed.contains(place));
        *self.abandoned.0.lock() = records
            .values()
            .filter(|it| !it.is_waiting())
            .filter_map(ParkedRecord::origin)
            .collect();
        Ok(())
    }
}

impl WriteError {
    fn into_failure(self) -> Failure {
        let (Self::NothingWritten(failure) | Self::EndsSession(failure)) = self;
        failure
    }
}

/// Wraps a job's result in the answer `variant`, unless its error must end the session.
fn to_answer<T>(
    result: Result<T, WriteError>,
    variant: fn(Result<T, Failure>) -> StoreAnswer,
) -> StoreAnswer {
    match result {
        Err(WriteError::EndsSession(failure)) => StoreAnswer::Fenced(failure),
        result => variant(result.map_err(WriteError::into_failure)),
    }
}

/// Takes up to `limit` places, and adds their events' sizes to `bytes`. It stops once that reaches
/// [`MAX_LOAD_BYTES`].
fn take_within_limits<'a>(
    records: &mut impl Iterator<Item = (Place, &'a ParkedRecord)>,
    limit: usize,
    bytes: &mut u64,
) -> Vec<Place> {
    let mut places = Vec::new();
    while places.len() < limit
        && *bytes < MAX_LOAD_BYTES
        && let Some((place, record)) = records.next()
    {
        *bytes += record.bytes;
        places.push(place);
    }
    places
}
