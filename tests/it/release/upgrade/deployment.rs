//! Provides [`Deployment`], on which the upgrade tests run a released binary and the current one in
//! turn.
//!
//! The seed's events have the event type `seeded`. A relay stores the progress of its resend as
//! JSON in the column `resend` of `pgoutbox.relay`.

use std::collections::BTreeSet;

use serde_json::Value;
use tokio::task::block_in_place;
use tokio_postgres::error::SqlState;

use super::release::{Mode, Release};
use super::unfinished_work::{self, UnfinishedWork};
use super::{member, renamed_key, stored_schedule};
use crate::checker::{Event, History, Report, Workload, judge_topics, read_all_committed};
use crate::support::{
    Cluster, Database, Reader, Record, Relay, Server, Settings, Topics, kafka_brokers, list_parked,
    run_parked, wait_until,
};

const SEED_SQL: &str = include_str!("../../../upgrade/seed.sql");

/// How many shipments the seed has.
pub(super) const SEEDED_SHIPMENTS: usize = 100;
const SEEDED_ORDERS: usize = 10;
const SEEDED_PAYMENTS: usize = 3;

/// The database, the Kafka topics and the configuration that both binaries share.
pub(super) struct Deployment {
    pub(super) release: Release,
    pub(super) mode: Mode,
    pub(super) database: Database,
    pub(super) topics: Topics,
    /// The settings that run the current binary.
    pub(super) current_settings: Settings,
    /// This is set if the release also leaves an incomplete key and a parked dead letter for the
    /// current binary.
    pub(super) unfinished_work: Option<UnfinishedWork>,
    /// Whether the configuration has an old name for the key column, which only the column history
    /// explains.
    pub(super) has_renamed_key: bool,
    /// Whether the outbox has a schedule table, in which the release leaves events.
    pub(super) has_schedule: bool,
    /// The number of shards, which is 1 for an ordinary relay.
    pub(super) shards: u16,
    /// Whether the relay is the [`member`] of a directory, which has its own tables and events.
    pub(super) is_member: bool,
}

impl Deployment {
    /// Creates an empty database and the topics. If the release can park events, the payment topic
    /// rejects every event as too large until [`Self::drain_parked_and_resend`].
    pub(super) async fn new(server: Server, release: Release, mode: Mode) -> Self {
        eprintln!("{release:?}, {mode:?}, {server:?}");
        let database = Database::create(server, "upgrade").await;
        let topics = Topics::new(&kafka_brokers(), "upgrade");
        topics.create("order", 3, 1, &[]).await;
        topics.create("shipment", 1, 1, &[]).await;
        let size_limit = release.parks_and_resends().then_some(("max.message.bytes", "64"));
        topics.create("payment", 1, 1, size_limit.as_slice()).await;
        let mut current = Settings::new(&database, &topics);
        if mode == Mode::Polling {
            current = current.with("source.postgres.mode", "table");
        }
        Self {
            release,
            mode,
            database,
            topics,
            current_settings: current,
            unfinished_work: None,
            has_renamed_key: false,
            has_schedule: false,
            shards: 1,
            is_member: false,
        }
    }

    /// Creates a deployment with everything that the fixture of `release` has for this `mode` and
    /// number of `shards`.
    pub(super) async fn for_fixture(
        server: Server,
        release: Release,
        mode: Mode,
        shards: u16,
        work: UnfinishedWork,
    ) -> Self {
        let deployment = Self::new(server, release, mode).await;
        let deployment = deployment.with_unfinished_work(work).with_schedule();
        if shards == 1 { deployment.with_renamed_key() } else { deployment.with_shards(shards) }
    }

    /// Adds the events and routes of `work`, which make the release leave an incomplete key and a
    /// parked dead letter behind. This does nothing for a release that is too old to store
    /// those.
    fn with_unfinished_work(mut self, work: UnfinishedWork) -> Self {
        if self.release.has_incomplete_keys() {
            self.current_settings = work.add_sink_and_routes(self.current_settings);
            self.unfinished_work = Some(work);
        }
        self
    }

    /// Configures the key column under an old name. [`Self::install_release`] then renames the
    /// column while the release runs. This does nothing for a release that has no column history.
    fn with_renamed_key(mut self) -> Self {
        if self.release.has_column_history() {
            self.current_settings = renamed_key::configure_old_name(self.current_settings);
            self.has_renamed_key = true;
        }
        self
    }

