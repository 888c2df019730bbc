//! Relays with and without the setting read the same WAL, and must send the same records.

use std::collections::HashSet;
use std::process::Command;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};

use super::{BULK, FALLBACK, start, streaming};
use crate::common::process::run;
use crate::support::{Database, Relay, Server, Settings, Sql, sized, wait_until};

on_each_postgres!(both_protocols_give_the_same_records);

/// Statements of two connections, of which the second is marked with `>`. `#` is the number of the round.
const SEQUENCES: [&str; 9] = [
    "BEGIN; SAVEPOINT a; EVENT; TOAST; ROLLBACK TO a; COMMIT",
    "BEGIN; BULK; SAVEPOINT a; MESSAGE; BULK; ROLLBACK TO a; COMMIT",
    "BEGIN; WRITE; SAVEPOINT a; INSERT INTO new# VALUES (1); >ATTACH; BULK; ROLLBACK TO a; IN_PARTITION; BULK; COMMIT",
    "BEGIN; WRITE; SAVEPOINT a; INSERT INTO new# VALUES (1); >ATTACH; BULK; ROLLBACK TO a; IN_PARTITION; BULK; COMMIT; DROP TABLE part#",
    "BEGIN; BULK; CREATE_TENANT; PUBLISH; BULK; IN_TENANT; BULK; COMMIT",
    "BEGIN; WRITE; SAVEPOINT a; INSERT INTO new# VALUES (1); >BEGIN; >CREATE_TENANT; >PUBLISH; >COMMIT; BULK; ROLLBACK TO a; IN_TENANT; BULK; COMMIT",
    "BEGIN; WRITE; SAVEPOINT a; INSERT INTO new# VALUES (1); >CREATE TABLE late# (n int); BULK; ROLLBACK TO a; INSERT INTO late# VALUES (1); BULK; COMMIT",
    "BEGIN; BULK; SELECT pg_replication_origin_session_setup('peer'); BULK; COMMIT; SELECT pg_replication_origin_session_reset()",
    "BEGIN; BULK; >EVENT; BULK; PREPARE TRANSACTION 'a'; >EVENT; COMMIT PREPARED 'a'",
];

const WORDS: [(&str, &str); 10] = [
    ("BULK", BULK),
    ("WRITE", "INSERT INTO other VALUES (1)"),
    ("TOAST", "INSERT INTO other VALUES (1, repeat('x', 150000))"),
    ("EVENT", "INSERT INTO outbox (part) VALUES (-1)"),
    (
        "MESSAGE",
        "SELECT pg_logical_emit_message(true, 'outbox', json_build_object('id', gen_random_uuid(), 'aggregate_type', 'order', 'aggregate_id', 'a', 'type', 'sent', 'payload', #)::text)",
    ),
    ("ATTACH", "ALTER TABLE outbox ATTACH PARTITION part# FOR VALUES IN (#)"),
    ("IN_PARTITION", "INSERT INTO part# (part) VALUES (#)"),
    ("CREATE_TENANT", "CREATE TABLE tenant# (LIKE outbox INCLUDING DEFAULTS)"),
    (
        "PUBLISH",
        "ALTER PUBLICATION spill ADD TABLE tenant#; ALTER PUBLICATION live ADD TABLE tenant#;
         ALTER PUBLICATION behind ADD TABLE tenant#; ALTER PUBLICATION killed ADD TABLE tenant#",
    ),
    ("IN_TENANT", "INSERT INTO tenant# DEFAULT VALUES"),
];

/// Without an order column, no backfill can make up for a row that the stream omits.
const SCHEMA: &str = "
    CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregate_type text DEFAULT 'order', aggregate_id text DEFAULT 'a',
                         type text DEFAULT 'happened', payload jsonb DEFAULT '1', part int) PARTITION BY LIST (part);
    CREATE TABLE first PARTITION OF outbox FOR VALUES IN (-1);
    SELECT pg_replication_origin_create('peer')";

/// A relay, and what its earlier processes have sent.
struct Subject {
    settings: Settings,
    relay: Relay,
    sent: Vec<Value>,
    fallbacks: usize,
}

impl Subject {
    /// A new process starts with protocol 2.
    fn kill_and_restart(&mut self) {
        self.relay.kill();
        self.fallbacks += self.relay.whole_log().matches(FALLBACK).count();
        self.sent.extend(self.relay.printed());
        self.relay = Relay::start(&self.settings);
    }

    /// The first deliveries up to the event `last`.
    async fn records(&self, last: &str) -> Vec<Value> {
        wait_until("the last event", async || {
            let mut seen = HashSet::new();
            let mut all = [self.sent.clone(), self.relay.printed()].concat();
            all.retain(|it| seen.insert(it.to_string()));
            all.last().is_some_and(|it| it["id"] == last).then_some(all)
        })
        .await
    }
}

