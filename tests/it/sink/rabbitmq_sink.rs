//! The RabbitMQ sink's face against real brokers, with a relay of a few lines behind it.

mod away;
mod confirms;
mod exchanges;
mod faults;
mod limits;
mod login;
mod setup;
