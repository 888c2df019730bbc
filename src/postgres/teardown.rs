//! Finds and removes a relay's database objects (`pgoutbox drop`).

pub mod leaving;
pub mod steps;
mod undelivered;
