//! Reads the [tails](super::tails) that a session asks for, and announces each lane whose wait has
//! ended.
//!
//! One thread reads in *rounds*, each for all partitions that are waiting when it begins. The
//! thread and its clients exist only from a session's first request until its [`TailReader`] is
//! dropped. Nobody waits for the thread, and a timer ends the lanes' waits, so a request that hangs
//! delays neither a stop nor the events beyond their deadline.
//!
//! `bounds` looks up where the tails start and end, and `round` fetches their records.

mod bounds;
mod round;

use std::collections::HashSet;
use std::mem::{self, Discriminant};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_primitives::log;
use pgoutbox_primitives::sabotage;
use pgoutbox_sink::{Lane, Lookup, SinkUpdate};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::{Instant, sleep_until};

use self::round::Clients;
use super::partition;
use super::shared::Shared;
use super::sleepers::Sleepers;
use super::tails::{Discard, Finished, IdHeaders, Offer, ReadRequest, TailRead, Tails};

/// How long the clients are kept after a round. A backlog can take hours to catch up.
const CLIENT_IDLE_TIME: Duration = Duration::from_secs(5);

/// The tails of one session. Dropping this ends their reads.
pub(super) struct TailReader {
    session: Arc<Session>,
    has_thread: bool,
}

/// What the relay's thread shares with the reading thread and the timer, which refer to it weakly.
struct Session {
    shared: Arc<Shared>,
    tails: Mutex<Tails>,
    /// The kinds of reasons that were logged. Each is logged once, however many partitions it has.
    logged_reasons: Mutex<HashSet<Discriminant<Discard>>>,
    /// The reading thread, once it has started.
    sleepers: Sleepers,
}

/// A request, with the names by which Kafka knows its lane.
struct WantedTail {
    request: ReadRequest,
    topic: Arc<str>,
    partition: i32,
}

impl TailReader {
    pub(super) fn new(shared: &Arc<Shared>, id_headers: &Arc<IdHeaders>) -> Self {
        let session = Session {
            shared: Arc::clone(shared),
            tails: Mutex::new(Tails::new(Arc::clone(id_headers))),
            logged_reasons: Mutex::default(),
            sleepers: Sleepers::default(),
        };
        Self { session: Arc::new(session), has_thread: false }
    }

    /// Asks [`Tails::find`], and starts the read that it may have requested.
    pub(super) fn find(&mut self, offer: Offer<'_>) -> Lookup {
        let mut tails = self.session.tails.lock();
        let was_waiting = tails.deadline().is_some();
        let lookup = tails.find(offer, Instant::now());
        let deadline = tails.deadline();
        drop(tails);

        if !was_waiting && let Some(deadline) = deadline {
            self.expire_at(deadline);
        }
        if lookup == Lookup::Wait {
            self.wake_thread();
        }
        lookup
    }

    fn expire_at(&self, deadline: Instant) {
        let session = Arc::downgrade(&self.session);
        self.session.shared.runtime.spawn(async move {
            sleep_until(deadline).await;
            if let Some(session) = session.upgrade() {
                let expired = session.tails.lock().expire(Instant::now());
                session.announce(expired);
            }
        });
    }

    fn wake_thread(&mut self) {
        if self.has_thread {
            self.session.sleepers.wake();
            return;
        }
        let session = Arc::downgrade(&self.session);
        match thread::Builder::new().name("kafka-tails".to_owned()).spawn(move || run(&session)) {
            Ok(handle) => {
                self.session.sleepers.add(handle.thread());
                self.has_thread = true;
            }
            Err(error) => {
                let reason = Discard::Failed(format!("cannot start a thread: {error}"));
                self.session.fail_all(&self.session.take_requests(), &reason);
            }
        }
    }
}

/// Reads the requested tails, until the session's reader is gone.
fn run(weak_session: &Weak<Session>) {
    let mut idle_clients: Option<Clients> = None;
    let mut last_round = Instant::now();
    while let Some(session) = weak_session.upgrade() {
        sabotage::panic_if_requested("kafka_tail_reader");
        let wanted = session.take_requests();
        if wanted.is_empty() {
            drop(session);
            let idle_time = last_round.elapsed();
            if idle_clients.is_none() {
                thread::park();
            } else if idle_time < CLIENT_IDLE_TIME {
                thread::park_timeout(CLIENT_IDLE_TIME - idle_time);
            } else {
                idle_clients = None;
            }
            continue;
        }

        let clients = match idle_clients.take().map_or_else(|| Clients::new(&session.shared), Ok) {
            Ok(clients) => clients,
            Err(reason) => {
                session.fail_all(&wanted, &reason);
                continue;
            }
        };
        clients.renew_login(&session.shared);
        // A strong reference would keep a stopped sink alive during the requests.
        drop(session);

        round::read(weak_session, &clients, &wanted);
        idle_clients = Some(clients);
        last_round = Instant::now();
    }
}

impl Session {
    fn take_requests(&self) -> Vec<WantedTail> {
        let requests = self.tails.lock().take_requests();
        let with_names = |request: ReadRequest| {
            let (topic, partition) = self.partition_of(request.lane);
            WantedTail { request, topic, partition: i32::try_from(partition).unwrap_or(i32::MAX) }
        };
        requests.into_iter().map(with_names).collect()
    }

    /// Returns the name of the lane's topic, and its partition.
    fn partition_of(&self, lane: Lane) -> (Arc<str>, u32) {
        let (index, partition) = partition::topic_and_partition(lane);
        let name = self.shared.topics().by_index(index).map(|topic| Arc::clone(&topic.name));
        (name.unwrap_or_default(), partition)
    }

    /// Whether any lane still waits. None does once the time for reading is used up.
    fn is_waiting(&self) -> bool {
        self.tails.lock().deadline().is_some()
    }

    fn finish(&self, lane: Lane, read: Result<TailRead, Discard>) {
        let finished = self.tails.lock().finish(lane, read, Instant::now());
        self.announce(finished);
    }

    fn fail_all(&self, wanted: &[WantedTail], reason: &Discard) {
        for tail in wanted {
            self.finish(tail.request.lane, Err(reason.clone()));
        }
    }

    fn announce(&self, finished: impl IntoIterator<Item = Finished>) {
        for Finished { lane, discarded } in finished {
            if let Some(reason) = discarded {
                self.log(lane, &reason);
            }
            self.shared.mailbox.put(SinkUpdate::Relane(lane));
        }
    }

    fn log(&self, lane: Lane, reason: &Discard) {
        const MESSAGE: &str = "could not read the end of a partition, so its events are sent again";
        let sink = &self.shared.name;
        let (topic, partition) = self.partition_of(lane);
        let is_first = self.logged_reasons.lock().insert(mem::discriminant(reason));
        if !is_first {
            log::debug!(%sink, %topic, partition, %reason, "{MESSAGE}");
        } else if *reason == Discard::Denied {
            // This is no warning, because an operator may withhold the ACL on purpose.
            let fix = self.shared.error_context.read_access_fix(&[&*topic]);
            log::info!(%sink, %topic, partition, %reason, fix, "{MESSAGE}");
        } else {
            log::warn!(%sink, %topic, partition, %reason, "{MESSAGE}");
        }
    }
}

/// Returns why a tail is discarded after an error of Kafka or its client.
fn discard_for(code: Code) -> Discard {
    match code {
        Code::TopicAuthorizationFailed => Discard::Denied,
        _ => Discard::Failed(code.to_string()),
    }
}
