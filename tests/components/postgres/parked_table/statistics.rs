//! Tests that the cost per event of the queries on `pgoutbox.parked` does not depend on the
//! planner's statistics.
//!
//! The table is nearly empty until an outage fills it, so its statistics are usually missing or
//! outdated when it is largest. A plan that scans the table for each event or page then takes
//! quadratic time.

use pgoutbox_postgres_store::parked;
use pgoutbox_relay::parked::ParkedEvent;

use super::{Fixture, SLOT, place_at, rejection_with_code};
use crate::support::Server;

on_each_postgres!(
    no_query_scans_the_table_for_each_event_or_page,
    listing_the_queues_does_not_sort_their_errors_in_a_temporary_file
);

const EVENT_COUNT: u32 = 6000;
/// The limit on block accesses per event. An index lookup or insertion touches a few blocks, and an
/// update does several of each. A full scan of an index touches about 50 blocks, so a plan that
/// scans one for each event exceeds the limit.
const MAX_BLOCKS_PER_EVENT: i64 = 25;
/// The limit on the table rows that are read per event. It allows for a few lookups of each event,
/// but not for a scan per event or page.
const MAX_ROWS_PER_EVENT: i64 = 3;

/// The state of the planner's statistics: never collected, collected when the table had one row, or
/// up to date.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Statistics {
    Missing,
    FromOneRow,
    Current,
}

async fn no_query_scans_the_table_for_each_event_or_page(server: Server) {
    let mut excesses = Vec::new();
    for statistics in [Statistics::Missing, Statistics::FromOneRow, Statistics::Current] {
        for excess in Box::pin(park_and_drain(server, statistics)).await {
            excesses.push(format!("{statistics:?}: {excess}"));
        }
    }
    assert!(excesses.is_empty(), "{excesses:#?}");
}

async fn listing_the_queues_does_not_sort_their_errors_in_a_temporary_file(server: Server) {
    let fixture = Fixture::new(server).await;
    // Together, these errors exceed the memory for a sort, but the keys alone do not.
    let rejected_event = |number: u64| ParkedEvent {
        refusal: Some(rejection_with_code(&"x".repeat(1200))),
        ..fixture.event(place_at(number, 0), Some(&number.to_string()))
    };
    let events: Vec<_> = (1..=1000).map(rejected_event).collect();
    fixture.park(&events).await;
    let limits = "SET work_mem = '1MB'; SET temp_file_limit = 0";
    fixture.session.batch("forbidding temporary files", limits).await.unwrap();

    let queues = parked::queues(&fixture.session, SLOT).await.unwrap();
    assert!(queues.iter().map(|queue| queue.first).eq(events.iter().map(|event| event.place)));
}

/// Runs the queries of an outage, a restart and a catch-up. Returns a description of each step that
/// read too much.
async fn park_and_drain(server: Server, statistics: Statistics) -> Vec<String> {
    let fixture = Fixture::new(server).await;
    let Fixture { session, claim, config, .. } = &fixture;
    let analyze = async || session.batch("analyzing", "ANALYZE pgoutbox.parked").await.unwrap();
    fixture.sql().run("ALTER TABLE pgoutbox.parked SET (autovacuum_enabled = off)").await;
    let events: Vec<_> = (0..EVENT_COUNT).map(|number| backlog_event(&fixture, number)).collect();
    if statistics == Statistics::FromOneRow {
        fixture.park(&events[..1]).await;
        analyze().await;
    }
    let mut meter = ReadMeter { fixture: &fixture, blocks: 0, rows: 0, excesses: Vec::new() };

    for batch in events.chunks(1000) {
        fixture.park(batch).await;
    }
    // Each step may read an amount in proportion to the number of events that it handles, which is
    // the second argument.
    meter.end_step("parking", EVENT_COUNT).await;

    // `reroute` applies the configured routes to the stored events, as at a restart. The fixture
    // has parked them for a sink that the configuration does not have, so they all change.
    parked::reroute(session, claim, &config.postgres().unwrap()).await.unwrap();
    if statistics == Statistics::Current {
        analyze().await;
    }
    // Each row is read and then updated.
    meter.end_step("changing the sink", 2 * EVENT_COUNT).await;

    parked::reroute(session, claim, &config.postgres().unwrap()).await.unwrap();
    meter.end_step("rerouting without a change", EVENT_COUNT).await;

    let queues = parked::queues(session, SLOT).await.unwrap();
    meter.end_step("listing the keys", EVENT_COUNT).await;

    // The first queue is that of the busy key. Load 300 of its events, without a limit on bytes.
    let pages = fixture.load_pages(&[queues[0].first], 300, usize::MAX).await;
    let (loaded_events, _next_place) = &pages[0];
    assert_eq!(loaded_events.len(), 300);
    meter.end_step("loading the busy key", 300).await;

    // The next 100 keys have two events each, so a limit of 10 per key loads them all.
    let first_places: Vec<_> = queues[1..=100].iter().map(|queue| queue.first).collect();
    assert_eq!(fixture.load_pages(&first_places, 10, usize::MAX).await.len(), 100);
    meter.end_step("loading 100 keys", 200).await;

    parked::remove(session, claim, &first_places).await.unwrap();
    meter.end_step("removing", 100).await;
    meter.excesses
}

/// Builds one event of the backlog. Every second event belongs to one busy key, and each other key
/// has two events.
fn backlog_event(fixture: &Fixture, number: u32) -> ParkedEvent {
    // Each group of four consecutive numbers has two odd ones, which share the key `number / 4`.
    let key = if number.is_multiple_of(2) { "busy".to_owned() } else { (number / 4).to_string() };
    let commit_lsn = u64::from(number) + 1;
    let index_in_transaction = 0;
    fixture.event(place_at(commit_lsn, index_in_transaction), Some(&key))
}

/// Follows PostgreSQL's counts of the blocks and rows that were read from the table and its
/// indexes.
struct ReadMeter<'a> {
    fixture: &'a Fixture,
    /// The total number of blocks that had been read at the end of the previous step.
    blocks: i64,
    /// The total number of rows that had been read at the end of the previous step.
    rows: i64,
    /// A description of each step that has exceeded a limit.
    excesses: Vec<String>,
}

impl ReadMeter<'_> {
    /// Records the step if it has read more blocks or rows than the limits allow for this number of
    /// `events`.
    async fn end_step(&mut self, step: &str, events: u32) {
        let session = &self.fixture.session;
        session.batch(step, "SELECT pg_stat_force_next_flush()").await.unwrap();
        let counts = "SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read, seq_tup_read + idx_tup_fetch
                      FROM pg_statio_user_tables JOIN pg_stat_user_tables USING (relid)
                      WHERE relid = 'pgoutbox.parked'::regclass";
        let counts = session.query_one(step, counts, &[]).await.unwrap();
        let blocks = counts.get::<_, i64>(0) - self.blocks;
        let rows = counts.get::<_, i64>(1) - self.rows;
        self.blocks += blocks;
        self.rows += rows;

        assert!(blocks > 0, "{step} was not counted");
        let events = i64::from(events);
        if blocks > events * MAX_BLOCKS_PER_EVENT || rows > events * MAX_ROWS_PER_EVENT {
            self.excesses
                .push(format!("{step} read {blocks} blocks and {rows} rows for {events} events"));
        }
    }
}