    /// Gives the outbox a schedule table, unless the release's fixtures have none.
    fn with_schedule(mut self) -> Self {
        if self.release.has_full_fixtures() {
            self.current_settings = stored_schedule::configure(self.current_settings);
            self.has_schedule = true;
        }
        self
    }

    fn with_shards(mut self, count: u16) -> Self {
        self.current_settings = self.current_settings.with_shards(count);
        self.shards = count;
        self
    }

    /// Returns the name of each shard's slot, which is also that of its publication and of its row
    /// in `pgoutbox.relay`.
    pub(super) fn slot_names(&self) -> Vec<String> {
        let name = self.database.name();
        match self.shards {
            1 => vec![name.to_owned()],
            count => (0..count).map(|index| format!("{name}_{index}of{count}")).collect(),
        }
    }

    /// Returns the SQL that inserts the seed in one transaction.
    pub(super) fn seed_sql(&self) -> String {
        if self.is_member {
            return member::seed_sql();
        }
        match self.unfinished_work {
            Some(_) => format!("{SEED_SQL}{}", unfinished_work::SEED_SQL),
            None => SEED_SQL.to_owned(),
        }
    }

    /// Returns the settings that run the released binary with the same configuration.
    pub(super) fn released_settings(&self) -> Settings {
        let mut settings = self.current_settings.clone();
        settings.program = self.release.binary();
        settings
    }

    /// Sets the database up with the released binary, and returns its running relays once they have
    /// processed the seed.
    pub(super) async fn install_release(&self) -> Vec<Relay> {
        let settings = self.released_settings();
        // The table is always created with the default column names.
        let mut init_settings = renamed_key::configure_default_names(settings.clone());
        if self.has_schedule {
            init_settings = stored_schedule::configure(init_settings);
        }
        run_successfully(
            &init_settings,
            "init",
            &["--url", &self.database.admin_url(), "--create-table"],
        );
        // The relay accepts either name for the event type column, but the seed and the workloads
        // insert into `type`.
        self.alter_tables("RENAME event_type TO type").await;
        if self.has_renamed_key {
            self.alter_tables(renamed_key::USE_OLD_NAME).await;
        }
        let relays = self.start(&settings).await;
        if self.has_renamed_key {
            self.alter_tables(renamed_key::USE_NEW_NAME).await;
        }
        self.database.sql().run(&self.seed_sql()).await;

        let mut delivered = SEEDED_SHIPMENTS + SEEDED_ORDERS;
        if self.release.parks_and_resends() {
            // The unfinished work includes one parked dead letter.
            let parked =
                if self.unfinished_work.is_some() { SEEDED_PAYMENTS + 1 } else { SEEDED_PAYMENTS };
            self.wait_until_true(&format!("SELECT count(*) = {parked} FROM pgoutbox.parked")).await;
        } else {
            delivered += SEEDED_PAYMENTS;
        }
        // Wait until the events that are not parked have reached Kafka.
        Reader::new(&self.topics).read_count(delivered);
        if self.has_renamed_key {
            self.wait_until_true(&renamed_key::is_rename_stored_query()).await;
        }
        if self.unfinished_work.is_some() {
            UnfinishedWork::make_key_incomplete(&settings);
        }
        if self.has_schedule {
            stored_schedule::create_events(&self.database).await;
        }
        relays
    }

    /// Applies an `action` of `ALTER TABLE` to the outbox and its schedule table in one
    /// transaction.
    async fn alter_tables(&self, action: &str) {
        let mut sql = format!("ALTER TABLE outbox {action}");
        if self.has_schedule {
            sql += &format!("; ALTER TABLE {} {action}", stored_schedule::TABLE);
        }
        self.database.sql().run(&sql).await;
    }

    /// Starts a relay for each shard, and waits until all of them stream.
    pub(super) async fn start(&self, settings: &Settings) -> Vec<Relay> {
        let mut relays: Vec<_> = match self.shards {
            1 => vec![Relay::start(settings)],
            count => (0..count).map(|index| Relay::start_shard(settings, index)).collect(),
        };
        for relay in &mut relays {
            relay.wait_state("streaming").await;
        }
        relays
    }

