//! The SQL of `pgoutbox init`.

pub mod script;
