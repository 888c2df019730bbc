//! Turns an outbox event into a message for one sink: its destination, key, value and headers.
//!
//! The core and the commands use this folder through the [`Router`]. The first matching route of the configuration wins.
//! The message is built from the row and its transaction, and never from a clock, so that duplicates are identical.
//!
//! Before its first use, a route is *bound* to a shape, which resolves the column names in the route to indexes.
//!
//! ```text
//!  RouteConfig ── bind, once for each table layout ──▶ Route
//!                                                        │ one pass over the row
//!                          OutboxEvent ──────────────────▼──▶ RoutedEvent
//! ```
//!
//! Once a destination's name is cached, routing an event to it allocates nothing, because the message shares the row's
//! buffer. The exceptions have to build new text: Kafka Connect's converters, placeholders for JSON members, JSON envelopes
//! around the payload, and metadata placeholders such as `${@lsn}`.

mod cloudevents;
mod connect;
mod event;
mod filter;
mod json;
mod message;
mod headers_from;
mod member;
mod error;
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

pub use dead_letter::{DeadLetterCause, ORIGINAL_TARGET_HEADER};
pub use error::{SCHEMA_CODES, UNMATCHED_CODE};
pub use event::{
    CONTENT_TYPE, ContentKind, Destination, Headers, RouteIndex, RoutedEvent, SinkIndex,
};
pub use ordering::{KeyColumns, KeyExtractor, KeyPart, ordering_hash};
pub use resent::{RESENT_HEADER, ResendTarget};
pub use router::{Located, MessageLocation, Routed, Router, Undeliverable};