async fn both_protocols_give_the_same_records(server: Server) {
    let (_postgres, database, settings) = start(server).await;
    database.sql().run(SCHEMA).await;
    let has_origins = server.major() >= 16;
    let settings = settings
        .with("source.postgres.url", database.admin_url())
        .with("source.postgres.wal_sender_timeout", "60s")
        .with("source.postgres.tables", json!(["public.outbox", "public.tenant*"]))
        .with("source.postgres.messages", json!([{"prefix": "outbox"}]))
        .with("source.postgres.origin", if has_origins { "none" } else { "any" });
    let mut subjects = ["spill", "live", "behind", "killed"].map(|name| {
        let settings = if name == "spill" { settings.clone() } else { streaming(&settings) };
        let settings = settings
            .with("name", name)
            .with("source.postgres.publication", name)
            .with("source.postgres.slot", name)
            .with_free_http_port();
        Relay::init(&settings, &database.admin_url());
        Subject { relay: Relay::start(&settings), settings, sent: Vec::new(), fallbacks: 0 }
    });
    let seeded = (0..sized(4, 100)).map(random_sequence);
    for (round, sequence) in SEQUENCES.map(str::to_owned).into_iter().chain(seeded).enumerate() {
        play(&database, &mut subjects, round, &sequence).await;
    }
    assert!(subjects[1..].iter().all(|it| it.fallbacks >= 5));
}

async fn play(database: &Database, subjects: &mut [Subject; 4], round: usize, sequence: &str) {
    let sql = database.sql();
    let second = database.connect().await;
    sql.run(&format!(
        "CREATE TABLE new{round} (n int); CREATE TABLE part{round} (LIKE outbox INCLUDING DEFAULTS)"
    ))
    .await;
    compare(sql, subjects, "a restart").await;
    // Decoding after a rollback takes other paths in the server than decoding before it.
    let walsender = sql
        .value("SELECT active_pid FROM pg_replication_slots WHERE slot_name = 'behind'")
        .await
        .unwrap();
    let signal = |name: &str| run(Command::new("kill").args([name, &walsender]));
    signal("-STOP");
    let statements = Vec::from_iter(sequence.split("; "));
    for (index, statement) in statements.iter().enumerate() {
        let (connection, word) =
            statement.strip_prefix('>').map_or((sql, *statement), |it| (&second, it));
        let text = WORDS.iter().find(|it| it.0 == word).map_or(word, |it| it.1);
        connection.run(&text.replace('#', &round.to_string())).await;
        if index == round % statements.len() {
            subjects[3].kill_and_restart();
        }
    }
    signal("-CONT");
    compare(sql, subjects, sequence).await;
    let confirmed = format!(
        "SELECT 1 FROM pg_replication_slots HAVING min(confirmed_flush_lsn) + 1 >= '{}'",
        database.wal_end().await
    );
    wait_until("the confirmations", async || sql.value(&confirmed).await).await;
    subjects
        .iter_mut()
        .filter(|it| it.relay.log().contains(FALLBACK))
        .for_each(Subject::kill_and_restart);
}

async fn compare(sql: &Sql, subjects: &[Subject], after: &str) {
    let last = sql.value("INSERT INTO outbox (part) VALUES (-1) RETURNING id").await.unwrap();
    let expected = subjects[0].records(&last).await;
    for (index, subject) in subjects.iter().enumerate() {
        assert_eq!(subject.records(&last).await, expected, "relay {index} after {after}");
    }
}

/// Two interleaved transactions.
fn random_sequence(seed: u64) -> String {
    let mut rng = SmallRng::seed_from_u64(seed);
    let steps = [
        "BULK",
        "BULK",
        "BULK",
        "WRITE",
        "TOAST",
        "EVENT",
        "MESSAGE",
        "SAVEPOINT a",
        "ROLLBACK TO a",
    ];
    let mut sequence = "BEGIN; SAVEPOINT a; >BEGIN; >SAVEPOINT a".to_owned();
    for step in 0..rng.random_range(4..12) {
        let connection = if rng.random() { ">" } else { "" };
        let ddl = format!("CREATE TABLE ddl#_{step} AS SELECT 1");
        sequence += &format!(
            "; {connection}{}",
            steps.get(rng.random_range(0..=steps.len())).unwrap_or(&&*ddl)
        );
    }
    let ends = [
        ">COMMIT; COMMIT",
        "COMMIT; >ROLLBACK",
        "PREPARE TRANSACTION 'a'; >COMMIT; COMMIT PREPARED 'a'",
        "PREPARE TRANSACTION 'a'; >COMMIT; ROLLBACK PREPARED 'a'",
    ];
    format!("{sequence}; {}", ends[seed as usize % ends.len()])
}
