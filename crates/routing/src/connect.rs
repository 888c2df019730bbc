//! Encodes keys, values and headers as Debezium and Kafka Connect's converters do, so that
//! consumers see the same bytes after a migration from Debezium. Routes use this module through
//! [`Encoder`].
//!
//! 1. `types` maps a column's PostgreSQL type to a Kafka Connect type, and `default` interprets the
//!    column's default.
//! 2. `field` reads a value's text from the row, and `datum` converts that text into a value of the
//!    Kafka Connect type.
//! 3. `encoder` writes the result as text, as JSON, or as JSON with its schema. `expand` parses a
//!    JSON payload into a Kafka Connect `Struct`, so that it is not sent as one string, and `java`
//!    formats strings and numbers as Java does.
//!
//! `tests/parity` compares the output with records that a real Debezium has produced.

mod java;
mod types;
mod datum;
mod default;
mod expand;
mod field;
mod encoder;

pub(super) use encoder::Encoder;
pub(super) use java::write_string;
