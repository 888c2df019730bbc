//! Tests the RabbitMQ sink against real brokers. A `SinkDriver` takes the relay's place: it sends
//! events in key order, retries those that the sink returns, and records the sink's reports.

mod unavailable_broker;
mod confirms;
mod exchanges;
mod connection_faults;
mod limits;
mod login;
mod tokens;
mod setup;
