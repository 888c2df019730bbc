//! Runs the relay's store jobs. A conditional write is as durable as the cursor, so no answer has a barrier.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, mpsc};
use tokio::time::sleep;
use tracing::{debug, info};

use super::index::{KIND, ParkedIndex};
use super::record::{self, Record, Skip};
use crate::cassandra::client::batches;
use crate::cassandra::outbox::RowId;
use crate::cassandra::store::lease::{Lease, is_retriable};
use crate::config::{Config, TableConfig};
use crate::outbox::{Place, Position};
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::control::ParkedRequest;
use crate::relay::parked::{Assignment, Fate, ParkedEvent, ParkedPage, Refusal, Rerouter};
use crate::relay::store::{ParkReceipt, Store, StoreAnswer, StoreContent, StoreJob};

const RETRY: Pauses = Pauses { first: Duration::from_millis(250), longest: Duration::from_secs(5) };
/// Most bytes that are loaded at once; one event may have more.
const LOADED_BYTES: u64 = 4 << 20;
/// Half of the server's default limit for a mutation.
const LARGEST_EVENT: usize = 8 << 20;

#[derive(Debug)]
pub struct ParkedStore {
    lease: Arc<Mutex<Lease>>,
    index: ParkedIndex,
    abandoned: Abandoned,
}

/// The rows of skipped events and dead letters, by topic. A read that returns one again must omit it.
#[derive(Clone, Debug, Default)]
pub struct Abandoned(Arc<parking_lot::Mutex<HashSet<(String, RowId)>>>);

#[derive(Debug, Default)]
struct Changes {
    /// With the body of a new event.
    written: Vec<(Place, Record, Option<Bytes>)>,
    removed: BTreeSet<Place>,
}

#[derive(Debug)]
enum WriteError {
    NothingWritten(Failure),
    /// The index may be out of date.
    EndsSession(Failure),
}

impl Abandoned {
    pub fn has(&self, topic: &str, id: RowId) -> bool {
        let rows = self.0.lock();
        !rows.is_empty() && rows.contains(&(topic.to_owned(), id))
    }
}

impl ParkedStore {
    /// Reads the index, and removes the copies of events that halted an earlier session.
    pub async fn open(lease: &Arc<Mutex<Lease>>, table: &TableConfig) -> Result<Self, Failure> {
        let rows = lease.lock().await.rows.clone();
        let index = ParkedIndex::read(&rows, table).await?;
        let mut store = Self { lease: Arc::clone(lease), index, abandoned: Abandoned::default() };
        store.remove_where(|_, record| record.fate == Fate::Halted).await?;
        Ok(store)
    }

    /// Removes the events of unsettled pages, which are read again: an earlier event of their key may be among those rows,
    /// and would queue behind them. Returns a page number above all stored events.
    pub async fn forget_from(&mut self, page: u64, topics: &[String]) -> Result<u64, Failure> {
        let is_read =
            |record: &Record| record.origin().is_some_and(|(topic, _)| topics.contains(&topic));
        self.remove_where(|place, it| {
            place.commit_lsn.as_u64() >= page && it.is_waiting() && is_read(it)
        })
        .await?;
        let last = self.index.records.keys().next_back();
        Ok(last.map_or(page, |last| page.max(last.commit_lsn.as_u64() + 1)))
    }

    /// Gives every event its sink, destination and ordering key under this configuration.
    pub async fn reroute(&mut self, config: &Config) -> Result<(), Failure> {
        let mut rerouter = Rerouter::new(config);
        let mut changes = Changes::default();
        let mut places = self.index.iter().peekable();
        while places.peek().is_some() {
            let page = take_page(&mut places, 1000, &mut 0);
            for event in self.index.load(&page).await? {
                let assignment = rerouter.assign(&event);
                if assignment != Assignment::of(&event) {
                    changes
                        .written
                        .extend(self.changed(event.place, |record| record.assign(assignment)));
                }
            }
        }
        drop(places);
        if !changes.written.is_empty() {
            info!(events = changes.written.len(), "rerouting parked events");
        }
        self.write(changes).await.map_err(WriteError::into_failure)
    }

    pub fn abandoned(&self) -> Abandoned {
        self.abandoned.clone()
    }

