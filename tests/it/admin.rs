//! Tests the administrative commands `init`, `check`, `drop`, `recover` and `verify` against real servers.

pub(crate) mod setup;
pub(crate) mod diagnostics;
pub(crate) mod verify;
pub(crate) mod application_safety;
pub(crate) mod inbox;
