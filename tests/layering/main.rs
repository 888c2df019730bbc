//! Enforces the architecture: the order of modules, and what each layer must not contain.
//!
//! The sources are read as tokens, so comments may refer to anything. Every rule is also run on an
//! example that violates it. Only `std` is used, so `rustc --test` can compile this file on its
//! own.
//!
//! - `source` splits the files of `src` into tokens, and resolves their paths, for the other
//!   modules.
//! - `dependencies` checks that modules depend on each other in one direction only.
//! - `boundaries` checks for what is forbidden in a layer, such as a clock in the core.
//! - `names` checks that type names are unique within a top-level folder.
//! - `faults` checks that some test enables each sabotage.
//! - `statics` checks that only what belongs to the process is in a mutable static.
//!
//! A `Source` is one tokenized file. Its `path` is relative to `src`, and lacks `.rs`. `paths()`
//! lists the Rust paths that it uses, each with its token index, and written with `/` instead of
//! `::`. `violation` formats a message with the file and line of a token. `ALL_SOURCES` has every
//! file, and `PRODUCTION_SOURCES` omits the test code.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests panic on purpose")]

mod source;
mod dependencies;
mod boundaries;
mod names;
mod faults;
mod statics;

#[track_caller]
fn assert_no_violations(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}
