//! Tests the administrative commands `init`, `check`, `drop`, `recover` and `verify` against real servers.

pub(crate) mod setup;
pub(crate) mod doctor;
pub(crate) mod verify;
pub(crate) mod harmless;
pub(crate) mod inbox;
