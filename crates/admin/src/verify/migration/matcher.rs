//! Finds the row and the route of each of Debezium's records, for `pgoutbox verify --migration`.
//!
//! This module compares the destinations, and [`RecordPair`] compares the content.
//!
//! A table does not record its rows' transactions, so rows are routed with
//! `Transaction::default()`. The router identifies a sink or a route by its index in the
//! configuration, which is the `.0` of a routed event's `sink` or `route`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_outbox::{OutboxEvent, Shape, Transaction};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::{
    Located, ORIGINAL_TARGET_HEADER, RESENT_HEADER, Routed, RoutedEvent, Router,
};
use pgoutbox_sink_kafka::log::WholeRecord;

use super::pair::RecordPair;
use super::report::{Difference, Outcome};
use super::routers::Routers;
use super::tables::{OutboxTables, can_hold_id};
use super::topics::{Cluster, can_produce_topic};
use super::{advice, stand_in};
use crate::verify::encoding::strip_json_encoding;

/// An ID of at least this length, such as a UUID, is assumed not to occur in unrelated tables or
/// topics.
const MIN_UNIQUE_ID_BYTES: usize = 16;

pub(super) struct Matcher<'a> {
    config: &'a Config<PostgresConfig>,
    tables: &'a OutboxTables<'a>,
    /// Routes a row as the relay would.
    router: Router,
    /// Builds a row's record with a chosen route, whether or not the row matches that route.
    routers: Routers<'a>,
    routers_without_omit: Routers<'a>,
}

/// Whose records a topic is taken to hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TopicOwner {
    ThisOutbox,
    Unknown,
}

