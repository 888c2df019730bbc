//! Tests the RabbitMQ sink against real brokers.
//!
//! The `setup::start_…` functions take the exchanges to check at startup, and return a driver. The
//! driver retries the events that are nacked or returned, and drops rejected ones. A closed channel
//! or connection causes a reset. The text in `run_until` describes the wait for its timeout
//! message.
//!
//! A `Rabbit` is a new virtual host, with a user of the same name. `create_layout` gives it
//! `EXCHANGE`, which is named `events`, and queues such as `order` and `payment` that are bound by
//! their own names. The JSON in `create_exchange` and `create_queue` is their AMQP arguments, and
//! `""` is RabbitMQ's default exchange.
//!
//! `event` takes an exchange, a routing key, a message ID, an optional ordering key and a body.
//! `numbered_event` takes a routing key, a number that is both the ID and the body, and an ordering
//! key. `assert_all_in_order` takes the queues, the number of events and the number of keys.

mod unavailable_broker;
mod confirms;
mod delay_proxy;
mod delayed;
mod exchanges;
mod connection_faults;
mod limits;
mod login;
mod tokens;
mod setup;
