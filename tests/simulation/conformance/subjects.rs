//! Adapts the in-memory store and PostgreSQL's store of parked events to the conformance tests,
//! which run the same cases against every store. Each store starts empty, with an open session
//! whose stream starts at LSN 0.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, resume_unwind};

use futures_util::FutureExt as _;
use pgoutbox_outbox::Position;
use pgoutbox_postgres_client as postgres;
use pgoutbox_postgres_client::{Connector, Settings, SqlSession};
use pgoutbox_postgres_store::parked::EpochClaim;
use pgoutbox_postgres_store::session::worker;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::store::{Store, StoreAnswer, StoreContent, StoreJob};

use crate::fixtures;
use crate::source::Wal;
use crate::store::{Lease, MemoryStore};

pub trait StoreUnderTest {
    /// Replaces the session with one whose stream starts at this LSN, and returns the store's
    /// summary of its parked events.
    async fn open(&mut self, start: u64) -> StoreContent;
    /// Lets another process take over the store, which fences the current session.
    async fn supersede(&mut self);
    fn submit(&mut self, job: StoreJob);
    async fn answer(&mut self) -> StoreAnswer;

    /// Returns whether a write's `barrier`, the position that must be durable for the write to
    /// survive a failover, is valid. By default, there must be one, and it must be later than
    /// `before`, the barrier from before that write.
    fn is_valid_barrier(&self, barrier: Option<Position>, before: Option<Position>) -> bool {
        barrier.is_some_and(|barrier| before.is_none_or(|before| barrier > before))
    }

    /// Submits a job, and waits for the next answer.
    async fn call(&mut self, job: StoreJob) -> StoreAnswer {
        self.submit(job);
        self.answer().await
    }
}

/// The simulation's store, which executes each job as soon as it is submitted.
#[derive(Default)]
pub struct Memory {
    store: MemoryStore,
    /// The simulated WAL, in which the store's writes get their positions.
    wal: Wal,
    /// The current session's right to write. It is `None` only during construction.
    lease: Option<Lease>,
    answers: VecDeque<StoreAnswer>,
}

impl Memory {
    pub async fn new() -> Self {
        let mut subject = Self::default();
        subject.open(0).await;
        subject
    }
}

impl StoreUnderTest for Memory {
    async fn open(&mut self, start: u64) -> StoreContent {
        // A position consists of an LSN and a row count. The count is 0 in a stream, because only
        // polling and backfills use it.
        let rows_read = 0;
        let (lease, content) = self.store.open(Position::new(start, rows_read), &mut self.wal);
        self.lease = Some(lease);
        content
    }

    async fn supersede(&mut self) {
        // Opening the store again issues a new lease, and so invalidates the one in `self.lease`.
        self.store.open(Position::default(), &mut self.wal);
    }

    fn submit(&mut self, job: StoreJob) {
        self.answers.extend(self.store.execute(self.lease.unwrap(), &job, &mut self.wal));
    }

    async fn answer(&mut self) -> StoreAnswer {
        self.answers.pop_front().unwrap()
    }
}

/// The slot's name, which also labels the test's connections, statements and database.
const NAME: &str = "conformance";
const SCHEMA: &str = concat!(
    include_str!("../../../migrations/0002_relay.sql"),
    include_str!("../../../migrations/0005_parked.sql"),
    "INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn) VALUES ('conformance', '1', 1, '0/1')"
);

pub struct Postgres {
    settings: Settings,
    session: SqlSession,
    /// The handle to the store of the current session. It is `None` only during construction.
    worker: Option<Store>,
}

/// Runs `case` in a temporary database on the server at `POSTGRES_URL`.
pub async fn with_postgres(case: impl AsyncFnOnce(&mut Postgres)) {
    let url = crate::shared_servers::address("postgres", "POSTGRES_URL");
    let separate_password = None;
    let admin =
        postgres::connect(&Settings::parse(&url, separate_password).unwrap(), NAME).await.unwrap();
    let database = format!("{NAME}_{}", uuid::Uuid::new_v4().simple());
    admin.batch(NAME, &format!("CREATE DATABASE {database}")).await.unwrap();

    let run = async {
        let (server, _) = url.rsplit_once('/').unwrap();
        let settings =
            Settings::parse(&format!("{server}/{database}"), /* separate_password */ None).unwrap();
        let session = postgres::connect(&settings, NAME).await.unwrap();
        session.batch(NAME, SCHEMA).await.unwrap();
        let mut subject = Postgres { settings, session, worker: None };
        subject.open(0).await;
        case(&mut subject).await;
    };

    // The database is dropped even if the case panics.
    let result = AssertUnwindSafe(Box::pin(run)).catch_unwind().await;
    admin.batch(NAME, &format!("DROP DATABASE {database} WITH (FORCE)")).await.unwrap();
    result.unwrap_or_else(|panic| resume_unwind(panic));
}

impl StoreUnderTest for Postgres {
    async fn open(&mut self, start: u64) -> StoreContent {
        // This raises the *epoch*, a stored counter that every write checks, so that earlier
        // sessions can no longer write.
        let claim = EpochClaim::take(&self.session, NAME).await.unwrap();
        let extra_settings = &[];
        let config = fixtures::config(extra_settings).postgres().unwrap();
        let start = Lsn::new(start);
        let content = worker::read_content(&self.session, &claim, start).await.unwrap();
        let connector = Connector::new(&config, &self.settings);
        let receipt_writer = None;
        let offset_scan = None;
        let worker = worker::start(
            &connector,
            config.source,
            claim,
            start,
            &content,
            receipt_writer,
            offset_scan,
        );
        self.worker = Some(worker);
        content
    }

    async fn supersede(&mut self) {
        EpochClaim::take(&self.session, NAME).await.unwrap();
    }

    fn submit(&mut self, job: StoreJob) {
        self.worker.as_ref().unwrap().submit(job).unwrap();
    }

    async fn answer(&mut self) -> StoreAnswer {
        loop {
            let answer = self.worker.as_mut().unwrap().next_answer().await.unwrap();
            // A report of durability answers no job, and can come at any time.
            if !matches!(answer, StoreAnswer::Durable(_)) {
                return answer;
            }
        }
    }
}
