//! Tests a relay that is repeatedly killed with SIGKILL under load.

use std::collections::HashSet;

use rand::RngExt;

use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::support::{
    Database, Reader, Record, Relay, Server, Settings, Topics, kafka_brokers, small_unless_soak,
};

in_fast_suite!(crashes_lose_nothing_and_cause_only_bounded_identical_duplicates);

fn kill_count() -> usize {
    small_unless_soak(8, 20)
}

/// The size of the relay's window, which the test uses as the bound on duplicates. A crash repeats
/// every event since the relay last confirmed a position to the slot, including settled events that
/// have left the window. For the bound to hold, this size must be well above the number of events
/// that the workload writes between two confirmations.
const WINDOW_EVENTS: usize = 1000;

/// No event is lost or reordered. Duplicates are byte-identical to their originals, and the window
/// bounds their number.
async fn crashes_lose_nothing_and_cause_only_bounded_identical_duplicates(server: Server) {
    let database = Database::create(server, /* name hint */ "a03").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), /* name hint */ "a03");
    // The duplicates would otherwise be left out, and the test could not examine them.
    let settings = Settings::new(&database, &topics)
        .with("source.postgres.window.events", WINDOW_EVENTS)
        .without_duplicate_prevention();
    Relay::init(&settings, &database.admin_url());

    let workload = Workload::endless();
    let load = workload.start(&database).await;
    let mut reader = Reader::new(&topics);
    for kill in 1..=kill_count() {
        let mut relay = Relay::start(&settings);
        // The random count puts some kills into the relay's startup, and others long after it.
        let more = rand::rng().random_range(0..300);
        reader.read_count(reader.records().len() + more);
        if kill == kill_count() {
            // The bound on duplicates holds only for a relay that has caught up, so wait for that
            // before the last kill.
            let end = database.wal_end().await;
            database.wait_confirmed(end).await;
        }
        relay.kill();
    }
    let history = load.stop().await;

    let records_before_restart = reader.read_to_end().len();
    let _relay = Relay::streaming(&settings).await;
    let records = read_all_committed(&history, &mut reader);
    judge_topics(&history, records, &topics).assert_clean();

    let duplicates = count_duplicates_from(records, records_before_restart);
    // Only whole transactions are confirmed, so the duplicates may exceed the window by one
    // transaction. A transaction of the workload writes to at most three aggregates.
    let max_rows_per_aggregate = workload.rows.end();
    let bound = WINDOW_EVENTS + 3 * max_rows_per_aggregate;
    assert!(duplicates <= bound, "{duplicates} records were sent again, more than {bound}");
}

/// Counts the records in `records[from..]` that repeat an event ID of `records[..from]`.
fn count_duplicates_from(records: &[Record], from: usize) -> usize {
    let earlier: HashSet<_> = records[..from].iter().map(|record| record.header("id")).collect();
    records[from..].iter().filter(|record| earlier.contains(&record.header("id"))).count()
}
