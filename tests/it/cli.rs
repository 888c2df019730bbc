//! Commands for interactive use.

pub(crate) mod direct;
mod import;
mod mistakes;
mod starters;
pub(crate) mod tail;
mod trial;
