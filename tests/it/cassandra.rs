//! Tests the Cassandra backend (`source.cassandra`) against real nodes.

mod fixture;
mod delivery;
mod groups;
mod parking;
mod resend;
mod retention;
mod existing_data;
mod audit;
mod commands;
mod clusters;
mod random_faults;
