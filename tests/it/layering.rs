//! Enforces the architecture: the order of modules, and what each layer must not contain.
//!
//! The sources are read as tokens, so comments may refer to anything. Every rule is also run on an example that
//! violates it. Only `std` is used, and the explicit paths let `rustc --test` compile this file on its own.

#[path = "layering/source.rs"]
mod source;
#[path = "layering/dependencies.rs"]
mod dependencies;
#[path = "layering/boundaries.rs"]
mod boundaries;
#[path = "layering/names.rs"]
mod names;

#[track_caller]
fn assert_none(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}
