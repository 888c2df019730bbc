//! Implements the [`Router`], which finds an event's route and builds its message, or explains why
//! that is impossible.
//!
//! The core routes every event with it. Checks and commands also ask it which columns the routes
//! need.
//!
//! - `plans` caches the plan of each shape.
//! - `locate` determines an event's destination, key and partition without building its message
//!   value.
//! - `schema_updates` tells the core when schema registries have been asked for new versions, so
//!   that it can retry events.
//!
//! For a logical message, the prefix takes the place of the table's name, and the members of its
//! JSON content take the place of columns.

mod plans;
mod locate;
mod schema_updates;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_config::{
    ColumnConfig, Config, ConfigError, Location, OnUnmatched, RejectionPolicy, RouteConfig,
    SourceConfig, TableConfig, TimestampConfig, did_you_mean, most_similar,
};
use pgoutbox_outbox::{OutboxEvent, Role, RoleSource, Shape, Transaction};
use pgoutbox_primitives::advice::RECOVER;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_schema::ProvisionalVerdict;

pub use self::locate::{Located, MessageLocation};
use self::plans::{Plan, PlanCache};
use super::dead_letter::{DeadLetterCause, dead_letter};
use super::error::{RoutingError, TABLE_GAP_CODE, UNMATCHED_CODE};
use super::event::{Destination, RouteIndex, RoutedEvent, SinkIndex};
use super::message::BuiltMessage;
use super::ordering::KeyColumns;
use super::route::Route;
use super::row::{Row, ValueSource, describe_origin, table_name};
use super::target::NameCache;
use super::time;

/// The outcome of routing one event.
#[derive(Debug)]
pub enum Routed {
    Deliver(RoutedEvent),
    /// The event matches this route, which has `drop: true`.
    Dropped(OutboxEvent, RouteIndex),
    /// No route matches the event, and it is dropped under `on_unmatched: drop`.
    Unmatched(OutboxEvent),
    Undeliverable(Undeliverable),
}

/// The outcome of routing a row that is only borrowed from its event.
enum RowOutcome<F> {
    /// The message is built. The closure takes ownership of the event, and returns the complete
    /// [`RoutedEvent`].
    Deliver(F),
    Dropped(RouteIndex),
    Unmatched,
}

/// An event for which no message can be built, either ever or until an operator fixes the cause.
#[derive(Debug)]
pub struct Undeliverable {
    /// The row's id as text; empty if it is NULL.
    pub id: String,
    /// The failure to show to the operator. A routing error's message includes the table's name.
    pub reason: Failure,
    /// The error code. It comes from a bounded set, so it can label metrics.
    pub code: &'static str,
    pub event: OutboxEvent,
    /// The matching route. It is `None` if no route matches, or if a condition needs a value that
    /// cannot be read.
    pub route: Option<RouteIndex>,
    /// The route's sink.
    pub sink: Option<SinkIndex>,
    /// The name of the event's destination, or an empty string if that is unknown.
    pub destination: String,
    /// The hash of the event's ordering key, if the event has a key that can be read. The later
    /// events of that key must not overtake it.
    pub ordering_key: Option<u64>,
    /// Whether the event could belong to any key of its table or message prefix. That is so if the
    /// value that holds its key cannot be read, and for a row whose columns are uncertain after a
    /// migration.
    pub has_unknown_key: bool,
    /// This is set if the loaded schema versions reject the event, but the registry may have a
    /// newer one that accepts it. The core uses it to have the versions fetched again before
    /// it treats the rejection as final.
    pub provisional: Option<ProvisionalVerdict>,
}

/// Routes the events of one relay.
///
/// Its methods take `&mut self` only to update the caches of plans and destination names. A result
/// depends on nothing but the event, its transaction and the loaded schemas.
#[derive(Debug)]
pub struct Router {
    routes: Vec<RouteConfig>,
    source: SourceConfig,
    /// The paths of the configuration's files, for error messages.
    config_files: Vec<PathBuf>,
    on_unmatched: OnUnmatched,
    /// The policy for undeliverable events that have no route.
    unmatched_policy: RejectionPolicy,
    plans: PlanCache,
    /// The destination names, such as topics, that were recently built from the routes' templates.
    name_cache: NameCache,
}

