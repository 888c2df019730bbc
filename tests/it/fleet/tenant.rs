//! Provides the database, the topics and the configuration of one relay in a directory.

use crate::checker::{History, RunningWorkload, Workload, judge_topics, read_all_committed};
use crate::support::{
    Database, FleetFiles, Proxy, Reader, Relay, Server, Settings, Topics, kafka_brokers,
};

pub(super) struct Tenant {
    /// The name of the relay, and the stem of its file.
    pub(super) name: &'static str,
    pub(super) database: Database,
    pub(super) topics: Topics,
    /// The relay's configuration, with which it can also run outside of a directory.
    pub(super) settings: Settings,
}

impl Tenant {
    /// Creates a database with an outbox table, but no slot and no file.
    pub(super) async fn without_init(server: Server, name: &'static str) -> Self {
        let database = Database::create(server, name).await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), name);
        // Every event that the relay reads twice must show as a duplicate in its topic.
        let settings =
            Settings::new(&database, &topics).with("name", name).without_duplicate_prevention();
        Self { name, database, topics, settings }
    }

    /// Creates a database that is ready for its relay, but no file.
    pub(super) async fn without_file(server: Server, name: &'static str) -> Self {
        let tenant = Self::without_init(server, name).await;
        Relay::init(&tenant.settings, &tenant.database.admin_url());
        tenant
    }

    /// Creates a database that is ready for its relay, and adds the relay to `files`.
    pub(super) async fn add(files: &FleetFiles, server: Server, name: &'static str) -> Self {
        let tenant = Self::without_init(server, name).await;
        files.add_relay(name, &tenant.settings, &tenant.database);
        tenant
    }

    /// Rewrites the relay's file so that it reaches its database through the returned proxy.
    pub(super) async fn connect_through_proxy(&mut self, files: &FleetFiles) -> Proxy {
        let proxy = Proxy::start(self.database.cluster().port()).await;
        let url = self.database.relay_url_at(proxy.port());
        self.settings = self.settings.clone().with("source.postgres.url", url);
        files.write_relay(self.name, &self.settings);
        proxy
    }

    /// Starts a light workload, which runs until it is stopped.
    pub(super) async fn start_load(&self) -> RunningWorkload {
        Workload { writers: 1, types: &["order"], ..Workload::endless() }
            .start(&self.database)
            .await
    }

    /// Waits until the relay has confirmed everything that is committed so far.
    pub(super) async fn wait_caught_up(&self) {
        self.database.wait_confirmed(self.database.wal_end().await).await;
    }

    /// Commits event number `n`, and asserts that it arrives in Kafka.
    pub(super) async fn assert_delivers(&self, n: u32) {
        self.database.insert("order", "a", n).await;
        let id = self.database.event_id(n).await;
        Reader::new(&self.topics).read_until(&format!("event {n} of {}", self.name), |records| {
            records.iter().any(|record| record.header("id") == Some(id.as_str()))
        });
    }

    /// Asserts that all of `history` arrives intact and in order, and returns the number of
    /// duplicates.
    pub(super) fn assert_delivered(&self, history: &History) -> usize {
        let mut reader = Reader::new(&self.topics);
        let report = judge_topics(history, read_all_committed(history, &mut reader), &self.topics);
        report.assert_clean();
        report.duplicates
    }

    pub(super) async fn has_slot(&self) -> bool {
        self.database.confirmed().await.is_some()
    }
}

/// Starts a proxy in front of the shared Kafka broker, and returns it with its `host:port`.
pub(super) async fn start_broker_proxy() -> (Proxy, String) {
    let broker_port = kafka_brokers().rsplit(':').next().unwrap().parse().unwrap();
    let proxy = Proxy::start_for_broker(broker_port).await;
    let address = format!("127.0.0.1:{}", proxy.port());
    (proxy, address)
}
