//! Tests the commands that a new user runs first, such as `run --url`, `import` and `tail`, and the advice that they print.

pub(crate) mod first_run;
mod import;
mod mistakes;
mod starter_configs;
pub(crate) mod tail;
mod trial;
