//! This folder has the small building blocks that every other module may use: errors, units, time, backoff, the
//! memory window, metrics, safe terminal and shell output, and fault injection. It uses no other folder of the crate.

pub mod lsn;
pub mod timestamp;
pub mod clock;
pub mod unit;
pub mod host;
pub mod terminal;
pub mod shell;
pub mod advice;
pub mod failure;
pub mod sabotage;
pub mod backoff;
pub mod binding_key;
pub mod log_limit;
pub mod window;
pub mod metrics;
#[cfg(test)]
pub(crate) mod special_text;
pub mod span;
