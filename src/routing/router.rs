//! The routes, and what they make of an event.

mod plans;
mod placed;
mod schema_updates;

use std::ops::ControlFlow::{self, Break, Continue};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

pub use self::placed::{EventPlace, Placed};
use self::plans::{Plan, Plans};
use super::dead_letter::{DeadLetterCause, dead_letter};
use super::event::{Destination, RouteIndex, RoutedEvent, SinkIndex};
use super::message::Made;
use super::obstacle::{Obstacle, UNMATCHED};
use super::ordering::KeyColumns;
use super::route::Route;
use super::row::{Row, ValueSource, subject, table_name};
use super::target::Names;
use super::time;
use crate::config::{
    ColumnConfig, Config, ConfigError, Location, OnUnmatched, Refused, RouteConfig, SourceConfig,
    TableConfig, TimestampConfig, did_you_mean, nearest,
};
use crate::outbox::{OutboxEvent, Role, RoleSource, Shape, Transaction};
use crate::primitives::failure::{Class, Failure};
use crate::primitives::sabotage::{self, Fault};
use crate::schema::ProvisionalVerdict;

#[derive(Debug)]
pub enum Routed {
    Deliver(RoutedEvent),
    /// Its route drops it.
    Dropped(OutboxEvent, RouteIndex),
    /// No route matches it, and `on_unmatched: drop` says that this is right.
    Unmatched(OutboxEvent),
    Undeliverable(Undeliverable),
}

/// The route that drops an event; `None` if no route matches it.
type Unwanted = Option<RouteIndex>;

/// An event that can never be delivered, or only after something outside has been fixed.
#[derive(Debug)]
pub struct Undeliverable {
    /// The row's id as text; empty if it is NULL.
    pub id: String,
    /// With the table's name.
    pub reason: Failure,
    /// The reason in a word, of a bounded set: for metrics, and as its code.
    pub word: &'static str,
    pub event: OutboxEvent,
    /// The route that takes it; `None` if there is none, or if only what cannot be read would tell.
    pub route: Option<RouteIndex>,
    /// The route's sink.
    pub sink: Option<SinkIndex>,
    /// As [`Destination::name`] gives it; empty if it is unknown.
    pub destination: String,
    /// What must not overtake it.
    pub ordering_key: Option<u64>,
    /// It is a logical message that cannot be read: its ordering key may be that of any other of its prefix.
    pub is_unread: bool,
    /// Set if a refresh of its schemas may make it deliverable.
    pub provisional: Option<ProvisionalVerdict>,
}

/// Routes events; one for each relay.
///
/// It remembers the shapes and destinations that it has met, and so must be `mut`; what it answers is a
/// function of the event, its transaction and the loaded schemas alone.
#[derive(Debug)]
pub struct Router {
    routes: Vec<RouteConfig>,
    source: SourceConfig,
    file: Option<PathBuf>,
    on_unmatched: OnUnmatched,
    /// For events that no route takes.
    unmatched: Refused,
    plans: Plans,
    names: Names,
}

impl Router {
    pub fn new(config: &Config<impl Clone + Into<SourceConfig>>) -> Self {
        Self {
            routes: config.routes.clone(),
            source: config.source.clone().into(),
            file: config.file.clone(),
            on_unmatched: config.on_unmatched,
            unmatched: match config.on_unmatched {
                OnUnmatched::Halt => Refused::Halt,
                // What has no route although unmatched events are dropped could not be read: it may be wanted.
                OnUnmatched::Park | OnUnmatched::Drop => Refused::Park,
            },
            plans: Plans::default(),
            names: Names::default(),
        }
    }

