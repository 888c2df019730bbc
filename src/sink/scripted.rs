//! A sink without threads, whose behavior a test provides.

use std::fmt::Debug;

use super::{DeliveryId, Lane, Lanes};
use crate::routing::RoutedEvent;

/// Each method has the contract of the [`super::Sink`] method with the same name.
pub trait ScriptedSink: Debug + Send + Sync {
    fn lane(&mut self, event: &RoutedEvent) -> (Lane, bool);
    fn has_new_lanes(&self) -> bool;
    fn take_new_lanes(&mut self);
    fn lanes(&self) -> Lanes;
    fn enqueue(&mut self, id: DeliveryId, lane: Lane, event: &RoutedEvent) -> bool;
    fn give_back(&mut self);
}
