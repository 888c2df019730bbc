//! Tests the commands that a new user runs first, such as `run --url`, `import` and `tail`, and the
//! advice that they print.
//!
//! `first_run` covers the commands that need no configuration file, and `trial` their safety on a
//! production database. `mistakes` covers the messages for likely errors in a configuration, and
//! `starter_configs` the shipped and generated example configurations.

pub(crate) mod first_run;
mod import;
mod mistakes;
mod starter_configs;
pub(crate) mod tail;
mod trial;