impl Router {
    pub fn new(config: &Config<impl Clone + Into<SourceConfig>>) -> Self {
        Self {
            routes: config.routes.clone(),
            source: config.source.clone().into(),
            config_files: config.file_paths(),
            on_unmatched: config.on_unmatched,
            unmatched_policy: match config.on_unmatched {
                OnUnmatched::Halt => RejectionPolicy::Halt,
                // With `drop`, an event that matches no route is discarded before any policy
                // applies. That leaves the events whose conditions could not be
                // evaluated. A route might match them, so they are parked.
                OnUnmatched::Park | OnUnmatched::Drop => RejectionPolicy::Park,
            },
            plans: PlanCache::default(),
            name_cache: NameCache::default(),
        }
    }

    /// Finds the first route that matches `event`, and builds its message.
    pub fn route(&mut self, event: OutboxEvent, transaction: &Transaction) -> Routed {
        // During a column hold, even the row's route is unknown, so the row must not be dropped or
        // sent to a dead-letter destination. An event that waits for a gap is treated alike.
        if let Some((code, reason)) = table_wide_hold(&event) {
            return Routed::Undeliverable(Undeliverable {
                id: String::from_utf8_lossy(event.text(Role::Id).unwrap_or_default()).into_owned(),
                reason,
                code,
                route: None,
                sink: None,
                destination: String::new(),
                ordering_key: None,
                has_unknown_key: true,
                provisional: None,
                event,
            });
        }

        // While a migration replaces a key column, the application may still fill only the former
        // column.
        let event = event.with_former_key().unwrap_or(event);
        let mut plan = self.plans.get_or_bind(&event.shape, &self.routes, &self.source);
        let name_cache = &mut self.name_cache;
        let max_size = self.source.limits().max_event_size;
        let row = Row::new(&event, transaction);

        let outcome = route_row(&mut plan, &row, self.on_unmatched, name_cache);
        let size_error = row.size_error();
        let error = match (outcome, size_error) {
            (Ok(RowOutcome::Deliver(into_routed_event)), None) => {
                drop(row);
                return Routed::Deliver(into_routed_event(event));
            }
            (Ok(RowOutcome::Dropped(route)), _) => return Routed::Dropped(event.clone(), route),
            (Ok(RowOutcome::Unmatched), _) => return Routed::Unmatched(event.clone()),
            // The source discards values of a row that exceeds `max_event_size`, and such a row is
            // never delivered. An error from `route_row` names whichever discarded
            // value it read first. `size_error` names the largest, which explains the cause better.
            (Ok(RowOutcome::Deliver(_)) | Err(RoutingError::TooLarge { .. }), Some(size_error)) => {
                size_error
            }
            (Err(error), _) => error,
        };
        undeliverable(&mut plan, &row, &error, max_size, name_cache)
    }

    /// Returns the policy for the rejected events of `route`, or with `None`, for events that have
    /// no route.
    pub fn rejection_policy(&self, route: Option<RouteIndex>) -> &RejectionPolicy {
        match route {
            // All dead letters have the pseudo-route `DEAD_LETTER`. If one is rejected in turn, it
            // has no further destination, and `DeadLetter(None)` keeps it in the table
            // of parked events.
            Some(RouteIndex::DEAD_LETTER) => &RejectionPolicy::DeadLetter(None),
            Some(route) => {
                let route = self.routes.get(usize::from(route.0));
                route.map_or(&self.unmatched_policy, |route| &route.refused)
            }
            None => &self.unmatched_policy,
        }
    }

    /// Whether the route discards events for which RabbitMQ has no bound queue. Dead letters are
    /// never discarded.
    pub fn drops_unroutable(&self, route: RouteIndex) -> bool {
        self.routes.get(usize::from(route.0)).is_some_and(|route| route.drops_unroutable)
    }

    /// Builds the dead letter for a permanently rejected event.
    ///
    /// Returns `None` if the route has no dead-letter destination, or if its template gives no
    /// valid name for this row.
    pub fn dead_letter(
        &mut self,
        event: &RoutedEvent,
        cause: &DeadLetterCause,
    ) -> Option<RoutedEvent> {
        let target = self.routes.get(usize::from(event.route.0))?.dead_letter()?;
        dead_letter(event, target, &mut self.name_cache, cause)
    }

