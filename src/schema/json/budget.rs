//! Limits the work of one validation. A recursive `oneOf` can take exponential time, and would stall every other event.
//!
//! `boon` has no limit of its own, and calls back only for a format. So each subschema with alternatives gets a format that
//! counts steps, and unwinds when none are left. Unlike a timeout, the count gives the same result on a busy machine.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use boon::Format;
use serde_json::{Map, Value};

pub(super) const STEP: Format = Format { name: "pgoutbox.step", func: step };

thread_local! {
    /// `None` outside of [`within`].
    static STEPS_LEFT: Cell<Option<usize>> = const { Cell::new(None) };
}

struct Exhausted;

/// Adds [`STEP`] to a subschema that applies several schemas to one value.
pub(super) fn instrument(subschema: &mut Map<String, Value>) {
    let has_list = |name| subschema.get(name).is_some_and(Value::is_array);
    if ["oneOf", "anyOf", "allOf"].into_iter().any(has_list) {
        subschema.entry("format").or_insert(STEP.name.into());
    }
}

/// `None` if `validate` needs more than `steps`.
pub(super) fn within<T>(steps: usize, validate: impl FnOnce() -> T) -> Option<T> {
    STEPS_LEFT.set(Some(steps));
    let result = catch_unwind(AssertUnwindSafe(validate));
    STEPS_LEFT.set(None);
    match result {
        Ok(value) => Some(value),
        Err(cause) if cause.is::<Exhausted>() => None,
        Err(panic) => resume_unwind(panic),
    }
}

fn step(_: &Value) -> Result<(), Box<dyn std::error::Error>> {
    match STEPS_LEFT.get() {
        // This does not call the panic hook.
        Some(0) => resume_unwind(Box::new(Exhausted)),
        left => STEPS_LEFT.set(left.map(|it| it - 1)),
    }
    Ok(())
}
