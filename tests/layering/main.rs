//! Enforces the architecture: the order of modules, and what each layer must not contain.
//!
//! The sources are read as tokens, so comments may refer to anything. Every rule is also run on an example that
//! violates it. Only `std` is used, so `rustc --test` can compile this file on its own.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests panic on purpose")]

mod source;
mod dependencies;
mod boundaries;
mod names;
mod faults;

#[track_caller]
fn assert_no_violations(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}
