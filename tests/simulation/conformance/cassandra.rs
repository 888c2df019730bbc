//! The Cassandra store, on the node at `CASSANDRA_NODES`. Each case has its own partition of one table.

use std::sync::Arc;

use pgoutbox::internals::cassandra::{
    Client, Lease, LeaseRow, ParkedStore, StatePartition, schema,
};
use pgoutbox::internals::config::{Config, SourceConfig};
use pgoutbox::internals::outbox::Position;
use pgoutbox::internals::relay::{Store, StoreAnswer, StoreContent, StoreJob};
use tokio::sync::{Mutex, OnceCell};

use super::subjects::Subject;
use crate::fixtures;

const KEYSPACE: &str = "CREATE KEYSPACE IF NOT EXISTS conformance
    WITH replication = {'class': 'NetworkTopologyStrategy', 'dc1': 1}";

pub struct Cassandra {
    rows: StatePartition,
    worker: Option<Store>,
}

impl Cassandra {
    pub async fn new() -> Self {
        static CREATED: OnceCell<()> = OnceCell::const_new();
        let node = crate::shared_servers::address("cassandra", "CASSANDRA_NODES");
        let text = format!(
            "source: {{cassandra: {{contact_points: '{node}', keyspace: conformance, group: g, topics: t, partitions: 1}}}}"
        );
        let SourceConfig::Cassandra(config) = Config::parse(&text, None, &|_| None).unwrap().source
        else {
            unreachable!()
        };
        let client = Client::connect(&config).await.unwrap();
        let table = schema::state(&config);
        let create = async || {
            for statement in [KEYSPACE, &table.ddl()] {
                client.create(&table.name, statement).await.unwrap();
            }
        };
        CREATED.get_or_init(create).await;
        let rows = StatePartition::new(&client, &config, uuid::Uuid::new_v4().to_string());
        LeaseRow::create(&rows).await.unwrap();
        let mut subject = Self { rows, worker: None };
        subject.open(0).await;
        subject
    }

    async fn take_lease(&self) -> Lease {
        let row = LeaseRow::read(&self.rows).await.unwrap().unwrap();
        let mut lease = Lease::after(self.rows.clone(), &row);
        lease.save(&row.progress).await.unwrap();
        lease
    }
}

impl Subject for Cassandra {
    async fn open(&mut self, start: u64) -> StoreContent {
        let lease = Arc::new(Mutex::new(self.take_lease().await));
        let store =
            ParkedStore::open(&lease, fixtures::config(&[]).source.kinds()[0]).await.unwrap();
        let (worker, content) = store.start(Position::new(start, 0));
        self.worker = Some(worker);
        content
    }

    async fn supersede(&mut self) {
        self.take_lease().await;
    }

    fn submit(&mut self, job: StoreJob) {
        self.worker.as_ref().unwrap().submit(job).unwrap();
    }

    async fn answer(&mut self) -> StoreAnswer {
        self.worker.as_mut().unwrap().answer().await.unwrap()
    }

    /// A conditional write is as durable as the cursor, so nothing waits for it.
    fn is_later(&self, barrier: Option<Position>, _: Option<Position>) -> bool {
        barrier.is_none()
    }
}
