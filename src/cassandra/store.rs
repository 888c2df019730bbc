//! Everything that a relay stores in Cassandra.

pub mod table;
pub mod progress;
pub mod registry;
pub mod lease;
pub mod unread;
pub mod requests;
pub mod sent;
pub mod locks;
pub mod handover;
pub mod parked;