    /// Returns a query for the aggregate `expression` over each shard's row of `pgoutbox.relay`.
    fn shard_rows_query(&self, expression: &str) -> String {
        let slots = self.slot_names().join("', '");
        format!("SELECT {expression} FROM pgoutbox.relay WHERE slot IN ('{slots}')")
    }

    /// Stops the released relays. If the release supports resends, this first starts resending the
    /// shipments at `rate` events per second, so that the stop interrupts that resend.
    pub(super) async fn stop_release_during_resend(&self, relays: Vec<Relay>, rate: &str) {
        if !self.release.parks_and_resends() {
            return stop_cleanly(relays).await;
        }

        let arguments = ["--aggregate-type", "shipment", "--rate", rate, "--no-wait"];
        run_successfully(&self.released_settings(), "resend", &arguments);
        let has_begun = self.shard_rows_query("bool_and(coalesce((resend->>'sent')::int, 0) > 0)");
        self.wait_until_true(&has_begun).await;
        stop_cleanly(relays).await;

        let unfinished =
            self.shard_rows_query(&format!("sum((resend->>'sent')::int) < {SEEDED_SHIPMENTS}"));
        let is_unfinished = self.database.sql().value(&unfinished).await.unwrap();
        assert_eq!(is_unfinished, "t", "the resend ended before the stop could interrupt it");
    }

