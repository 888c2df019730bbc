//! Counts the statements of polling rounds with `pg_stat_statements`, on a direct connection and
//! behind a pooler.

use super::PolledOutbox;
use crate::support::{Database, PrivatePooler, PrivatePostgres, Reader, Relay, Server};

on_postgres!(
    a_direct_round_repeats_no_parameters_and_plans_nothing,
    a_pooled_round_has_four_queries_and_prepares_nothing,
);

const EVENTS: u32 = 30;

// These regular expressions recognize the statements.
const SNAPSHOT: &str = r"pg_current_snapshot\(\)::text, now\(\)::text";
const PAGE: &str = "WITH found AS";
const PAGE_CHECK: &str = r"string_agg\(concat\(attnum";
const FLUSH: &str = r"SELECT pg_current_xact_id\(\)::text::bigint, set_config";
const FULL_SIGNATURE: &str = "WITH RECURSIVE own";
/// One of the parameters that a pooled transaction must set.
const PARAMETER: &str = "^SET LOCAL timezone";

async fn counted_outbox(server: Server) -> (PrivatePostgres, PolledOutbox) {
    let settings = [
        ("shared_preload_libraries", "pg_stat_statements"),
        ("pg_stat_statements.track_planning", "on"),
        ("autovacuum", "off"),
    ];
    let postgres = PrivatePostgres::start(server, &settings).await;
    let database = Database::create_on(&postgres.cluster(), "counted").await;
    database.sql().run("CREATE EXTENSION pg_stat_statements").await;
    let outbox = PolledOutbox::create_in(database, "counted").await;
    // Polling needs no publication, and one would require the full signature.
    outbox.database.sql().run(&format!("DROP PUBLICATION {}", outbox.database.name())).await;
    (postgres, outbox)
}

/// Inserts an event and waits for it, so that each event needs a round of its own.
async fn deliver_one(database: &Database, reader: &mut Reader) {
    let count = reader.records().len() + 1;
    database.insert("order", "a", u32::try_from(count).unwrap()).await;
    reader.read_count(count);
}

/// Delivers a first event, resets the counters, and delivers [`EVENTS`] more.
async fn count_rounds(database: &Database, reader: &mut Reader) {
    deliver_one(database, reader).await;
    database.sql().run("SELECT pg_stat_statements_reset()").await;
    for _ in 0..EVENTS {
        deliver_one(database, reader).await;
    }
}

/// Sums `counter` over the relay's statements that match `pattern`.
async fn total(database: &Database, counter: &str, pattern: &str) -> u32 {
    let query = format!(
        "SELECT coalesce(sum({counter}), 0) FROM pg_stat_statements
         WHERE userid = '{}'::regrole AND query ~ '{pattern}'",
        database.name()
    );
    database.sql().value(&query).await.unwrap().parse().unwrap()
}

/// Asserts that a round has at most four queries: the snapshot with the signature, the page, its
/// check and the flush.
async fn assert_four_queries_per_round(database: &Database) {
    let queries = [SNAPSHOT, PAGE, PAGE_CHECK, FLUSH, FULL_SIGNATURE].join("|");
    let queries = total(database, "calls", &queries).await;
    let rounds = total(database, "calls", SNAPSHOT).await;
    // The monitor reads the catalog now and then.
    let full_signatures = total(database, "calls", FULL_SIGNATURE).await;
    assert!(full_signatures < EVENTS / 3, "{full_signatures} full signatures");
    assert!(rounds >= EVENTS, "{rounds} rounds");
    assert!(queries <= 4 * rounds + full_signatures, "{queries} queries in {rounds} rounds");
}

async fn a_direct_round_repeats_no_parameters_and_plans_nothing(server: Server) {
    let (_postgres, outbox) = counted_outbox(server).await;
    let database = &outbox.database;
    let _relay = Relay::streaming(&outbox.settings).await;
    let mut reader = Reader::new(&outbox.topics);
    count_rounds(database, &mut reader).await;

    assert_four_queries_per_round(database).await;
    assert_eq!(total(database, "calls", PARAMETER).await, 0);
    for statement in [SNAPSHOT, PAGE, PAGE_CHECK, FLUSH] {
        assert!(total(database, "calls", statement).await >= EVENTS, "{statement}");
        // Some statements have two forms, and each is prepared again when it expires.
        let plans = total(database, "plans", statement).await;
        assert!(plans < EVENTS / 3, "{plans} plans for {statement}");
    }

    // The prepared page cannot return the new type, and has to be replaced.
    database.sql().run("ALTER TABLE outbox ALTER aggregate_id TYPE varchar(300)").await;
    deliver_one(database, &mut reader).await;
}

async fn a_pooled_round_has_four_queries_and_prepares_nothing(server: Server) {
    let (_postgres, outbox) = counted_outbox(server).await;
    let database = &outbox.database;
    let pooler = PrivatePooler::start(database).await;
    let url = database.relay_url_at(pooler.port());
    let _relay = Relay::streaming(&outbox.settings.clone().with("source.postgres.url", url)).await;
    let mut reader = Reader::new(&outbox.topics);
    count_rounds(database, &mut reader).await;

    assert_four_queries_per_round(database).await;
    // Each of a round's three transactions sets the parameters, and none does so for the session.
    assert!(total(database, "calls", PARAMETER).await >= 3 * EVENTS);
    assert_eq!(total(database, "calls", "^SET timezone").await, 0);
    assert!(total(database, "plans", PAGE).await >= EVENTS);
}
