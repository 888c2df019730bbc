//! The delivery guarantees and the life cycle of a relay.

pub(crate) mod checked;
pub(crate) mod cases;
pub(crate) mod life;
pub(crate) mod parking;
pub(crate) mod start;
pub(crate) mod losses;
pub(crate) mod wal_budget;
pub(crate) mod catch_up;
pub(crate) mod slot_recovery;
