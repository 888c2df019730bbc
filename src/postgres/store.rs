//! The stored state: `pgoutbox.relay` and `pgoutbox.parked`.

pub mod marker;
pub mod parked;
pub mod worker;
