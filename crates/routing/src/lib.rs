//! Turns an outbox event into a message for one sink: its destination, key, value and headers.
//!
//! The core and the commands use this folder through the [`Router`]. The first matching route of
//! the configuration wins. The message is built from the row and its transaction, and never from a
//! clock, so that duplicates are identical.
//!
//! Routing an event returns [`Routed`]: the event has a message, is dropped, or is
//! [`Undeliverable`]. A command that searches the broker for an event only *locates* it
//! ([`Located`]). The resulting [`MessageLocation`] has just the parts needed to find the message.
//!
//! The submodules share these terms:
//!
//! - A *template* is text with placeholders, such as `orders.${tenant}`. A placeholder can have
//!   *filters*, which transform its value, as in `${tenant|lower}`. A setting that names a column
//!   is stored as the template `${column}`, so code that reads such a setting takes only the
//!   template's first part.
//! - A route's *target* holds the templates for the destination and the message key. A route
//!   without a target drops its events.
//! - A *converter* encodes a part of a message as Kafka Connect's class of that name would, such as
//!   `JsonConverter`.
//! - A column of *pairs* holds a list of names with binary values, such as headers from a Cassandra
//!   map.
//! - A column's *declaration* is its details from the catalog, such as its precision and default.
//!
//! Before its first use, a route or template is *bound* to a shape, which resolves its column names
//! to indexes. A shape can lack a column, because its rows were written before that column was
//! added. A shape's *plan* has the routes and the ordering key, bound to that shape.
//!
//! ```text
//!  RouteConfig ── bind, once for each shape ─────────▶ Route
//!                                                        │ one pass over the row
//!                          OutboxEvent ──────────────────▼──▶ RoutedEvent
//! ```
//!
//! Once a destination's name is cached, routing an event to it allocates nothing, because the
//! message shares the row's buffer. Only the features that build new text allocate: Kafka Connect's
//! converters, `omit`, JSON objects that wrap the payload, and placeholders for a JSON member or
//! for metadata, such as `${payload.id}` and `${@lsn}`.
//!
//! These submodules select a route and define the result:
//!
//! - `router` is the entry point. `routes` finds the first route that matches a row, and `route`
//!   implements one route.
//! - `event` defines the result, a [`RoutedEvent`], and `error` the reasons why an event cannot be
//!   routed.
//! - `ordering` extracts an event's ordering key from its row, and hashes it.
//!
//! These read values from a row:
//!
//! - `row` resolves the names that a route uses to the row's values.
//! - `template` renders a template.
//! - `filter` applies a filter.
//! - `member` extracts a member from a JSON column, as in `${payload.customer.id}`.
//! - `omit` removes members from a JSON column, before the message is built.
//!
//! These build the parts of a message:
//!
//! - `target` computes the destination and the message key.
//! - `message` builds the value, timestamp and partition. `time` takes that timestamp from the
//!   commit or from a column.
//! - `json` builds a value from the JSON template in a route's `value` setting.
//! - `headers_from` adds the headers that a column lists, and `trace_context` copies W3C tracing
//!   headers from a column.
//! - `cloudevents` formats a message as a CloudEvent, and `connect` encodes it as Kafka Connect's
//!   converters do.
//! - `schemas` holds a route's JSON Schema and Avro settings, and encodes keys and values in Avro.
//!
//! These derive another message from a routed event:
//!
//! - `dead_letter` addresses a rejected event to the dead-letter destination, with headers that
//!   give the reason.
//! - `resent` adds the header that identifies an event of a resend, and can redirect it to another
//!   destination.

mod cloudevents;
mod connect;
mod event;
mod filter;
mod json;
mod message;
mod headers_from;
mod member;
mod error;
mod omit;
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
pub use error::{SCHEMA_CODES, TABLE_GAP_CODE, UNMATCHED_CODE};
pub use event::{
    CONTENT_TYPE, ContentKind, Destination, Headers, RouteIndex, RoutedEvent, SinkIndex,
};
pub use omit::displayed_payload;
pub use ordering::{KeyColumns, KeyExtractor, KeyPart, ordering_hash};
pub use resent::{RESENT_HEADER, ResendRedirect};
pub use router::{Located, MessageLocation, Routed, Router, Undeliverable};