    /// Routes a held or parked event again.
    ///
    /// `dead_letter_cause` is set if the event has become a dead letter. It then goes to the
    /// dead-letter destination, and never to the original one, because the later events of its
    /// key may already be there.
    pub fn reroute(
        &mut self,
        event: OutboxEvent,
        transaction: &Transaction,
        dead_letter_cause: Option<&DeadLetterCause>,
    ) -> Routed {
        let routed = self.route(event, transaction);
        let Some(cause) = dead_letter_cause else { return routed };
        // This sabotage sends the original event instead of its dead letter.
        if sabotage::active(Fault::RerouteLetter) {
            return routed;
        }

        // If no dead letter can be built, keep what is known about the event, and report it as
        // undeliverable.
        let (id, event, sink, destination) = match routed {
            Routed::Deliver(original) => match self.dead_letter(&original, cause) {
                Some(letter) => return Routed::Deliver(letter),
                None => (
                    String::from_utf8_lossy(&original.id).into(),
                    original.event,
                    Some(original.sink),
                    original.destination.name().into(),
                ),
            },
            // The event's subject in the schema registry has no usable version: none is loaded, or
            // its encryption rules forbid sending or are not checked yet. The dead letter can be
            // built once a refresh from the registry has changed that.
            Routed::Undeliverable(failed)
                if failed.provisional.is_some()
                    && failed.reason.class() != FailureClass::Poison =>
            {
                return Routed::Undeliverable(Undeliverable {
                    route: Some(RouteIndex::DEAD_LETTER),
                    ordering_key: None,
                    has_unknown_key: false,
                    ..failed
                });
            }
            Routed::Undeliverable(failed) => {
                (failed.id, failed.event, failed.sink, failed.destination)
            }
            dropped => return dropped,
        };
        let message = format!("{}; no route delivers its dead letter", cause.reason);
        Routed::Undeliverable(Undeliverable {
            id,
            reason: Failure::new(FailureClass::Poison, message),
            // As for an unmatched event, the cause is that no route says where to send it.
            code: UNMATCHED_CODE,
            event,
            route: Some(RouteIndex::DEAD_LETTER),
            sink,
            destination,
            // A dead letter has been set aside, so the later events of its key do not wait for it.
            ordering_key: None,
            has_unknown_key: false,
            provisional: None,
        })
    }

    /// Returns the values that form the event's ordering key, with `None` for a NULL. Returns
    /// `None` if the event has no key.
    ///
    /// An event with an [unknown key](Undeliverable::has_unknown_key) gives an empty list, which
    /// stands for all keys.
    pub fn key_parts(
        &mut self,
        event: &OutboxEvent,
        transaction: &Transaction,
    ) -> Option<Vec<Option<Bytes>>> {
        if event.is_held_table_wide() {
            return Some(Vec::new());
        }
        let completed = event.with_former_key();
        let event = completed.as_ref().unwrap_or(event);
        let plan = self.plans.get_or_bind(&event.shape, &self.routes, &self.source);
        let parts = plan.ordering.part_values(&Row::new(event, transaction));
        if is_key_unknown(&parts, &event.shape) {
            return Some(Vec::new());
        }
        parts.unwrap_or_default()
    }

    /// Returns the hash of the event's ordering key without routing the event, or `None` if it has
    /// no readable key.
    pub fn ordering_key(&mut self, event: &OutboxEvent) -> Option<u64> {
        let completed = event.with_former_key();
        let event = completed.as_ref().unwrap_or(event);
        let plan = self.plans.get_or_bind(&event.shape, &self.routes, &self.source);
        plan.ordering.event_key_hash(event)
    }

    /// Returns the columns that form the ordering key in rows of this shape.
    pub fn key_columns(&mut self, shape: &Arc<Shape>) -> KeyColumns {
        self.plans.get_or_bind(shape, &self.routes, &self.source).ordering.columns()
    }

    /// Returns the columns that the roles, routes and ordering key of this table use. A publication
    /// must include them.
    pub fn columns_needed(&self, shape: &Shape) -> Vec<String> {
        let roles = Role::ALL.map(Role::name).into_iter();
        resolve_column_names(shape, roles.chain(self.needed_names(shape).map(|(name, _)| name)))
    }

    /// Returns the columns that determine an event's route and destination. Those that the shape
    /// lacks are left out.
    pub fn destination_columns(&self, shape: &Shape) -> Vec<String> {
        let references = self.routes_for_table(shape).flat_map(RouteConfig::required_columns);
        let relevant =
            references.filter(|(_name, _location, affects_destination)| *affects_destination);
        resolve_column_names(shape, relevant.map(|(name, ..)| name))
    }

