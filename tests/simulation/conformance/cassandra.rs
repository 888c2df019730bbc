//! Adapts Cassandra's store of parked events to the conformance tests, which run the same cases
//! against every store.
//!
//! It uses the node at `CASSANDRA_NODES`. Each case has its own partition of one shared state
//! table.

use std::sync::Arc;

use pgoutbox_cassandra::client::Client;
use pgoutbox_cassandra::schema;
use pgoutbox_cassandra::store::lease::{Lease, LeaseRow};
use pgoutbox_cassandra::store::parked::ParkedStore;
use pgoutbox_cassandra::store::table::StatePartition;
use pgoutbox_config::{Config, SourceConfig};
use pgoutbox_outbox::Position;
use pgoutbox_relay::store::{Store, StoreAnswer, StoreContent, StoreJob};
use tokio::sync::{Mutex, OnceCell};

use super::subjects::StoreUnderTest;
use crate::fixtures;

const CREATE_KEYSPACE: &str = "CREATE KEYSPACE IF NOT EXISTS conformance
    WITH replication = {'class': 'NetworkTopologyStrategy', 'dc1': 1}";

pub struct Cassandra {
    partition: StatePartition,
    /// The handle to the store of the current session. It is `None` only during construction.
    worker: Option<Store>,
}

impl Cassandra {
    /// Creates an empty store, with an open session whose stream starts at position 0.
    pub async fn new() -> Self {
        static CREATED: OnceCell<()> = OnceCell::const_new();
        let node = crate::shared_servers::address("cassandra", "CASSANDRA_NODES");
        let text = format!(
            "source: {{cassandra: {{contact_points: '{node}', keyspace: conformance, group: g, topics: t, partitions: 1}}}}"
        );
        // The configuration has no file, and uses no environment variables.
        let SourceConfig::Cassandra(config) = Config::parse(&text, None, &|_| None).unwrap().source
        else {
            unreachable!()
        };

        let client = Client::connect(&config).await.unwrap();
        let table = schema::state(&config);
        let create = async || {
            for statement in [CREATE_KEYSPACE, &table.ddl()] {
                client.run_ddl(&table.name, statement).await.unwrap();
            }
        };
        CREATED.get_or_init(create).await;

        let partition = StatePartition::new(&client, &config, uuid::Uuid::new_v4().to_string());
        LeaseRow::create(&partition).await.unwrap();
        let mut subject = Self { partition, worker: None };
        subject.open(0).await;
        subject
    }

    /// Takes over the lease on the partition, which fences the writes of its previous holder.
    async fn take_lease(&self) -> Lease {
        let row = LeaseRow::read(&self.partition).await.unwrap().unwrap();
        let mut lease = Lease::for_takeover(self.partition.clone(), &row);
        // The takeover takes effect with this write, which leaves the stored progress unchanged.
        lease.save(&row.progress).await.unwrap();
        lease
    }
}

impl StoreUnderTest for Cassandra {
    /// Starts a new session whose stream begins at position `start`, and returns the store's
    /// summary of its parked events.
    async fn open(&mut self, start: u64) -> StoreContent {
        let lease = Arc::new(Mutex::new(self.take_lease().await));
        // The cases park rows of the simulation's only outbox table, so the store gets the
        // configuration of that table.
        let extra_settings = &[];
        let config = fixtures::config(extra_settings);
        let table_config = config.source.table_configs()[0];
        let store = ParkedStore::open(&lease, table_config).await.unwrap();
        // The second part of a position counts the rows that were already read at `start`.
        let rows_read = 0;
        let (worker, content) = store.start(Position::new(start, rows_read));
        self.worker = Some(worker);
        content
    }

    /// Simulates a takeover by another relay, after which the open session may no longer write.
    async fn supersede(&mut self) {
        self.take_lease().await;
    }

    fn submit(&mut self, job: StoreJob) {
        self.worker.as_ref().unwrap().submit(job).unwrap();
    }

    async fn answer(&mut self) -> StoreAnswer {
        self.worker.as_mut().unwrap().next_answer().await.unwrap()
    }

    /// Expects a write to return no barrier. Cassandra stores parked events as durably as the
    /// relay's position, so the relay has nothing to wait for before it confirms them.
    fn is_valid_barrier(&self, barrier: Option<Position>, _before_write: Option<Position>) -> bool {
        barrier.is_none()
    }
}