    pub fn route(&mut self, event: OutboxEvent, transaction: &Transaction) -> Routed {
        let mut plan = self.plans.of(&event.shape, &self.routes, &self.source);
        let names = &mut self.names;
        let max_size = self.source.limits().max_event_size;
        let row = Row::new(&event, transaction);
        let made = make(&mut plan, &row, self.on_unmatched, names);
        let made = match (made, row.omitted()) {
            (Ok(Continue(complete)), None) => Continue(complete),
            (Ok(Break(Some(route))), _) => Break(Routed::Dropped(event.clone(), route)),
            (Ok(Break(None)), _) => Break(Routed::Unmatched(event.clone())),
            (Ok(Continue(_)) | Err(Obstacle::TooLarge { .. }), Some(obstacle))
            | (Err(obstacle), _) => Break(refuse(&mut plan, &row, &obstacle, max_size, names)),
        };
        drop(row);
        match made {
            Continue(complete) => Routed::Deliver(complete(event)),
            Break(other) => other,
        }
    }

    /// What becomes of an event that the destination of this route does not take, or that no route takes.
    pub fn refused(&self, route: Option<RouteIndex>) -> &Refused {
        match route {
            Some(RouteIndex::DEAD_LETTER) => &Refused::DeadLetter(None),
            Some(route) => {
                let route = self.routes.get(usize::from(route.0));
                route.map_or(&self.unmatched, |route| &route.refused)
            }
            None => &self.unmatched,
        }
    }

    /// Whether the route discards events for which RabbitMQ has no bound queue. Dead letters are never discarded.
    pub fn drops_unroutable(&self, route: RouteIndex) -> bool {
        self.routes.get(usize::from(route.0)).is_some_and(|route| route.drops_unroutable)
    }

    /// The dead letter for a permanently rejected event.
    ///
    /// `None` if the route has no dead-letter destination, or if the row gives no legal name for it.
    pub fn dead_letter(
        &mut self,
        event: &RoutedEvent,
        cause: &DeadLetterCause,
    ) -> Option<RoutedEvent> {
        let target = self.routes.get(usize::from(event.route.0))?.dead_letter()?;
        dead_letter(event, target, &mut self.names, cause)
    }

    /// Routes a waiting event again. One that has become a `letter` never returns to its route, because its key has continued.
    pub fn reroute(
        &mut self,
        event: OutboxEvent,
        transaction: &Transaction,
        letter: Option<&DeadLetterCause>,
    ) -> Routed {
        let routed = self.route(event, transaction);
        let Some(cause) = letter.filter(|_| !sabotage::active(Fault::RerouteLetter)) else {
            return routed;
        };
        let (id, event, sink, destination) = match routed {
            Routed::Deliver(it) => match self.dead_letter(&it, cause) {
                Some(letter) => return Routed::Deliver(letter),
                None => (
                    String::from_utf8_lossy(&it.id).into(),
                    it.event,
                    Some(it.sink),
                    it.destination.name().into(),
                ),
            },
            Routed::Undeliverable(it) => (it.id, it.event, it.sink, it.destination),
            dropped => return dropped,
        };
        let message = format!("{}; no route delivers its dead letter", cause.reason);
        Routed::Undeliverable(Undeliverable {
            id,
            reason: Failure::new(Class::Poison, message),
            word: UNMATCHED,
            event,
            route: Some(RouteIndex::DEAD_LETTER),
            sink,
            destination,
            ordering_key: None,
            is_unread: false,
            provisional: None,
        })
    }

    /// The parts of the event's ordering key as text, each `None` if it is NULL; `None` for an event without one.
    /// No parts at all stand for every event of its table, as for [`Undeliverable::is_unread`].
    pub fn key_parts(
        &mut self,
        event: &OutboxEvent,
        transaction: &Transaction,
    ) -> Option<Vec<Option<Bytes>>> {
        let plan = self.plans.of(&event.shape, &self.routes, &self.source);
        let parts = plan.ordering.parts(&Row::new(event, transaction)).unwrap_or_default();
        if parts.is_none() && is_unread(&event.shape) { Some(Vec::new()) } else { parts }
    }

    /// As in [`RoutedEvent::ordering_key`], whatever the event's route.
    pub fn ordering_key(&mut self, event: &OutboxEvent) -> Option<u64> {
        self.plans.of(&event.shape, &self.routes, &self.source).ordering.of_event(event)
    }

