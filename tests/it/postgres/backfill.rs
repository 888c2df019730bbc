//! Rows that are there before the relay's first start: `pgoutbox init --existing send`.

use super::polling::kill_on_the_way;
use crate::checker::{Report, Workload, judge_topics, read_all};
use crate::support::{
    Database, Reader, Relay, Server, Settings, Topics, first_texts, kafka_brokers, sized,
};

quick!(existing_rows_are_sent_once);
on_postgres!(
    existing_rows_come_first_under_load,
    no_wal_is_kept_for_a_backlog,
    only_what_a_poller_has_left_is_sent,
    existing_rows_are_skipped_unless_asked_for,
    existing_rows_need_no_column_for_their_order
);

struct Scene {
    database: Database,
    topics: Topics,
    settings: Settings,
}

impl Scene {
    async fn new(server: Server, columns: &str) -> Self {
        let database = Database::create(server, "backfill").await;
        database.create_outbox().await;
        database.sql().run(&format!("ALTER TABLE outbox ADD COLUMN {columns}")).await;
        let topics = Topics::new(&kafka_brokers(), "backfill");
        let settings = Settings::new(&database, &topics);
        Self { database, topics, settings }
    }

    fn init(&self, arguments: &[&str]) -> String {
        let url = self.database.admin_url();
        let output =
            Relay::command(&self.settings, "init", &[&["--url", &url], arguments].concat());
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{output:?}");
        said
    }

    async fn insert(&self, numbers: std::ops::RangeInclusive<u32>) {
        for n in numbers {
            self.database.insert("order", "a", n).await;
        }
    }
}

const XID: &str = "seq bigserial, ADD COLUMN xid xid8 NOT NULL DEFAULT pg_current_xact_id()";

/// No gap, and each key in its order, though the relay is killed again and again while the application writes.
async fn existing_rows_come_first_under_load(server: Server) {
    for columns in [XID, "seq bigserial"] {
        let scene = Scene::new(server, columns).await;
        let before = Workload { transactions: 100, pace: None, ..Workload::endless() };
        let mut history = before.run(&scene.database).await;
        let load = Workload::endless().start(&scene.database).await;
        let said = scene.init(&["--existing", "send"]);
        assert!(said.contains("backfill ") && said.contains("deferred slot"), "{said}");
        let mut reader = Reader::new(&scene.topics);
        kill_on_the_way(&scene.settings, &mut reader, sized(5, 12)).await;
        let _relay = Relay::streaming(&scene.settings).await;
        history.merge(load.stop().await);
        let report = judge_topics(&history, read_all(&history, &mut reader), &scene.topics);
        Report { changed_duplicates: Vec::new(), ..report }.assert_clean();
    }
}

/// Nothing comes from the table and from the slot.
async fn existing_rows_are_sent_once(server: Server) {
    let scene = Scene::new(server, XID).await;
    let load = Workload::endless().start(&scene.database).await;
    scene.insert(1..=20).await;
    scene.init(&["--existing", "send"]);
    let _relay = Relay::streaming(&scene.settings).await;
    scene.database.wait_confirmed(scene.database.wal_end().await).await;
    scene.insert(21..=40).await;
    let history = load.stop().await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(history.len() + 40);
    assert_eq!(reader.read_to_end().len(), history.len() + 40);
}

/// The slot is made only when the old rows are sent.
async fn no_wal_is_kept_for_a_backlog(server: Server) {
    let scene = Scene::new(server, XID).await;
    scene.insert(1..=100).await;
    scene.init(&["--existing", "send"]);
    scene.topics.create("order", 1, 1, &[("message.timestamp.before.max.ms", "0")]).await;
    let settings = scene.settings.with("source.postgres.window.events", 10).halting();
    let mut relay = Relay::start(&settings);
    relay.wait_state("halted").await;
    assert!(!relay.log().contains("slot creation started"));
    scene.topics.configure("order", &[]).await;
    let line = relay.wait_for_log(&["replication started"]).await;
    assert!(!line.contains(r#""from":"0/0""#), "{line}");
    scene.database.insert("order", "a", 101).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(101);
    assert_eq!(reader.read_to_end().len(), 101);
}

/// By the column that pollers use, or by any condition.
async fn only_what_a_poller_has_left_is_sent(server: Server) {
    let columns =
        "seq bigserial, ADD COLUMN processed_at timestamptz, ADD COLUMN status text DEFAULT 'new'";
    for (condition, expected) in [(None, [3, 4, 5]), (Some("status = 'new'"), [2, 4, 5])] {
        let scene = Scene::new(server, columns).await;
        scene.insert(1..=4).await;
        let sent = "UPDATE outbox SET processed_at = now() WHERE payload->>'n' IN ('1', '2');
                    UPDATE outbox SET status = 'sent' WHERE payload->>'n' IN ('1', '3')";
        scene.database.sql().run(sent).await;
        let mut arguments = vec!["--existing", "send"];
        arguments.extend(condition.iter().flat_map(|condition| ["--existing-where", condition]));
        assert!(scene.init(&arguments).contains("backfill 2 rows of public.outbox"));
        let _relay = Relay::streaming(&scene.settings).await;
        scene.insert(5..=5).await;
        let mut reader = Reader::new(&scene.topics);
        reader.read_count(3);
        let expected = expected.map(|n| format!("{{\"n\": {n}}}"));
        assert_eq!(first_texts(reader.read_to_end()), expected);
    }
}

async fn existing_rows_are_skipped_unless_asked_for(server: Server) {
    let scene = Scene::new(server, XID).await;
    scene.insert(1..=2).await;
    let said = scene.init(&[]);
    assert!(said.contains("skipped  2 rows of public.outbox: treated as already sent"), "{said}");
    let _relay = Relay::streaming(&scene.settings).await;
    scene.insert(3..=3).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(1);
    assert_eq!(first_texts(reader.read_to_end()), ["{\"n\": 3}"]);
}

/// They come as they lie in the table's file, however long that is and whatever was deleted in it.
async fn existing_rows_need_no_column_for_their_order(server: Server) {
    let scene = Scene::new(server, "filler text, ALTER COLUMN filler SET STORAGE PLAIN").await;
    scene.insert(1..=2).await;
    // Each has a block of its own: they are more than is looked at in two steps.
    let fill = "INSERT INTO outbox (aggregate_type, aggregate_id, type, filler)
                SELECT 'order', 'a', 'filler', repeat('x', 7000) FROM generate_series(1, 1100)";
    scene.database.sql().run(fill).await;
    scene.insert(3..=4).await;
    scene.database.sql().run("DELETE FROM outbox WHERE filler IS NOT NULL").await;
    scene.init(&["--existing", "send"]);
    let _relay = Relay::streaming(&scene.settings).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_count(4);
    let expected = [1, 2, 3, 4].map(|n| format!("{{\"n\": {n}}}"));
    assert_eq!(first_texts(reader.read_to_end()), expected);
}
