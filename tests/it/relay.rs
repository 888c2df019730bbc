//! Tests the delivery guarantees and the lifecycle of a relay, with real databases and brokers.

pub(crate) mod delivery_checks;
pub(crate) mod failure_modes;
pub(crate) mod lifecycle;
pub(crate) mod parking;
pub(crate) mod startup;
pub(crate) mod loss_prevention;
pub(crate) mod wal_budget;
pub(crate) mod catch_up;
pub(crate) mod slot_recovery;