/// A record and where it was read.
#[derive(Clone, Copy)]
struct SampledRecord<'a> {
    cluster: &'a Cluster<'a>,
    topic: &'a str,
    owner: TopicOwner,
    record: &'a WholeRecord,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(config: &'a Config<PostgresConfig>, tables: &'a OutboxTables<'a>) -> Self {
        Self {
            config,
            tables,
            router: Router::new(config),
            routers: Routers::new(config),
            routers_without_omit: Routers::without_omit(config),
        }
    }

    /// Returns the cluster's topics that a sample of the rows is routed to.
    pub(super) async fn topics_of_rows(
        &mut self,
        cluster: &Cluster<'_>,
    ) -> Result<BTreeSet<String>, Failure> {
        let mut topics = BTreeSet::new();
        for table in &self.tables.all {
            for row in self.tables.sample(table).await? {
                // Keep only the topics of the sinks that send to this cluster.
                if let Located::At(target) = self.router.locate(&row, &Transaction::default())
                    && cluster.sinks.contains(&usize::from(target.sink.0))
                {
                    topics.insert(target.destination.name().into_owned());
                }
            }
        }
        Ok(topics)
    }

    /// Returns one outcome per record. If several rows have a record's ID, the closest match
    /// counts.
    pub(super) async fn compare(
        &mut self,
        cluster: &Cluster<'_>,
        topic: &str,
        owner: TopicOwner,
        records: &[WholeRecord],
    ) -> Result<Vec<Outcome>, Failure> {
        // Group the records by event ID. Each is paired with its best outcome so far, or `None`
        // until a row is found.
        let mut by_id: BTreeMap<String, Vec<(SampledRecord<'_>, Option<Outcome>)>> =
            BTreeMap::new();
        for record in records {
            let Some(id) = event_id(record) else { continue };
            let sampled = SampledRecord { cluster, topic, owner, record };
            by_id.entry(id).or_default().push((sampled, None));
        }

        // Look up the IDs in each table, except those whose records already match a row exactly.
        let tables = self.tables;
        for table in &tables.all {
            let is_exact_match = |best: &Option<Outcome>| {
                best.as_ref().is_some_and(|outcome| outcome.differences.is_empty())
            };
            let unresolved = by_id
                .iter()
                .filter(|(_, entries)| !entries.iter().all(|(_, best)| is_exact_match(best)));
            let ids: Vec<String> =
                unresolved.map(|(id, _)| id).filter(|id| can_hold_id(table, id)).cloned().collect();
            let on_row = |id: &str, row: &OutboxEvent| {
                for (sampled, best) in by_id.get_mut(id).into_iter().flatten() {
                    let is_id_unique = id.len() >= MIN_UNIQUE_ID_BYTES;
                    if is_id_unique || self.is_row_of(*sampled, row) {
                        let outcome = self.compare_with_row(*sampled, row);
                        let difference_count = outcome.differences.len();
                        if best
                            .as_ref()
                            .is_none_or(|best| difference_count < best.differences.len())
                        {
                            *best = Some(outcome);
                        }
                    }
                }
            };
            tables.for_each_row_with_id(table, &ids, on_row).await?;
        }

        let mut outcomes = BTreeMap::new();
        for (id, entries) in by_id {
            // The report prints event IDs. If the header's value fits no table's ID column, it may
            // be confidential data, so it is left out.
            let is_valid_id = tables.all.iter().any(|table| can_hold_id(table, &id));
            for (sampled, best) in entries {
                let outcome = best.unwrap_or_else(|| self.compare_without_row(sampled, &id));
                let outcome = Outcome { id: is_valid_id.then(|| id.clone()), ..outcome };
                outcomes.insert((sampled.record.partition, sampled.record.offset), outcome);
            }
        }
        // A record without an event ID gets the default outcome, which means that it was not
        // compared.
        Ok(records
            .iter()
            .map(|record| outcomes.remove(&(record.partition, record.offset)).unwrap_or_default())
            .collect())
    }

    /// Returns whether the record plausibly came from `row`, which has its ID. A short ID, such as
    /// a serial number, can match by chance, so one of these must also hold:
    ///
    /// - The record's value is built from the row.
    /// - A route can produce the record's topic, which is this outbox's or the row's destination.
    ///   In addition, either the record's key is one of the row's columns or there is only one
    ///   table.
    fn is_row_of(
        &mut self,
        SampledRecord { cluster, topic, owner, record }: SampledRecord<'_>,
        row: &OutboxEvent,
    ) -> bool {
        let value = record.value.as_deref();
        // The value matches if it encodes one of the row's columns, or is a JSON object that is
        // built from them.
        let value_matches = value.is_some_and(|value| {
            advice::source_column(row, value).is_some()
                || advice::envelope_setting(row, value).is_some()
        });
        if value_matches {
            return true;
        }

        let is_own_topic = owner == TopicOwner::ThisOutbox
            || self.router.destination(row).is_some_and(|(_, it)| it.name() == topic);
        let key_matches =
            || record.key.as_deref().is_some_and(|key| advice::source_column(row, key).is_some());
        is_own_topic
            && cluster.is_configured_topic(topic)
            && (self.tables.all.len() == 1 || key_matches())
    }

    /// Routes `row`, and compares the result with Debezium's record.
    fn compare_with_row(&mut self, sampled: SampledRecord<'_>, row: &OutboxEvent) -> Outcome {
        let not_sent_here = |message: &str, setting: String| Outcome {
            has_row: true,
            ..unmatched("topic", message, setting)
        };
        let ours = match self.router.route(row.clone(), &Transaction::default()) {
            Routed::Deliver(ours) => ours,
            Routed::Dropped(..) => {
                return not_sent_here("a route drops the event", "routes[].drop".to_owned());
            }
            Routed::Unmatched(_) => {
                return not_sent_here("no route matches the event", "routes[].match".to_owned());
            }
            Routed::Undeliverable(undeliverable) => {
                let setting = undeliverable
                    .route
                    .map_or("routes[].match".to_owned(), |route| format!("routes[{}]", route.0));
                // Report only the short name of the reason, because the full text can quote the
                // row.
                return not_sent_here(
                    &format!("pgoutbox cannot deliver the event (`{}`)", undeliverable.code),
                    setting,
                );
            }
        };

        let route_index = usize::from(ours.route.0);
        if !sampled.cluster.sinks.contains(&usize::from(ours.sink.0)) {
            return not_sent_here(
                "pgoutbox sends the event to another broker",
                format!("routes[{route_index}].sink"),
            );
        }

        let has_row = true;
        let mut outcome = self.compare_content(sampled, route_index, &ours, has_row);
        let theirs = sampled.topic;
        let expected = ours.destination.name();
        if theirs != expected {
            let difference = Difference {
                part: "topic",
                message: format!("Debezium sends to `{theirs}`, pgoutbox to `{expected}`"),
                setting: format!("routes[{route_index}].topic"),
                fix: Some(advice::topic_template(row, theirs)),
            };
            outcome.differences.insert(0, difference);
        }
        Outcome { expected_topic: Some(expected.into_owned()), ..outcome }
    }

    /// Compares a record that has no row with a stand-in row for every route and shape that could
    /// have produced it, and returns the closest match.
    fn compare_without_row(&mut self, sampled: SampledRecord<'_>, id: &str) -> Outcome {
        let SampledRecord { cluster, topic, record, .. } = sampled;
        let tables: Vec<_> =
            self.tables.all.iter().filter(|table| can_hold_id(table, id)).collect();
        if tables.is_empty() {
            let message = "header `id` does not have the type of the ID column";
            return unmatched("header", message, "tables[].columns.id".to_owned());
        }

        // Try the routes that can produce the record's topic, or all routes if none can.
        let has_route_to_topic =
            cluster.routes().any(|(_, template)| can_produce_topic(template, topic));
        let mut outcomes = Vec::new();
        for (route_index, _) in cluster
            .routes()
            .filter(|(_, template)| !has_route_to_topic || can_produce_topic(template, topic))
        {
            let Some(route) = self.config.routes.get(route_index) else { continue };
            let matching_tables =
                tables.iter().filter(|table| route.matches_table(&table.name.to_string()));
            for shape in distinct_shapes(matching_tables.copied()) {
                let row = stand_in::row(shape, route, record.value.as_deref());
                let no_setting_overrides = &[];
                if let Some(ours) = self.routers.route(
                    route_index,
                    no_setting_overrides,
                    &row,
                    &Transaction::default(),
                ) {
                    let has_row = false;
                    outcomes.push(self.compare_content(sampled, route_index, &ours, has_row));
                }
            }
        }

        let Some(mut outcome) = outcomes.into_iter().min_by_key(|it| it.differences.len()) else {
            let reason = format!("some records in `{topic}` cannot be compared without their rows");
            return Outcome { unverified: vec![reason], ..Outcome::default() };
        };
        if !has_route_to_topic && let Some(route_index) = outcome.route {
            let message = format!("Debezium sends to `{topic}`, which no route can produce");
            let setting = format!("routes[{route_index}].topic");
            outcome
                .differences
                .insert(0, Difference { part: "topic", message, setting, fix: None });
        }
        Outcome { expected_topic: Some(topic.to_owned()), ..outcome }
    }

    /// Compares the two records' keys, partitions, headers and values. `has_row` is false for a
    /// stand-in row.
    ///
    /// It is no difference if Debezium's record has the members that the route omits.
    fn compare_content(
        &mut self,
        sampled: SampledRecord<'_>,
        route_index: usize,
        ours: &RoutedEvent,
        has_row: bool,
    ) -> Outcome {
        let Some(route) = self.config.routes.get(route_index) else { return Outcome::default() };
        let SampledRecord { cluster: Cluster { logs, .. }, topic, record: theirs, .. } = sampled;
        let compare = |ours: &RoutedEvent, routers: &mut Routers<'_>| {
            RecordPair { topic, logs, theirs, ours, has_row, route_index, route, routers }.compare()
        };
        let outcome = compare(ours, &mut self.routers);
        if route.omit.is_empty() || outcome.differences.is_empty() {
            return outcome;
        }

        let routers = &mut self.routers_without_omit;
        let no_changes = &[];
        let Some(whole) = routers.route(route_index, no_changes, &ours.event, &ours.transaction)
        else {
            return outcome;
        };
        let outcome_if_whole = compare(&whole, routers);
        // A difference that has a fix is better explained than one that has none.
        let rank = |outcome: &Outcome| {
            let without_fix = outcome.differences.iter().filter(|it| it.fix.is_none());
            (without_fix.count(), outcome.differences.len())
        };
        if rank(&outcome_if_whole) >= rank(&outcome) {
            return outcome;
        }
        let note = format!("Debezium sends members that `routes[{route_index}].omit` removes");
        Outcome { note: Some(note), ..outcome_if_whole }
    }
}