    /// Where the ordering key of rows of this shape is.
    pub fn key_columns(&mut self, shape: &Arc<Shape>) -> KeyColumns {
        self.plans.of(shape, &self.routes, &self.source).ordering.columns()
    }

    /// The columns that events of the shape's table are made from: what a publication must publish.
    pub fn columns_needed(&self, shape: &Shape) -> Vec<String> {
        let roles = Role::ALL.map(Role::name).into_iter();
        columns(shape, roles.chain(self.needed_names(shape).map(|(name, _)| name)))
    }

    /// The columns that decide where events of the shape's table go; missing ones are left out.
    pub fn deciding_columns(&self, shape: &Shape) -> Vec<String> {
        let names = self.routes_of(shape).flat_map(RouteConfig::names);
        columns(shape, names.filter(|(.., decides)| *decides).map(|(name, ..)| name))
    }

    /// Fails at the first column that the configuration refers to and the shape's table lacks.
    pub fn check_columns(&self, shape: &Shape) -> Result<(), ConfigError> {
        let roles = self.table(shape).into_iter().flat_map(|table| table.columns.values());
        let columns = roles.filter_map(|column| match column {
            ColumnConfig::Name(name) => Some((name.as_str(), Location::default())),
            ColumnConfig::Value(_) | ColumnConfig::Null => None,
        });
        let missing = columns.filter(|(name, _)| shape.column(name).is_none());
        let is_missing =
            |name: &str| matches!(ValueSource::of(name, shape), ValueSource::Missing(_));
        let needed = self.needed_names(shape).filter(|(name, _)| is_missing(name));
        let Some((column, location)) = missing.chain(needed).next() else {
            return self.check_times(shape);
        };
        let known = shape.columns.iter().map(|column| column.name.as_str());
        let meant = did_you_mean(nearest(column, known));
        let fix = match (column, location == Location::default()) {
            ("aggregate_id", true) => {
                ": map the key's column with `columns: {aggregate_id: NAME}`, or send events \
                 without a key with `columns: {aggregate_id: null}`"
            }
            ("aggregate_type", true) => {
                ": map its column with `columns: {aggregate_type: NAME}`, or name the destination \
                 in a route"
            }
            _ => "",
        };
        let message = format!("{} has no column `{column}`{fix}{meant}", subject(shape));
        Err(ConfigError::invalid(location, message).in_file(self.file.as_deref()))
    }

    /// Fails at the first column that is to give the time of messages, and cannot.
    fn check_times(&self, shape: &Shape) -> Result<(), ConfigError> {
        for route in self.routes_of(shape) {
            let TimestampConfig::Column { column, unit } = &route.message.timestamp else {
                continue;
            };
            let source = column.parts.first().map(|part| ValueSource::of_part(part, shape));
            let Some(ValueSource::Column { index, type_oid }) = source else { continue };
            if let Err(wrong) = time::check(type_oid, *unit) {
                let name = shape.columns.get(index).map_or("", |column| &column.name);
                let message = format!("column `{name}` of table `{}` {wrong}", table_name(shape));
                let error = ConfigError::invalid(column.location, message);
                return Err(error.in_file(self.file.as_deref()));
            }
        }
        Ok(())
    }

    /// The roles and columns that routes and ordering of the shape's table cannot do without.
    fn needed_names<'a>(&'a self, shape: &'a Shape) -> impl Iterator<Item = (&'a str, Location)> {
        let ordering = self.table(shape).into_iter().flat_map(|table| &table.order_by);
        let ordering = ordering.map(|name| (name.as_str(), Location::default()));
        let names = self.routes_of(shape).flat_map(RouteConfig::names);
        names.map(|(name, location, _)| (name, location)).chain(ordering)
    }

    fn routes_of(&self, shape: &Shape) -> impl Iterator<Item = &RouteConfig> {
        let table = table_name(shape);
        self.routes.iter().filter(move |route| route.takes_table(&table))
    }

    fn table(&self, shape: &Shape) -> Option<&TableConfig> {
        self.source.kind(&shape.schema, &shape.table)
    }
}

