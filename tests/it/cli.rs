//! Commands for interactive use.

pub(crate) mod direct;
mod import;
pub(crate) mod tail;