/// Returns the event ID in the `id` header that Debezium's EventRouter sets. Returns `None` for
/// resent events and dead letters, whose extra headers show that pgoutbox wrote them.
fn event_id(record: &WholeRecord) -> Option<String> {
    let is_ours =
        [RESENT_HEADER, ORIGINAL_TARGET_HEADER].iter().any(|name| record.header(name).is_some());
    if is_ours {
        return None;
    }
    let id = record.header("id").flatten()?;
    String::from_utf8(strip_json_encoding(id).into_owned()).ok()
}

/// Returns the outcome for a record that pgoutbox would not produce at all. `part` names the part
/// of the record that differs, and `setting` is the path of the responsible setting.
fn unmatched(part: &'static str, message: &str, setting: String) -> Outcome {
    let difference = Difference { part, message: message.to_owned(), setting, fix: None };
    Outcome { is_compared: true, differences: vec![difference], ..Outcome::default() }
}

/// Returns the tables' shapes, leaving out those that repeat an earlier one's column names and
/// types.
fn distinct_shapes<'t>(tables: impl Iterator<Item = &'t Arc<Table>>) -> Vec<&'t Arc<Shape>> {
    let mut seen = HashSet::new();
    let columns =
        |shape: &'t Shape| Vec::from_iter(shape.columns.iter().map(|it| (&it.name, it.type_oid)));
    tables.map(|table| &table.shape).filter(|shape| seen.insert(columns(shape))).collect()
}
