//! Tests the RabbitMQ sink against real brokers. A `SinkDriver` takes the relay's place: it sends events in key order,
//! retries those that the sink returns, and records the sink's reports.

mod away;
mod confirms;
mod exchanges;
mod faults;
mod limits;
mod login;
mod setup;
