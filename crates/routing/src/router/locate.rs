//! Determines where an event is sent, without building its message value. Commands such as `verify`
//! and `resend` use this to examine many rows without having to read their payloads.

use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_config::{OnUnmatched, RouteConfig};
use pgoutbox_outbox::{OutboxEvent, Role, Shape, Transaction};

use super::{Router, resolve_column_names};
use crate::error::RoutingError;
use crate::row::{Row, ValueSource};
use crate::{Destination, KeyPart, RouteIndex, SinkIndex};

/// The result of [`Router::locate`].
#[derive(Debug)]
pub enum Located {
    At(MessageLocation),
    /// The event is dropped by its route, or under `on_unmatched: drop`.
    Dropped,
    /// No route matches the event, or its destination, ID, key or partition cannot be determined.
    Undeliverable,
}

/// The parts of a [`RoutedEvent`](crate::RoutedEvent) that are needed to find its message
/// in the broker.
#[derive(Debug)]
pub struct MessageLocation {
    /// The row's ID as text.
    pub id: Bytes,
    /// The bytes of the message's ID header. They can differ from `id` if a Kafka Connect
    /// converter encodes the headers.
    pub header_id: Bytes,
    pub route: RouteIndex,
    pub sink: SinkIndex,
    pub destination: Destination,
    /// The encoded message key, or `None` for a null key.
    pub key: Option<Bytes>,
    /// The partition from the route's `partition` column, if any.
    pub partition: Option<u32>,
    /// The hash of the ordering key, if the event has one.
    pub ordering_key: Option<u64>,
}

impl Router {
    /// Determines where the message of `event` belongs. The event needs values only for
    /// [`Router::location_columns`].
    pub fn locate(&mut self, event: &OutboxEvent, transaction: &Transaction) -> Located {
        self.try_locate(&Row::new(event, transaction)).unwrap_or(Located::Undeliverable)
    }

    /// Returns only the event's sink and destination. Unlike [`Router::locate`], it does not encode
    /// the message key or the ID. Returns `None` if the event is dropped, or if its destination
    /// cannot be determined.
    pub fn destination(&mut self, event: &OutboxEvent) -> Option<(SinkIndex, Destination)> {
        // The caller has no transaction to give, so a placeholder such as `${@xid}` is rendered
        // from zero values.
        let transaction = Transaction::default();
        let row = Row::new(event, &transaction);
        let plan = self.plans.get_or_bind(&event.shape, &self.routes, &self.source);
        let Ok(Some(route)) = plan.routes.first_match(&row) else { return None };
        let target = route.target.as_ref()?;
        let destination = target.destination(&row, &mut self.name_cache).ok()?;
        Some((route.sink, destination))
    }

    /// Returns the columns and JSON members that [`Router::destination`] reads from rows of this
    /// shape. They need not belong to a key: [`KeyPart`] serves here only as a column index
    /// with a JSON path, which is empty for a whole column.
    pub fn destination_inputs(&self, shape: &Shape) -> Vec<KeyPart> {
        // Of all the column references in the table's routes, keep those that decide which route
        // matches or name its destination.
        let references = self.routes_for_table(shape).flat_map(RouteConfig::required_columns);
        let relevant =
            references.filter(|(_name, _location, affects_destination)| *affects_destination);
        let resolve = |name: &str| match ValueSource::resolve(name, shape) {
            ValueSource::JsonMember(column, path) => Some(KeyPart { column, path }),
            source => source.column_index().map(|column| KeyPart { column, path: Vec::new() }),
        };
        relevant.filter_map(|(name, ..)| resolve(name)).collect()
    }

    fn try_locate(&mut self, row: &Row<'_>) -> Result<Located, RoutingError> {
        let plan = self.plans.get_or_bind(&row.event.shape, &self.routes, &self.source);
        let route = match plan.routes.first_match(row)? {
            Some(route) => route,
            None if self.on_unmatched == OnUnmatched::Drop => return Ok(Located::Dropped),
            None => return Ok(Located::Undeliverable),
        };
        let Some(target) = &route.target else { return Ok(Located::Dropped) };

        let destination = target.destination(row, &mut self.name_cache)?;
        let mut key = target.key(row)?;
        if let Some(avro) = &route.schemas.key {
            // The Avro encoder can also write the schema ID to the message's headers. It gets
            // `None` for them, because only the key's bytes are needed here.
            avro.encode(&mut key, &destination, None)?;
        }

        Ok(Located::At(MessageLocation {
            id: row.id().ok_or(RoutingError::NoId)?,
            header_id: route.id_header_encoder.encode(row)?.ok_or(RoutingError::NoId)?,
            route: route.index,
            sink: route.sink,
            destination,
            key,
            partition: route.message.partition(row)?,
            ordering_key: plan.ordering.key_hash(row)?,
        }))
    }

    /// Returns the columns that [`Router::locate`] reads from rows of this shape: those of the ID
    /// and the ordering key, and those that the routes use to choose the destination, key and
    /// partition.
    pub fn location_columns(&self, shape: &Arc<Shape>) -> Vec<String> {
        let roles = [Role::Id, Role::AggregateType, Role::AggregateId].map(Role::name);
        let order_by = self.table_config(shape).into_iter().flat_map(|table| &table.order_by);
        let used_by_routes = self.routes_for_table(shape).flat_map(RouteConfig::routing_columns);
        resolve_column_names(
            shape,
            roles.into_iter().chain(order_by.map(String::as_str)).chain(used_by_routes),
        )
    }
}
