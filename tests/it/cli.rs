//! Commands for interactive use.

pub(crate) mod direct;
pub(crate) mod tail;
