//! Tests the delivery guarantees and the lifecycle of a relay, with real databases and brokers.

pub(crate) mod checked;
pub(crate) mod cases;
pub(crate) mod life;
pub(crate) mod parking;
pub(crate) mod start;
pub(crate) mod losses;
pub(crate) mod wal_budget;
pub(crate) mod catch_up;
pub(crate) mod slot_recovery;
