//! Checks the delivery guarantees for the integration tests. A `Workload` writes events and records
//! them in a `History`. `judge` compares that history with the broker's messages, and reports
//! missing, unexpected, reordered and altered events.
//!
//! ```text
//!  Workload ──▶ outbox table ──▶ relay ──▶ broker ──▶ Reader
//!     │                                                 │ Delivery
//!     └───────────────── History ──────▶ judge ◀────────┘
//!                                          │
//!                                          ▼ Report
//! ```
//!
//! A `Delivery` is one message as a consumer received it, and its `Content` is the part that the
//! relay sets. The modules `kafka` and `rabbit` adapt each broker:
//!
//! | Functions | Purpose |
//! |---|---|
//! | `read_*` | Read from the broker until every committed event has arrived |
//! | `deliveries_from_*` | Convert the broker's records or messages to deliveries |
//! | `expected_*` | Return the message that an event must produce |
//! | `judge_*` | Call `judge` for a relay that has one topic or queue per aggregate type |
//!
//! Neither the writers nor the reader use the relay's code. The judge itself is tested on synthetic
//! deliveries (`judge/tests.rs`) and on sabotaged relays.

mod history;
mod workload;
mod judge;
mod kafka;
mod rabbit;

pub use history::{Event, History};
pub use judge::{Content, Delivery, ExpectedMessage, Report, judge};
pub use kafka::{deliveries_from_records, expected_in_topic, judge_topics, read_all_committed};
pub use rabbit::{
    deliveries_from_messages, expected_in_queue, expected_with_routing_key, judge_queues,
    read_expected_messages, read_queues,
};
pub use workload::{RunningWorkload, Workload};
