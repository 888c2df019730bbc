//! Checks the delivery guarantees for the integration tests. A `Workload` writes events and records them in a `History`.
//! `judge` compares that history with the broker's messages, and reports missing, unexpected, reordered and altered events.
//!
//! ```text
//!  Workload ──▶ outbox table ──▶ relay ──▶ broker ──▶ Reader
//!     │                                                 │ Delivery
//!     └───────────────── History ──────▶ judge ◀────────┘
//!                                          │
//!                                          ▼ Report
//! ```
//!
//! Neither the writers nor the reader use the relay's code. The judge itself is tested on synthetic deliveries
//! (`judge/tests.rs`) and on sabotaged relays.

mod history;
mod workload;
mod judge;
mod kafka;
mod rabbit;

pub(crate) use history::{Event, History};
pub(crate) use judge::{Content, Delivery, Expected, Report, judge};
pub(crate) use kafka::{in_topic, judge_topics, read_all, record_deliveries};
pub(crate) use rabbit::{
    by_key, in_queue, judge_queues, message_deliveries, read_queues, read_queues_of,
};
pub(crate) use workload::{Load, Workload};
