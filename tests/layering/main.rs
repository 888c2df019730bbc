//! Enforces those parts of the architecture that the compiler cannot. The dependencies in the
//! manifests keep the order of the crates, so no rule here repeats it.
//!
//! The sources are read as tokens, so comments may refer to anything. Every rule is also run on an
//! example that violates it. Only `std` is used, so `rustc --test` can compile this file on its
//! own.
//!
//! - `source` splits the files into tokens, and resolves their paths, for the other modules.
//! - `dependencies` checks that the modules of a crate depend on each other in one direction only.
//! - `boundaries` checks for what is forbidden in a layer, such as a clock in the core.
//! - `names` checks that type names are unique within a top-level folder, such as `postgres`.
//! - `faults` checks that some test enables each sabotage.
//! - `statics` checks that only what belongs to the process is in a mutable static.
//! - `unused` checks that each public item of a library is used.
//!
//! A `Source` is one tokenized file. Its `path` is that of its module, such as `sink/kafka/pool`.
//! `paths()` lists the Rust paths that it uses, each with its token index, and written with `/`
//! instead of `::`. `violation` formats a message with the file and line of a token. `ALL_SOURCES`
//! has every file of `crates` and `src`, and `PRODUCTION_SOURCES` omits the test code.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests panic on purpose")]

mod source;
mod dependencies;
mod boundaries;
mod names;
mod faults;
mod statics;
mod unused;

#[track_caller]
fn assert_no_violations(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}
