//! From an outbox event to what one sink needs to send it.
//!
//! The first route of the configuration that matches wins, and what it makes is a function of the row
//! and its transaction alone.
//!
//! ```text
//!  RouteConfig ── bind, once for each table layout ──▶ Route
//!                                                        │ one walk over the row
//!                          OutboxEvent ──────────────────▼──▶ RoutedEvent
//! ```
//!
//! Names are looked up when a route is bound, never for an event: for a known destination an event
//! costs counted references into the row and no allocation. Converters, JSON members, envelopes and
//! `${@…}` placeholders build their text, and so allocate.

mod cloudevents;
mod connect;
mod event;
mod filter;
mod json;
mod message;
mod headers_from;
mod member;
mod obstacle;
mod ordering;
mod schemas;
mod trace_context;
mod route;
mod routes;
mod dead_letter;
mod resent;
mod router;
mod row;
mod target;
mod template;
mod time;

#[cfg(test)]
mod tests;

pub use dead_letter::{DeadLetterCause, TARGET};
pub use event::{CONTENT_TYPE, Content, Destination, Headers, RouteIndex, RoutedEvent, SinkIndex};
pub use obstacle::{SCHEMA_CODES, UNMATCHED};
pub use ordering::{KeyColumns, KeyPart, Ordering, ordering_hash};
pub use resent::{RESENT, ResendTarget};
pub use router::{EventPlace, Placed, Routed, Router, Undeliverable};
