//! `pgoutbox init`.

pub mod database;
pub mod inbox;