    /// Checks that the table has every column that the configuration refers to, and that the
    /// columns for message timestamps have suitable types. Returns the first error.
    pub fn check_columns(&self, shape: &Shape) -> Result<(), ConfigError> {
        let roles = self.table_config(shape).into_iter().flat_map(|table| table.columns.values());
        let role_columns = roles.filter_map(|column| match column {
            // The line and column of this setting are not recorded, which the default location
            // expresses.
            ColumnConfig::Name(name) => Some((name.as_str(), Location::default())),
            // A role that is set to a constant or to `null` needs no column.
            ColumnConfig::Value(_) | ColumnConfig::Null => None,
        });
        let missing_for_roles =
            role_columns.filter(|(name, _)| shape.bindings.find(&shape.columns, name).is_none());
        let is_missing =
            |name: &str| matches!(ValueSource::resolve(name, shape), ValueSource::Missing(_));
        let missing_for_routing = self.needed_names(shape).filter(|(name, _)| is_missing(name));
        let Some((column, location)) = missing_for_roles.chain(missing_for_routing).next() else {
            return self.check_timestamp_columns(shape);
        };

        let known = shape.columns.iter().map(|column| column.name.as_str());
        let suggestion = did_you_mean(most_similar(column, known));
        // A reference without a location in the file comes from a default, such as the default key
        // or topic.
        let is_implicit = location == Location::default();
        let fix = match (column, is_implicit) {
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
        let message =
            format!("{} has no column `{column}`{fix}{suggestion}", describe_origin(shape));
        Err(ConfigError::invalid(location, message).in_files(&self.config_files))
    }

    /// Checks that each column that a route uses as the message timestamp has a suitable type.
    fn check_timestamp_columns(&self, shape: &Shape) -> Result<(), ConfigError> {
        for route in self.routes_for_table(shape) {
            let TimestampConfig::Column { column, unit } = &route.message.timestamp else {
                continue;
            };
            let source =
                column.parts.first().map(|part| ValueSource::from_template_part(part, shape));
            let Some(ValueSource::Column { index, type_oid }) = source else { continue };
            if let Err(problem) = time::check_column_type(type_oid, *unit) {
                let name = shape.columns.get(index).map_or("", |column| &column.name);
                let message = format!("column `{name}` of table `{}` {problem}", table_name(shape));
                let error = ConfigError::invalid(column.location, message);
                return Err(error.in_files(&self.config_files));
            }
        }
        Ok(())
    }

    /// Returns the role and column names that the table's routes and `order_by` require, each with
    /// the location of the reference in the configuration file. The default location means that
    /// it is unknown.
    fn needed_names<'a>(&'a self, shape: &'a Shape) -> impl Iterator<Item = (&'a str, Location)> {
        let ordering = self.table_config(shape).into_iter().flat_map(|table| &table.order_by);
        let ordering = ordering.map(|name| (name.as_str(), Location::default()));
        let names = self.routes_for_table(shape).flat_map(RouteConfig::required_columns);
        names.map(|(name, location, _)| (name, location)).chain(ordering)
    }

    /// Returns the routes whose conditions on the table name, if any, accept the shape's table.
    fn routes_for_table(&self, shape: &Shape) -> impl Iterator<Item = &RouteConfig> {
        let table = table_name(shape);
        self.routes.iter().filter(move |route| route.matches_table(&table))
    }

    /// Returns the configuration of the shape's table or logical message prefix.
    fn table_config(&self, shape: &Shape) -> Option<&TableConfig> {
        self.source.table_config(&shape.schema, &shape.table)
    }
}

