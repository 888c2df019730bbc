//! Tests the commands that a new user runs first, such as `run --url`, `import` and `tail`, and the advice that they print.

pub(crate) mod direct;
mod import;
mod mistakes;
mod starters;
pub(crate) mod tail;
mod trial;
