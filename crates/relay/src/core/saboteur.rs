//! Reorders, alters or invents events on their way to a sink, if a test has enabled that
//! [sabotage]. Otherwise the core's events pass through unchanged.

use bytes::Bytes;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::RoutedEvent;

#[derive(Debug, Default)]
pub struct Saboteur {
    /// The event that `Fault::Reorder` holds back until the next event of its key.
    delayed: Option<RoutedEvent>,
}

impl Saboteur {
    /// Returns the events to deliver in place of `event`.
    pub fn tamper_with(&mut self, event: RoutedEvent) -> Vec<RoutedEvent> {
        if sabotage::active(Fault::Reorder) {
            return self.swap_with_next(event);
        }
        if sabotage::active(Fault::ChangeCopy) {
            // The event is followed by a duplicate whose payload differs by a trailing space.
            let value = [event.value.as_deref().unwrap_or_default(), b" "].concat();
            let copy = RoutedEvent { value: Some(Bytes::from(value)), ..event.clone() };
            return vec![event, copy];
        }
        if sabotage::active(Fault::InventEvent) {
            return vec![with_invented_id(event.clone()), event];
        }
        vec![event]
    }

    /// Holds one event back, and returns it after the next event of the same key. Events of other
    /// keys pass meanwhile.
    fn swap_with_next(&mut self, event: RoutedEvent) -> Vec<RoutedEvent> {
        match self.delayed.take() {
            Some(delayed) if delayed.ordering_key == event.ordering_key => vec![event, delayed],
            Some(delayed) => {
                self.delayed = Some(delayed);
                vec![event]
            }
            None => {
                self.delayed = Some(event);
                Vec::new()
            }
        }
    }
}

/// Gives the event an ID that no row has, also in every header that carries the ID.
fn with_invented_id(mut event: RoutedEvent) -> RoutedEvent {
    let id = Bytes::from_static(b"00000000-0000-4000-8000-000000000000");
    for (_, value) in &mut event.headers.values {
        if value.as_ref() == Some(&event.id) {
            *value = Some(id.clone());
        }
    }
    RoutedEvent { id, ..event }
}
