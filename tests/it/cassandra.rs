//! Tests the Cassandra backend (`source.cassandra`) against real nodes.

mod scene;
mod delivery;
mod groups;
mod parking;
mod resend;
mod retention;
mod history;
mod audit;
mod commands;
mod clusters;
mod walk;