/// Everything but the event itself, which `row` borrows; or what an event comes to that nobody wants.
fn make(
    plan: &mut Plan<'_>,
    row: &Row<'_>,
    on_unmatched: OnUnmatched,
    names: &mut Names,
) -> Result<ControlFlow<Unwanted, impl FnOnce(OutboxEvent) -> RoutedEvent + use<>>, Obstacle> {
    // First, because a route could drop the row for lack of a value that cannot be read.
    plan.defect.map_or(Ok(()), |index| row.check_defect(index))?;
    // An event that nobody wants need not have anything.
    let taker = match plan.routes.first(row) {
        Ok(Some(Route { target: None, index, .. })) => return Ok(Break(Some(*index))),
        Ok(None) if on_unmatched == OnUnmatched::Drop => {
            return Ok(Break(None));
        }
        Ok(taker) => taker.ok_or(Obstacle::NoRoute),
        Err(obstacle) => Err(obstacle),
    };
    let Some(id) = row.id() else { return Err(row.omitted().unwrap_or(Obstacle::NoId)) };
    if *row.event.shape.role(Role::Payload) == RoleSource::Missing {
        return Err(row.omitted().unwrap_or(Obstacle::NoPayload));
    }
    let route = taker?;
    let Some(target) = &route.target else { return Ok(Break(Some(route.index))) };
    let index = route.index;
    let sink = route.sink;
    let transaction = *row.transaction;
    let destination = target.destination(row, names)?;
    let mut key = target.key(row)?;
    let mut headers = route.headers(row)?;
    let Made { mut value, content, timestamp_micros, partition } =
        route.message.make(row, &transaction, &mut headers)?;
    route.apply_schemas(row, &destination, [&mut key, &mut value], &mut headers)?;
    let (value, content) = route.framed(value, content);
    let ordering_key = plan.ordering.of(row)?;
    Ok(Continue(move |event| RoutedEvent {
        id,
        route: index,
        sink,
        destination,
        key,
        value,
        content,
        headers,
        timestamp_micros,
        partition,
        event,
        transaction,
        ordering_key,
    }))
}

fn refuse(
    plan: &mut Plan<'_>,
    row: &Row<'_>,
    obstacle: &Obstacle,
    max_event_size: usize,
    names: &mut Names,
) -> Routed {
    let event = row.event.clone();
    let shape = &event.shape;
    let (word, reason) = obstacle.explain(shape, max_event_size);
    let ordering_key = plan.ordering.of(row).unwrap_or_default();
    let route = plan.routes.first(row).ok().flatten();
    let target = route.and_then(|route| route.target.as_ref());
    let destination = target.and_then(|it| it.destination(row, names).ok());
    Routed::Undeliverable(Undeliverable {
        id: String::from_utf8_lossy(&row.id().unwrap_or_default()).into_owned(),
        reason,
        word,
        route: route.map(|route| route.index),
        sink: route.map(|route| route.sink),
        destination: destination.as_ref().map(Destination::name).unwrap_or_default().into(),
        ordering_key,
        is_unread: ordering_key.is_none() && is_unread(shape),
        provisional: obstacle.provisional(),
        event,
    })
}

/// Whether events of the shape are logical messages whose content cannot be read.
fn is_unread(shape: &Shape) -> bool {
    *shape.role(Role::Payload) == RoleSource::Missing
}

/// The columns that `names` lead to, each once.
fn columns<'a>(shape: &Shape, names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for name in names {
        let Some(index) = ValueSource::of(name, shape).base_column() else { continue };
        let column = shape.columns.get(index).map(|column| &column.name);
        found.extend(column.filter(|name| !found.contains(name)).cloned());
    }
    found
}
