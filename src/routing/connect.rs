//! Keys, values and headers as Debezium and Kafka Connect's converters encode them.
//!
//! ```text
//!  column ── types ──▶ ConnectType ── datum ──▶ Datum ── Encoder ──▶ text, JSON, or JSON with its schema
//! ```
//!
//! `tests/parity` holds the records of a real Debezium that these formats are compared with.

mod java;
mod types;
mod datum;
mod default;
mod expand;
mod field;
mod encoder;

pub(super) use encoder::Encoder;