/// Finds the route of `row`, and builds its message. The caller adds the event afterwards, because
/// `row` still borrows it.
fn route_row(
    plan: &mut Plan<'_>,
    row: &Row<'_>,
    on_unmatched: OnUnmatched,
    name_cache: &mut NameCache,
) -> Result<RowOutcome<impl FnOnce(OutboxEvent) -> RoutedEvent + use<>>, RoutingError> {
    // A source can report a malformed row in an extra column, at the index `plan.defect_column`.
    // Check it before matching, or such a row could be dropped merely because a value that a
    // condition needs is unreadable.
    if let Some(defect_column) = plan.defect_column {
        row.check_defect(defect_column)?;
    }

    // A dropped event needs no ID or payload, so it returns at once. An error from matching is
    // returned only later, because a missing ID or payload is reported first.
    let matched_route = match plan.routes.first_match(row) {
        Ok(Some(Route { target: None, index, .. })) => return Ok(RowOutcome::Dropped(*index)),
        Ok(None) if on_unmatched == OnUnmatched::Drop => return Ok(RowOutcome::Unmatched),
        Ok(route) => route.ok_or(RoutingError::NoRoute),
        Err(error) => Err(error),
    };

    // If the ID or payload is absent from an oversized row, the size is reported instead.
    let Some(id) = row.id() else { return Err(row.size_error().unwrap_or(RoutingError::NoId)) };
    if *row.event.shape.role(Role::Payload) == RoleSource::Missing {
        return Err(row.size_error().unwrap_or(RoutingError::NoPayload));
    }
    let route = matched_route?;
    let Some(target) = &route.target else { return Ok(RowOutcome::Dropped(route.index)) };

    // The whole message is built from the reduced row, so that no part has an omitted member.
    let whole_row = row;
    let reduced_event = match &route.omission {
        Some(omission) => omission.apply(whole_row)?,
        None => None,
    };
    let reduced_row = reduced_event.as_ref().map(|event| Row::new(event, whole_row.transaction));
    let row = reduced_row.as_ref().unwrap_or(whole_row);

    let index = route.index;
    let sink = route.sink;
    let transaction = *row.transaction;
    let destination = target.destination(row, name_cache)?;
    let mut key = target.key(row)?;
    let mut headers = route.headers(row)?;
    let BuiltMessage { mut value, content, timestamp_micros, partition } =
        route.message.build(row, &transaction, &mut headers)?;
    route.apply_schemas(row, &destination, [&mut key, &mut value], &mut headers)?;
    let (value, content) = route.prepend_schema_id(value, content);
    let has_default_timestamp = route.message.has_default_timestamp;
    let ordering_key = plan.ordering.key_hash(whole_row)?;

    Ok(RowOutcome::Deliver(move |event| RoutedEvent {
        id,
        route: index,
        sink,
        destination,
        key,
        value,
        content,
        headers,
        timestamp_micros,
        has_default_timestamp,
        partition,
        event,
        transaction,
        ordering_key,
    }))
}

/// Reports `row` as undeliverable because of `error`, with its route, destination and ordering key
/// as far as they can still be determined.
fn undeliverable(
    plan: &mut Plan<'_>,
    row: &Row<'_>,
    error: &RoutingError,
    max_event_size: usize,
    name_cache: &mut NameCache,
) -> Routed {
    let event = row.event.clone();
    let shape = &event.shape;
    let (code, reason) = error.to_code_and_failure(shape, max_event_size);
    let key_hash = plan.ordering.key_hash(row);
    let has_unknown_key = is_key_unknown(&key_hash, shape);
    let ordering_key = key_hash.unwrap_or_default();
    let route = plan.routes.first_match(row).ok().flatten();
    let target = route.and_then(|route| route.target.as_ref());
    let destination = target.and_then(|it| it.destination(row, name_cache).ok());
    Routed::Undeliverable(Undeliverable {
        id: String::from_utf8_lossy(&row.id().unwrap_or_default()).into_owned(),
        reason,
        code,
        route: route.map(|route| route.index),
        sink: route.map(|route| route.sink),
        destination: destination.as_ref().map_or_default(Destination::name).into(),
        ordering_key,
        has_unknown_key,
        provisional: error.provisional_verdict(),
        event,
    })
}

/// Returns whether an event of `shape` may have an ordering key that cannot be determined. `key` is
/// the result of reading that key.
fn is_key_unknown<K>(key: &Result<Option<K>, RoutingError>, shape: &Shape) -> bool {
    match key {
        Ok(Some(_)) => false,
        // The event has no key, unless it is a logical message with unreadable content. A missing
        // payload identifies that, because every outbox table is required to have a payload column.
        Ok(None) | Err(RoutingError::MissingColumn(_)) => {
            *shape.role(Role::Payload) == RoleSource::Missing
        }
        Err(_) => true,
    }
}

/// Resolves the names of roles, columns and JSON members to the names of their columns, without
/// duplicates. A name that has no column in `shape` is skipped.
fn resolve_column_names<'a>(shape: &Shape, names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for name in names {
        let Some(index) = ValueSource::resolve(name, shape).base_column() else { continue };
        if let Some(column) = shape.columns.get(index)
            && !found.contains(&column.name)
        {
            found.push(column.name.clone());
        }
    }
    found
}

/// Returns the error code and the cause if the event must wait under the table-wide key.
#[inline]
fn table_wide_hold(event: &OutboxEvent) -> Option<(&'static str, Failure)> {
    if let Some(hold) = event.column_hold() {
        return Some((hold.code, hold.to_failure()));
    }
    event.waits_for_gap().then(|| (TABLE_GAP_CODE, gap_failure(&event.shape)))
}

#[cold]
fn gap_failure(Shape { schema, table, .. }: &Shape) -> Failure {
    Failure::fixable(format!(
        "table `{schema}.{table}` may have older rows that the slot has missed, and that cannot be backfilled automatically"
    ))
    .fix(format!("`{RECOVER}`"))
}