    /// Starts the current binary, after checking that its role cannot migrate the schema.
    pub(super) async fn start_current(&self) -> Vec<Relay> {
        let role = Cluster::new(&self.database.relay_url()).connect(self.database.name()).await;
        for ddl in ["CREATE TABLE pgoutbox.probe ()", "ALTER TABLE pgoutbox.relay ADD probe int"] {
            let error = role.try_run(ddl).await.unwrap_err();
            assert_eq!(error.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE));
        }
        self.start(&self.current_settings).await
    }

    /// Runs the current binary's `init` as the administrator.
    pub(super) fn migrate(&self) {
        run_successfully(&self.current_settings, "init", &["--url", &self.database.admin_url()]);
    }

    /// Returns a workload of orders and payments, with 1 to 4 rows per transaction. Some of its
    /// events have the same keys as the parked payments of the seed.
    pub(super) fn workload(transactions: usize) -> Workload {
        Workload { transactions, types: &["order", "payment"], rows: 1..=4, ..Workload::default() }
    }

    /// Returns the history of the seed, numbered so that its events precede those of any workload.
    pub(super) async fn seed_history(&self) -> History {
        self.history_of("outbox WHERE type = 'seeded'").await
    }

    /// Returns the history of the `rows`, which are a table with a `WHERE` clause. Within a key,
    /// the events are in the order of their IDs.
    pub(super) async fn history_of(&self, rows: &str) -> History {
        // The last column is `Event::n`, an event's position within its key. A workload uses
        // positive positions, so these events of each key get …, -2, -1, 0.
        let query = format!("SELECT id, aggregate_type, aggregate_id, type, payload,
                       1 - row_number() OVER (PARTITION BY aggregate_type, aggregate_id ORDER BY id DESC)
                     FROM {rows}");
        let mut history = History::default();
        history.commit(self.database.sql().rows(&query).await.into_iter().map(|row| {
            let row: [Option<String>; 6] = row.try_into().unwrap();
            let [id, aggregate_type, aggregate_id, event_type, payload, n] =
                row.map(Option::unwrap);
            let id = id.parse().unwrap();
            let n = n.parse().unwrap();
            Event { id, aggregate_type, aggregate_id, event_type, payload, n }
        }));
        history
    }

    /// Waits until the orders of `history` are in Kafka.
    pub(super) fn wait_for_orders(&self, history: &History) {
        read_all_committed(&history.of_type("order"), &mut Reader::new(&self.topics));
    }

    /// Waits until the orders of `history` are in Kafka and its rejected payments are parked. Until
    /// they are parked, the payments keep the confirmed position from advancing.
    pub(super) async fn wait_until_settled(&self, history: &History) {
        self.wait_for_orders(history);
        let payments = history.of_type("payment").len();
        let parked = format!("SELECT count(DISTINCT id) = {payments} FROM pgoutbox.parked");
        self.wait_until_true(&parked).await;
    }

    /// Lets Kafka accept payments, and waits until nothing is parked and the resend has ended.
    pub(super) async fn drain_parked_and_resend(&self) {
        if !self.release.parks_and_resends() {
            return;
        }
        let events = list_parked(&self.current_settings, &[]);
        assert_eq!(
            events.iter().filter(|event| event["event_type"] == "seeded").count(),
            SEEDED_PAYMENTS
        );
        // Restoring the topic's default settings removes its size limit.
        self.topics.configure("payment", &[]).await;
        // The result of `pgoutbox parked retry` is ignored, because the relay's automatic retry may
        // already have delivered the events.
        run_parked(&self.current_settings, &["retry", "--all"]);
        self.wait_until_true("SELECT count(*) = 0 FROM pgoutbox.parked").await;
        let has_ended = self.shard_rows_query("bool_and(resend->>'ended_at' IS NOT NULL)");
        self.wait_until_true(&has_ended).await;
    }

    /// Checks that Kafka has the events of `history`, in order, and no others except resent ones.
    pub(super) fn assert_delivered(&self, history: &History) {
        self.assert_records(
            history,
            read_all_committed(history, &mut Reader::new(&self.topics)).to_vec(),
        );
    }

    /// Like [`Self::assert_delivered`], but ignores record timestamps in WAL mode. An event may be
    /// both streamed and backfilled, and its two records then have different timestamps.
    pub(super) fn assert_delivered_with_backfill(&self, history: &History) {
        let mut records = read_all_committed(history, &mut Reader::new(&self.topics)).to_vec();
        if self.mode == Mode::Wal {
            for record in &mut records {
                record.timestamp = None;
            }
        }
        self.assert_records(history, records);
    }

    /// Asserts that the `records` that no resend produced are the events of `history`, in order.
    /// The last record of each key must be its newest event. `judge_topics` makes the
    /// comparison, and returns a report of the violations.
    fn assert_records(&self, history: &History, mut records: Vec<Record>) {
        records.retain(|record| !is_resent(record));
        let report = judge_topics(history, &records, &self.topics);
        eprintln!("{:?}, {:?}: {report}", self.release, self.mode);
        report.assert_newest_last();
    }

    /// Returns the payload number `n` of each shipment that has been resent to Kafka, and checks
    /// the order of those records.
    pub(super) async fn resent_shipments(&self) -> BTreeSet<u64> {
        let mut records = Reader::new(&self.topics).read_to_end().to_vec();
        records.retain(is_resent);
        let report =
            judge_topics(&self.seed_history().await.of_type("shipment"), &records, &self.topics);
        // The resend may be partial, so missing shipments are not an error here.
        Report { missing: Vec::new(), ..report }.assert_clean();
        let payloads = records.iter().map(|it| serde_json::from_str::<Value>(it.text()).unwrap());
        payloads.map(|payload| payload["n"].as_u64().unwrap()).collect()
    }

    /// Waits until the SQL query `condition` returns true.
    pub(super) async fn wait_until_true(&self, condition: &str) {
        wait_until(condition, async || {
            self.database.sql().value(condition).await.filter(|value| value == "t")
        })
        .await;
    }
}

/// Terminates the relays, and asserts that they exit successfully.
pub(super) async fn stop_cleanly(relays: Vec<Relay>) {
    for mut relay in relays {
        assert_eq!(relay.terminate().await.code(), Some(0));
    }
}

/// Runs a `pgoutbox` command, and asserts that it succeeds.
pub(super) fn run_successfully(settings: &Settings, command: &str, arguments: &[&str]) {
    let output = block_in_place(|| Relay::command(settings, command, arguments));
    assert!(output.status.success(), "{command}: {output:?}");
}

/// Runs a command with `--json` and returns its output, whatever its exit code.
pub(super) fn json_output(settings: &Settings, command: &str, arguments: &[&str]) -> Value {
    let arguments = [arguments, &["--json"]].concat();
    let output = block_in_place(|| Relay::command(settings, command, &arguments));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{command}: {output:?}"))
}

/// Returns the state that `pgoutbox trace` reports for the event `id`, such as `delivered`.
pub(super) fn traced_state(settings: &Settings, id: &str) -> Value {
    json_output(settings, "trace", &[id])["events"][0]["state"].take()
}

pub(super) fn is_resent(record: &Record) -> bool {
    record.header("pgoutbox-resent").is_some()
}
