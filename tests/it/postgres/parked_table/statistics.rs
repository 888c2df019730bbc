//! The work per parked event does not depend on the planner's statistics.
//!
//! The table is nearly empty until an outage fills it, so its statistics are usually missing or outdated when it is largest. A plan
//! that scans the table for each event or page then takes quadratic time.

use pgoutbox::internals::parked::{self, ParkedEvent};

use super::{SLOT, Scene, at};
use crate::support::Server;

on_each_postgres!(no_query_scans_the_table_for_each_event_or_page);

const EVENTS: u32 = 6000;
/// An index lookup or insertion touches a few blocks, and an update does several of each. A scan of an index touches about 50.
const MAX_BLOCKS_PER_EVENT: i64 = 25;
const MAX_ROWS_PER_EVENT: i64 = 3;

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

/// Runs the queries of an outage, a restart and a catch-up. Describes each step that read too much.
async fn park_and_drain(server: Server, statistics: Statistics) -> Vec<String> {
    let scene = Scene::new(server).await;
    let Scene { session, holder, config, .. } = &scene;
    let analyze = async || session.batch("analyzing", "ANALYZE pgoutbox.parked").await.unwrap();
    scene.sql().run("ALTER TABLE pgoutbox.parked SET (autovacuum_enabled = off)").await;
    let events: Vec<_> = (0..EVENTS).map(|number| backlog_event(&scene, number)).collect();
    if statistics == Statistics::FromOneRow {
        scene.park(&events[..1]).await;
        analyze().await;
    }
    let mut meter = ReadMeter { scene: &scene, blocks: 0, rows: 0, excesses: Vec::new() };

    for batch in events.chunks(1000) {
        scene.park(batch).await;
    }
    meter.end_step("parking", EVENTS).await;

    parked::reroute(session, holder, &config.postgres().unwrap()).await.unwrap();
    if statistics == Statistics::Current {
        analyze().await;
    }
    // Each row is read and then updated.
    meter.end_step("changing the sink", 2 * EVENTS).await;

    parked::reroute(session, holder, &config.postgres().unwrap()).await.unwrap();
    meter.end_step("rerouting without a change", EVENTS).await;

    let queues = parked::units(session, SLOT).await.unwrap();
    meter.end_step("listing the keys", EVENTS).await;

    let pages = scene.load(&[queues[0].first], 300, usize::MAX).await;
    assert_eq!(pages[0].0.len(), 300);
    meter.end_step("loading the busy key", 300).await;

    let firsts: Vec<_> = queues[1..=100].iter().map(|queue| queue.first).collect();
    assert_eq!(scene.load(&firsts, 10, usize::MAX).await.len(), 100);
    meter.end_step("loading 100 keys", 200).await;

    parked::remove(session, holder, &firsts).await.unwrap();
    meter.end_step("removing", 100).await;
    meter.excesses
}

/// Every second event belongs to one busy key. Each other key has two events.
fn backlog_event(scene: &Scene, number: u32) -> ParkedEvent {
    let key = if number.is_multiple_of(2) { "busy".to_owned() } else { (number / 4).to_string() };
    scene.event(at(u64::from(number) + 1, 0), Some(&key))
}

/// Follows PostgreSQL's counts of the blocks and rows that were read from the table and its indexes.
struct ReadMeter<'a> {
    scene: &'a Scene,
    blocks: i64,
    rows: i64,
    excesses: Vec<String>,
}

impl ReadMeter<'_> {
    /// Records an excess if more was read since the previous step than `events` justify.
    async fn end_step(&mut self, step: &str, events: u32) {
        let session = &self.scene.session;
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
