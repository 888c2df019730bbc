//! Where an event goes, by what decides that alone: for looking at many rows without their payloads.

use std::sync::Arc;

use bytes::Bytes;

use super::{Router, columns};
use crate::config::{OnUnmatched, RouteConfig};
use crate::outbox::{OutboxEvent, Role, Shape, Transaction};
use crate::routing::obstacle::Obstacle;
use crate::routing::row::{Row, ValueSource};
use crate::routing::{Destination, KeyPart, RouteIndex, SinkIndex};

#[derive(Debug)]
pub enum Placed {
    At(EventPlace),
    /// Its route drops it, or nobody wants it.
    Dropped,
    /// No destination can be made of it.
    Nowhere,
}

/// The parts of a [`RoutedEvent`](crate::routing::RoutedEvent) that say where it is found.
#[derive(Debug)]
pub struct EventPlace {
    pub id: Bytes,
    /// The id as a header has it.
    pub header_id: Bytes,
    pub route: RouteIndex,
    pub sink: SinkIndex,
    pub destination: Destination,
    pub key: Option<Bytes>,
    pub partition: Option<u32>,
    pub ordering_key: Option<u64>,
}

impl Router {
    /// Of `event`, only the [`Router::placing_columns`] need to be there.
    pub fn place(&mut self, event: &OutboxEvent, transaction: &Transaction) -> Placed {
        self.placed(&Row::new(event, transaction)).unwrap_or(Placed::Nowhere)
    }

    /// Like [`Router::place`], without encoding anything.
    pub fn destination(&mut self, event: &OutboxEvent) -> Option<(SinkIndex, Destination)> {
        let transaction = Transaction::default();
        let row = Row::new(event, &transaction);
        let route =
            self.plans.of(&event.shape, &self.routes, &self.source).routes.first(&row).ok()??;
        Some((route.sink, route.target.as_ref()?.destination(&row, &mut self.names).ok()?))
    }

    /// The columns and JSON members that [`Router::destination`] needs of rows of this shape.
    pub fn deciding_parts(&self, shape: &Shape) -> Vec<KeyPart> {
        let names = self.routes_of(shape).flat_map(RouteConfig::names);
        let deciding = names.filter(|(.., decides)| *decides);
        let part = |name: &str| match ValueSource::of(name, shape) {
            ValueSource::JsonMember(column, path) => Some(KeyPart { column, path }),
            source => source.column().map(|column| KeyPart { column, path: Vec::new() }),
        };
        deciding.filter_map(|(name, ..)| part(name)).collect()
    }

    fn placed(&mut self, row: &Row<'_>) -> Result<Placed, Obstacle> {
        let plan = self.plans.of(&row.event.shape, &self.routes, &self.source);
        let route = match plan.routes.first(row)? {
            Some(route) => route,
            None if self.on_unmatched == OnUnmatched::Drop => return Ok(Placed::Dropped),
            None => return Ok(Placed::Nowhere),
        };
        let Some(target) = &route.target else { return Ok(Placed::Dropped) };
        let destination = target.destination(row, &mut self.names)?;
        let mut key = target.key(row)?;
        route.schemas.key.iter().try_for_each(|it| it.encode(&mut key, &destination, None))?;
        Ok(Placed::At(EventPlace {
            id: row.id().ok_or(Obstacle::NoId)?,
            header_id: route.header_id.encode(row)?.ok_or(Obstacle::NoId)?,
            route: route.index,
            sink: route.sink,
            destination,
            key,
            partition: route.message.partition(row)?,
            ordering_key: plan.ordering.of(row)?,
        }))
    }

    /// The columns that [`Router::place`] needs of rows of this shape.
    pub fn placing_columns(&self, shape: &Arc<Shape>) -> Vec<String> {
        let roles = [Role::Id, Role::AggregateType, Role::AggregateId].map(Role::name);
        let order_by = self.table(shape).into_iter().flat_map(|table| &table.order_by);
        let routes = self.routes_of(shape).flat_map(RouteConfig::placing_names);
        columns(shape, roles.into_iter().chain(order_by.map(String::as_str)).chain(routes))
    }
}
