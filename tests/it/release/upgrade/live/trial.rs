//! Tests that a trial which version 0.6.0 started with `run --url` misses no event across upgrades
//! and rollbacks.
//!
//! The binaries run in turn. Each odd-numbered event is inserted while a relay runs, and each
//! even-numbered one while none does, so four runs deliver the events 1 to 7.

use crate::release::upgrade::release::Release;
use crate::support::{Database, Reader, Relay, Server, Topics, deduplicated_texts, kafka_brokers};

/// The release is identified by its commit hash.
const VERSION_0_6_0: Release = Release("3f6b1437");

/// Each case has the options of `run`, in which `NAME` stands for the database name, and the
/// columns to add to the outbox. The first case streams the WAL, the second polls by `xid`, and the
/// third polls by a status column.
const CASES: [(&str, &str); 3] = [
    ("--slot NAME", "seq bigserial"),
    ("--poll", "seq bigserial, ADD COLUMN xid xid8 NOT NULL DEFAULT pg_current_xact_id()"),
    ("--poll", "seq bigserial, ADD COLUMN processed_at timestamptz"),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn printing_pipelines_continue_without_a_gap() {
    for (options, columns) in CASES {
        let pipeline = Pipeline::new(options, columns).await;
        let mut printed = Vec::new();
        for (n, program) in (1..).step_by(2).zip(programs()) {
            let no_sink_options = "";
            let mut process = pipeline.start(&program, no_sink_options).await;
            pipeline.insert(n).await;
            // The payload `{"n": N}` is printed inside a JSON string, where its quotes are escaped.
            process.wait_for_log(&[&format!(r#"{{\"n\": {n}}}"#)]).await;
            assert!(process.terminate().await.success());
            printed.extend(process.printed().iter().map(|event| event["payload"].clone()));
            pipeline.insert(n + 1).await;
        }
        assert_eq!(printed, payloads_through(7), "{options} with {columns}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn kafka_pipelines_continue_without_a_gap() {
    for (options, columns) in CASES {
        let pipeline = Pipeline::new(options, columns).await;
        let topic = format!("outbox.event.{}", pipeline.database.name());
        let mut reader = Reader::new(&Topics::named(&kafka_brokers(), &topic));
        for (n, program) in (1..).step_by(2).zip(programs()) {
            let mut process =
                pipeline.start(&program, &format!("--kafka {}", kafka_brokers())).await;
            pipeline.insert(n).await;
            reader.read_count(n as usize);
            assert!(process.terminate().await.success());
            pipeline.insert(n + 1).await;
        }
        assert_eq!(
            deduplicated_texts(reader.read_to_end()),
            payloads_through(7),
            "{options} with {columns}"
        );
    }
}

/// Returns the binary for each of the four runs: the release, an upgrade, a rollback and a second
/// upgrade.
fn programs() -> [String; 4] {
    let released = VERSION_0_6_0.binary().display().to_string();
    [released.clone(), "pgoutbox".to_owned(), released, "pgoutbox".to_owned()]
}

fn payloads_through(last: u32) -> Vec<String> {
    (1..=last).map(|n| format!(r#"{{"n": {n}}}"#)).collect()
}

/// The database of a trial, and the `run` options that select how its outbox is read.
struct Pipeline {
    database: Database,
    options: String,
}

impl Pipeline {
    async fn new(options: &str, columns: &str) -> Self {
        let database = Database::create(Server::Newest, "pipeline").await;
        database.create_outbox().await;
        database.sql().run(&format!("ALTER TABLE outbox ADD COLUMN {columns}")).await;
        Self { options: options.replace("NAME", database.name()), database }
    }

    /// Starts `program`, and waits until it reads the outbox. With empty `sink_options`, it prints
    /// the events.
    async fn start(&self, program: &str, sink_options: &str) -> Relay {
        let url = self.database.admin_url();
        let mut process = Relay::start_in_shell(&format!(
            "{program} run --url {url} {} {sink_options}",
            self.options
        ));
        let line = process.wait_for_log(&["reading  public.outbox"]).await;
        // The trial must not use a temporary slot, which would miss the events that are inserted
        // between runs.
        assert!(line.contains("by polling") || line.contains("persistent slot"), "{line}");
        process
    }

    /// Inserts an event with the payload `{"n": n}`. The database name is its aggregate type, which
    /// gives each test its own Kafka topic.
    async fn insert(&self, n: u32) {
        let aggregate_id = "a";
        self.database.insert(self.database.name(), aggregate_id, n).await;
    }
}
