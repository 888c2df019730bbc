//! Finds the row and the route of each of Debezium's records, and compares their destinations.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use super::pair::Pair;
use super::report::{Difference, Outcome};
use super::routers::Routers;
use super::tables::{OutboxTables, can_hold};
use super::topics::{Cluster, can_produce};
use super::{advice, stand_in};
use crate::admin::verify::encoding::decoded;
use crate::config::{Config, PostgresConfig};
use crate::outbox::{OutboxEvent, Shape, Transaction};
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;
use crate::routing::{Placed, RESENT, Routed, RoutedEvent, Router, TARGET};
use crate::sink::kafka::log::WholeRecord;

/// An ID of at least this length, such as a UUID, does not occur in unrelated tables or topics.
const UNIQUE_ID: usize = 16;

pub(super) struct Matcher<'a> {
    config: &'a Config<PostgresConfig>,
    tables: &'a OutboxTables<'a>,
    router: Router,
    routers: Routers<'a>,
}

/// A record and where it was read.
#[derive(Clone, Copy)]
struct Found<'a> {
    cluster: &'a Cluster<'a>,
    topic: &'a str,
    record: &'a WholeRecord,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(config: &'a Config<PostgresConfig>, tables: &'a OutboxTables<'a>) -> Self {
        Self { config, tables, router: Router::new(config), routers: Routers::new(config) }
    }

    /// The cluster's topics that a sample of the rows maps to.
    pub(super) async fn topics_of_rows(
        &mut self,
        cluster: &Cluster<'_>,
    ) -> Result<BTreeSet<String>, Failure> {
        let mut topics = BTreeSet::new();
        for table in &self.tables.all {
            for row in self.tables.sample(table).await? {
                if let Placed::At(place) = self.router.place(&row, &Transaction::default())
                    && cluster.sinks.contains(&usize::from(place.sink.0))
                {
                    topics.insert(place.destination.name().into_owned());
                }
            }
        }
        Ok(topics)
    }

    /// Returns one outcome per record. If several rows have a record's ID, the closest match counts.
    pub(super) async fn compare(
        &mut self,
        cluster: &Cluster<'_>,
        topic: &str,
        records: &[WholeRecord],
    ) -> Result<Vec<Outcome>, Failure> {
        let mut by_id: BTreeMap<String, Vec<(Found<'_>, Option<Outcome>)>> = BTreeMap::new();
        for record in records {
            let Some(id) = event_id(record) else { continue };
            by_id.entry(id).or_default().push((Found { cluster, topic, record }, None));
        }
        let tables = self.tables;
        for table in &tables.all {
            let is_settled =
                |best: &Option<Outcome>| best.as_ref().is_some_and(|it| it.differences.is_empty());
            let open = by_id.iter().filter(|(_, found)| !found.iter().all(|it| is_settled(&it.1)));
            let ids: Vec<String> =
                open.map(|(id, _)| id).filter(|id| can_hold(table, id)).cloned().collect();
            let take = |id: &str, row: &OutboxEvent| {
                for (found, best) in by_id.get_mut(id).into_iter().flatten() {
                    if id.len() >= UNIQUE_ID || self.is_row_of(*found, row) {
                        let outcomes = best.take().into_iter().chain([self.with_row(*found, row)]);
                        *best = outcomes.min_by_key(|it| it.differences.len());
                    }
                }
            };
            tables.each_with_id(table, &ids, take).await?;
        }
        let mut outcomes = BTreeMap::new();
        for (id, found) in by_id {
            let is_valid = tables.all.iter().any(|table| can_hold(table, &id));
            for (found, best) in found {
                let outcome = best.unwrap_or_else(|| self.without_row(found, &id));
                let outcome = Outcome { id: is_valid.then(|| id.clone()), ..outcome };
                outcomes.insert((found.record.partition, found.record.offset), outcome);
            }
        }
        Ok(records
            .iter()
            .map(|it| outcomes.remove(&(it.partition, it.offset)).unwrap_or_default())
            .collect())
    }

    /// Whether more than a short ID, such as a serial number, links the record to the row.
    fn is_row_of(&self, Found { cluster, topic, record }: Found<'_>, row: &OutboxEvent) -> bool {
        let value = record.value.as_deref();
        let has_content = value.is_some_and(|it| {
            advice::column(row, it).is_some() || advice::envelope(row, it).is_some()
        });
        let is_configured = || cluster.names(topic);
        let has_key =
            || record.key.as_deref().is_some_and(|key| advice::column(row, key).is_some());
        has_content || (is_configured() && (self.tables.all.len() == 1 || has_key()))
    }

    fn with_row(&mut self, found: Found<'_>, row: &OutboxEvent) -> Outcome {
        let unsent = |message: &str, setting: String| Outcome {
            has_row: true,
            ..unmatched("topic", message, setting)
        };
        let ours = match self.router.route(row.clone(), &Transaction::default()) {
            Routed::Deliver(ours) => ours,
            Routed::Dropped(..) => {
                return unsent("a route drops the event", "routes[].drop".to_owned());
            }
            Routed::Unmatched(_) => {
                return unsent("no route matches the event", "routes[].match".to_owned());
            }
            // The full reason can quote the row.
            Routed::Undeliverable(it) => {
                let setting =
                    it.route.map_or("routes[].match".to_owned(), |it| format!("routes[{}]", it.0));
                return unsent(
                    &format!("pgoutbox cannot deliver the event (`{}`)", it.word),
                    setting,
                );
            }
        };
        let index = usize::from(ours.route.0);
        if !found.cluster.sinks.contains(&usize::from(ours.sink.0)) {
            return unsent(
                "pgoutbox sends the event to another broker",
                format!("routes[{index}].sink"),
            );
        }
        let mut outcome = self.pair(found, index, &ours, true);
        let theirs = found.topic;
        let expected = ours.destination.name();
        if theirs != expected {
            let difference = Difference {
                part: "topic",
                message: format!("Debezium sends to `{theirs}`, pgoutbox to `{expected}`"),
                setting: format!("routes[{index}].topic"),
                fix: Some(advice::topic(row, theirs)),
            };
            outcome.differences.insert(0, difference);
        }
        Outcome { expected_topic: Some(expected.into_owned()), ..outcome }
    }

    /// Compares with every route and kind of table that could have produced the record, and returns the closest match.
    fn without_row(&mut self, found: Found<'_>, id: &str) -> Outcome {
        let Found { cluster, topic, record } = found;
        let tables: Vec<_> = self.tables.all.iter().filter(|table| can_hold(table, id)).collect();
        if tables.is_empty() {
            let message = "header `id` does not have the type of the ID column";
            return unmatched("header", message, "tables[].columns.id".to_owned());
        }
        let is_routed = cluster.routes().any(|(_, template)| can_produce(template, topic));
        let mut outcomes = Vec::new();
        for (index, _) in cluster.routes().filter(|(_, it)| !is_routed || can_produce(it, topic)) {
            let Some(route) = self.config.routes.get(index) else { continue };
            let taken = tables.iter().filter(|table| route.takes_table(&table.name.to_string()));
            for shape in distinct_shapes(taken.copied()) {
                let row = stand_in::row(shape, route, record.value.as_deref());
                let ours = self.routers.route(index, &[], &row, &Transaction::default());
                outcomes.extend(ours.map(|ours| self.pair(found, index, &ours, false)));
            }
        }
        let Some(mut outcome) = outcomes.into_iter().min_by_key(|it| it.differences.len()) else {
            let reason = format!("some records in `{topic}` cannot be compared without their rows");
            return Outcome { unverified: vec![reason], ..Outcome::default() };
        };
        if let (false, Some(index)) = (is_routed, outcome.route) {
            let message = format!("Debezium sends to `{topic}`, which no route can produce");
            let setting = format!("routes[{index}].topic");
            outcome
                .differences
                .insert(0, Difference { part: "topic", message, setting, fix: None });
        }
        Outcome { expected_topic: Some(topic.to_owned()), ..outcome }
    }

    fn pair(
        &mut self,
        found: Found<'_>,
        index: usize,
        ours: &RoutedEvent,
        has_row: bool,
    ) -> Outcome {
        let Some(route) = self.config.routes.get(index) else { return Outcome::default() };
        let Found { cluster: Cluster { logs, .. }, topic, record: theirs } = found;
        Pair { topic, logs, theirs, ours, has_row, index, route, routers: &mut self.routers }
            .compare()
    }
}

/// The ID in EventRouter's header. Resent events and dead letters are pgoutbox's own, and have none here.
fn event_id(record: &WholeRecord) -> Option<String> {
    let is_ours = [RESENT, TARGET].iter().any(|mark| record.header(mark).is_some());
    let id = record.header("id").flatten().filter(|_| !is_ours)?;
    String::from_utf8(decoded(id).into_owned()).ok()
}

/// The outcome for a record that has no counterpart.
fn unmatched(part: &'static str, message: &str, setting: String) -> Outcome {
    let difference = Difference { part, message: message.to_owned(), setting, fix: None };
    Outcome { is_compared: true, differences: vec![difference], ..Outcome::default() }
}

/// One shape for each list of columns.
fn distinct_shapes<'t>(tables: impl Iterator<Item = &'t Arc<Table>>) -> Vec<&'t Arc<Shape>> {
    let mut seen = HashSet::new();
    let columns =
        |shape: &'t Shape| Vec::from_iter(shape.columns.iter().map(|it| (&it.name, it.type_oid)));
    tables.map(|table| &table.shape).filter(|shape| seen.insert(columns(shape))).collect()
}