    /// `start` is where the session's source begins.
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
        while let Some(job) = jobs.recv().await {
            let answer = match job {
                StoreJob::Park(events) => answer(self.park(&events).await, StoreAnswer::Parked),
                StoreJob::Load(firsts, limit) => {
                    StoreAnswer::Loaded(self.load(&firsts, limit).await)
                }
                StoreJob::Remove(places, dead) => match self.remove(&places, &dead).await {
                    Ok(()) => StoreAnswer::Removed {
                        events: places.len().saturating_sub(dead.len()),
                        barrier: None,
                    },
                    Err(error) => StoreAnswer::Fenced(error.into_failure()),
                },
                StoreJob::Refuse(place, refusal) => {
                    let written = self.refused(place, &refusal, None).into_iter().collect();
                    if let Err(error) = self.write(Changes { written, ..Changes::default() }).await
                    {
                        debug!(?error, "cannot record another rejection of a parked event");
                    }
                    continue;
                }
                StoreJob::Record(_) => StoreAnswer::Recorded,
                StoreJob::Ask(request) => {
                    let asked =
                        self.ask(request).await.map(|places| (places, self.index.content(start)));
                    answer(asked, StoreAnswer::Asked)
                }
            };
            if answers.send(answer).await.is_err() {
                return;
            }
        }
    }

    async fn park(&mut self, events: &[ParkedEvent]) -> Result<ParkReceipt, WriteError> {
        let mut changes = Changes::default();
        let mut missing = Vec::<&ParkedEvent>::new();
        for event in events {
            let follows = |it: &&ParkedEvent| {
                event.key.is_some() && (&it.sink, &it.key) == (&event.sink, &event.key)
            };
            if event.event.tuple.size() > LARGEST_EVENT || missing.iter().any(follows) {
                missing.push(event);
                continue;
            }
            let known = self.changed(event.place, |record| {
                if record.fate == Fate::Halted {
                    record.assign(Assignment::of(event));
                }
                if let (Fate::Halted, _) | (Fate::Parked, Fate::Dead | Fate::Skipped) =
                    (record.fate, event.fate)
                {
                    record.fate = event.fate;
                }
                event.refusal.iter().for_each(|refusal| record.refuse(refusal));
            });
            changes.written.push(known.unwrap_or_else(|| {
                let (record, body) = Record::of(event);
                (event.place, record, Some(body))
            }));
        }
        self.write(changes).await?;
        Ok(ParkReceipt {
            missing: missing.iter().map(|event| event.place).collect(),
            barrier: None,
        })
    }

    async fn load(&self, firsts: &[Place], limit: usize) -> Result<Vec<ParkedPage>, Failure> {
        let mut pages = Vec::new();
        let mut bytes = 0;
        for first in firsts {
            if bytes >= LOADED_BYTES {
                break;
            }
            let mut queue = self.index.queue_from(*first).peekable();
            let places = take_page(&mut queue, limit, &mut bytes);
            pages.push((*first, places, queue.next().map(|(place, _)| place)));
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

    async fn remove(
        &mut self,
        places: &[Place],
        dead: &[(Place, Refusal)],
    ) -> Result<(), WriteError> {
        let written = dead.iter().filter_map(|(place, refusal)| {
            self.refused(*place, refusal, refusal.letter.is_none().then_some(Fate::Dead))
        });
        let is_delivered = |place: &Place| {
            self.index.records.get(place).is_some_and(Record::is_waiting)
                && dead.iter().all(|it| it.0 != *place)
        };
        let removed = places.iter().copied().filter(is_delivered).collect();
        self.write(Changes { written: written.collect(), removed }).await
    }

    async fn ask(&mut self, request: ParkedRequest) -> Result<Vec<Place>, WriteError> {
        let (filter, skip) = match request {
            ParkedRequest::Refresh | ParkedRequest::Resend | ParkedRequest::Locate(_) => {
                return Ok(Vec::new());
            }
            ParkedRequest::Retry(filter) => (filter, None),
            ParkedRequest::Skip { filter, reason, by } => {
                (filter, Some(Skip { at: Timestamp::now(), by, reason }))
            }
        };
        let fate = if skip.is_some() { Fate::Skipped } else { Fate::Parked };
        // Skipped events and dead letters are retried only by ID.
        let changes = |record: &Record| match fate {
            Fate::Skipped => record.fate != fate,
            _ => !record.is_waiting() && !filter.ids.is_empty(),
        };
        let places: Vec<_> =
            self.index.selected(&filter).filter(|it| changes(it.1)).map(|it| it.0).collect();
        let change = |place: &Place| {
            self.changed(*place, |record| (record.fate, record.skip) = (fate, skip.clone()))
        };
        self.write(Changes {
            written: places.iter().filter_map(change).collect(),
            ..Changes::default()
        })
        .await?;
        if skip.is_some() {
            return Ok(places);
        }
        let selected: HashSet<Place> =
            self.index.selected(&filter).map(|(place, _)| place).collect();
        let queues = self.index.queues(Record::is_waiting).into_iter();
        let queues = queues.filter(|queue| queue.iter().any(|(place, _)| selected.contains(place)));
        Ok(queues.filter_map(|queue| Some(queue.first()?.0)).collect())
    }

    async fn remove_where(
        &mut self,
        is_removed: impl Fn(Place, &Record) -> bool,
    ) -> Result<(), Failure> {
        let removed =
            self.index.iter().filter(|(place, it)| is_removed(*place, it)).map(|it| it.0).collect();
        self.write(Changes { removed, ..Changes::default() })
            .await
            .map_err(WriteError::into_failure)
    }

    fn refused(
        &self,
        place: Place,
        refusal: &Refusal,
        fate: Option<Fate>,
    ) -> Option<(Place, Record, Option<Bytes>)> {
        self.index.records.get(&place).filter(|record| record.is_waiting())?;
        self.changed(place, |record| {
            record.refuse(refusal);
            record.fate = fate.unwrap_or(record.fate);
        })
    }

    fn changed(
        &self,
        place: Place,
        change: impl FnOnce(&mut Record),
    ) -> Option<(Place, Record, Option<Bytes>)> {
        let mut record = self.index.records.get(&place)?.clone();
        change(&mut record);
        Some((place, record, None))
    }

    /// Retries until the outcome is certain. Deletions come last and in order, so a partial write removes no later event
    /// of a queue before an earlier one.
    async fn write(&mut self, Changes { written, removed }: Changes) -> Result<(), WriteError> {
        let put = |(place, record, body): &(Place, Record, Option<Bytes>)| {
            self.index.rows.put(KIND, &record::name(*place), record, body.clone())
        };
        let queries = written.iter().map(put).chain(self.index.deletions(&removed)).collect();
        for (number, batch) in batches(queries).into_iter().enumerate() {
            let mut batch = Some(batch);
            let mut failures = 0;
            loop {
                let mut lease = self.lease.lock().await;
                let mut result = lease.flush().await;
                if let Some(batch) = batch.take_if(|_| result.is_ok()) {
                    lease.queue(batch);
                    result = lease.flush().await;
                }
                match result {
                    Ok(()) => break,
                    Err(failure) if is_retriable(&failure) => {
                        debug!(%failure, "retrying a write of parked events");
                    }
                    Err(failure) if number > 0 || lease.is_uncertain() => {
                        return Err(WriteError::EndsSession(failure));
                    }
                    Err(failure) => return Err(WriteError::NothingWritten(failure)),
                }
                drop(lease);
                sleep(RETRY.after(failures)).await;
                failures += 1;
            }
        }
        let records = &mut self.index.records;
        records.extend(written.into_iter().map(|(place, record, _)| (place, record)));
        records.retain(|place, _| !removed.contains(place));
        *self.abandoned.0.lock() =
            records.values().filter(|it| !it.is_waiting()).filter_map(Record::origin).collect();
        Ok(())
    }
}

impl WriteError {
    fn into_failure(self) -> Failure {
        let (Self::NothingWritten(failure) | Self::EndsSession(failure)) = self;
        failure
    }
}

fn answer<T>(
    result: Result<T, WriteError>,
    answer: fn(Result<T, Failure>) -> StoreAnswer,
) -> StoreAnswer {
    match result {
        Err(WriteError::EndsSession(failure)) => StoreAnswer::Fenced(failure),
        result => answer(result.map_err(WriteError::into_failure)),
    }
}

/// Takes up to `limit` places, until `bytes` reaches [`LOADED_BYTES`].
fn take_page<'a>(
    records: &mut impl Iterator<Item = (Place, &'a Record)>,
    limit: usize,
    bytes: &mut u64,
) -> Vec<Place> {
    let mut places = Vec::new();
    while places.len() < limit
        && *bytes < LOADED_BYTES
        && let Some((place, record)) = records.next()
    {
        *bytes += record.bytes;
        places.push(place);
    }
    places
}
