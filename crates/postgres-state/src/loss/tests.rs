//! Tests which combinations of gaps and deletions are recorded as a possible loss.

use std::sync::Arc;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_table::{Progress, RowCounters};
use pgoutbox_primitives::lsn::Lsn;
use serde_json::json;

use super::PossibleLossCause::{DeletedInGap, SlotInvalidated, UnknownDeletions};
use super::*;

const MINUTE_MICROS: i64 = 60_000_000;

/// A relay with one table, whose catalog is read once a minute.
struct Relay {
    source: PostgresConfig,
    state: State,
    oid: u32,
    fingerprint: Option<&'static str>,
    period: Option<i32>,
    deleted: i64,
    now: Timestamp,
}

impl Relay {
    /// Returns a relay whose table is new, and has had many deletions before.
    fn with_added_table() -> Self {
        let text = "source: {postgres: {url: postgres://relay@db/shop, slot: orders}}";
        let config = Config::parse(text, /* file */ None, /* env */ &|_| None).unwrap();
        let mut relay = Self {
            source: config.postgres().unwrap().source,
            state: State::default(),
            oid: 1,
            fingerprint: Some("first"),
            period: Some(1),
            deleted: 100,
            now: Timestamp::default(),
        };
        assert_eq!(relay.observe(), []);
        relay
    }

    fn streaming() -> Self {
        let mut relay = Self::with_added_table();
        relay.complete_backfill();
        relay.state.note_streamed_tables(&relay.catalog());
        relay
    }

    fn catalog(&self) -> Catalog {
        let description = json!({
            "oid": self.oid, "name": {"schema": "public", "table": "outbox"}, "members": [self.oid],
            "is_configured": true, "is_partitioned": false, "owner": "app", "is_granted": true, "hides_rows": false,
            "is_published_late": true, "columns": [], "unordered_sequences": [],
        });
        let mut catalog = Catalog::of([]);
        catalog.add(&self.source, &description.to_string()).unwrap();
        for table in catalog.tables.values_mut() {
            Arc::make_mut(table).fingerprint = self.fingerprint.map(str::to_owned);
        }
        let counters = RowCounters { deleted: self.deleted, ..RowCounters::default() };
        let members = BTreeMap::from([(self.oid, counters)]);
        catalog.statistics =
            Some(TableStatistics { read_at: self.now, period: self.period, members });
        catalog
    }

    /// Reads the catalog a minute later, and returns the causes of the unacknowledged losses.
    fn observe(&mut self) -> Vec<PossibleLossCause> {
        self.now = self.now.plus_micros(MINUTE_MICROS);
        let catalog = self.catalog();
        self.state.reconcile(&self.source, &catalog);
        self.state.possible_losses(self.now).iter().map(|loss| loss.cause).collect()
    }

    /// Runs a session whose configuration lacks the table.
    fn stream_without_table(&mut self) {
        let mut catalog = self.catalog();
        catalog.unconfigured = std::mem::take(&mut catalog.tables);
        let source = PostgresConfig { tables: Vec::new(), ..self.source.clone() };
        self.state.reconcile(&source, &catalog);
        self.state.note_streamed_tables(&catalog);
    }

    fn complete_backfill(&mut self) {
        self.state.complete_backfill(self.oid, &Progress::default());
    }
}

#[test]
fn deletions_without_a_gap_are_harmless() {
    for mut relay in [Relay::with_added_table(), Relay::streaming()] {
        relay.deleted += 1;
        assert_eq!(relay.observe(), []);
        relay.period = Some(2);
        assert_eq!(relay.observe(), []);
    }
}

#[test]
fn a_gap_is_watched_until_the_statistics_have_caught_up_with_its_repair() {
    for (quiet_minutes, expected) in [(1, vec![DeletedInGap]), (2, vec![])] {
        let mut relay = Relay::streaming();
        relay.fingerprint = Some("second");
        assert_eq!(relay.observe(), []);
        relay.complete_backfill();
        for _ in 0..quiet_minutes {
            assert_eq!(relay.observe(), []);
        }
        relay.deleted += 1;
        assert_eq!(relay.observe(), expected);
    }
}

#[test]
fn a_gap_with_unknown_deletions_is_a_possible_loss() {
    let reset: fn(&mut Relay) = |relay| relay.period = Some(2);
    let stop_counting: fn(&mut Relay) = |relay| relay.period = None;
    let roll_back: fn(&mut Relay) = |relay| relay.state.registry_mut().deletions.clear();
    for forget_counts in [reset, stop_counting, roll_back] {
        let mut relay = Relay::streaming();
        forget_counts(&mut relay);
        relay.fingerprint = Some("second");
        assert_eq!(relay.observe(), [UnknownDeletions]);
    }
}

#[test]
fn late_statistics_of_retention_are_no_deletions() {
    let mut relay = Relay::streaming();
    relay.deleted -= 50;
    assert_eq!(relay.observe(), []);
    relay.deleted += 50;
    relay.fingerprint = Some("second");
    assert_eq!(relay.observe(), []);
}

#[test]
fn an_acknowledged_loss_returns_only_while_the_table_is_unpublished() {
    for (fingerprint, expected) in [(None, vec![DeletedInGap]), (Some("second"), vec![])] {
        let mut relay = Relay::streaming();
        relay.fingerprint = fingerprint;
        relay.deleted += 1;
        assert_eq!(relay.observe(), [DeletedInGap]);
        relay.state.acknowledge_possible_losses();
        relay.deleted += 1;
        assert_eq!(relay.observe(), expected);
    }
}

#[test]
fn a_configuration_without_the_table_is_a_gap_only_if_it_was_streamed() {
    let cases = [(Relay::streaming(), vec![DeletedInGap]), (Relay::with_added_table(), vec![])];
    for (mut relay, expected) in cases {
        relay.stream_without_table();
        relay.deleted += 1;
        assert_eq!(relay.observe(), expected);
    }
}

#[test]
fn any_deletion_from_a_successor_that_was_published_late_is_a_possible_loss() {
    for (deleted, expected) in [(1, vec![DeletedInGap]), (0, vec![])] {
        let mut relay = Relay::streaming();
        relay.oid = 2;
        relay.deleted = deleted;
        assert_eq!(relay.observe(), expected);
    }
}

#[test]
fn a_loss_expires_only_if_an_earlier_release_has_stored_it() {
    let mut relay = Relay::streaming();
    relay.state.recover_invalidated_slot(Lsn::ZERO, relay.now);
    let mut rewritten = relay.state.clone();
    rewritten.registry_mut().possible_losses.clear();
    assert_eq!(rewritten.possible_losses(relay.now), relay.state.possible_losses(relay.now));

    relay.now = relay.now.plus_micros(60 * MINUTE_MICROS);
    assert_eq!(relay.observe(), [SlotInvalidated]);
    assert_eq!(rewritten.possible_losses(relay.now), []);
}
