//! Validates payloads for routes with the setting `json_schema`, using the crate `jsonschema`.
//!
//! A first pass decides whether the payload is valid. If it is not, a second pass finds the path
//! and rule that fail. The message is built here, because the crate's own messages would quote the
//! payload.
//!
//! Each pass has a budget of *steps*, so that one payload cannot stall the relay. A step is one
//! visit to a value, or a small amount of regex backtracking. If the first pass exceeds its budget,
//! the result is inconclusive.
//!
//! `tape` holds the parsed payload compactly, and `equality` compares its values. `compile` builds
//! the validator. `metered` counts its steps, and `pattern` implements the keyword `pattern` with a
//! limit on its work. `pattern_memory` limits the size of the compiled patterns.

mod tape;
mod equality;
mod metered;
mod pattern;
mod pattern_memory;
mod compile;
#[cfg(test)]
mod tests;

use std::fmt;

use jsonschema::error::ValidationErrorKind as Kind;
use jsonschema::paths::LocationSegment;
use jsonschema::{ValidationError, Validator};

use self::metered::{Limit, MeteredJson, StepBudget};
use self::tape::{Content, Tape, TapeValue};
use super::{MAX_DEPTH, SchemaTexts, Violation};

/// The step budget of one pass, which grows with the size of the payload.
struct StepLimit {
    base: usize,
    per_payload_byte: usize,
}

/// The budget for deciding whether a payload is valid.
const VERDICT_STEPS: StepLimit = StepLimit { base: 5_000_000, per_payload_byte: 64 };
/// The budget for finding a violation's path. It is small because that pass keeps the errors of
/// every branch of an `anyOf` or `oneOf` in memory, and their number can be exponential in the
/// payload's depth.
const PATH_STEPS: StepLimit = StepLimit { base: 20_000, per_payload_byte: 1 };

pub struct JsonSchema {
    validator: Validator<MeteredJson>,
    /// Whether matching a member's name may backtrack, because of a pattern in
    /// `patternProperties`.
    backtracks_in_names: bool,
    warning: Option<String>,
}

impl JsonSchema {
    /// Compiles a schema. `checks_formats` says whether the keyword `format` is enforced.
    pub fn compile(texts: &SchemaTexts, checks_formats: bool) -> Result<Self, String> {
        compile::compile(texts, checks_formats)
    }

    /// Returns a warning if the schema needs unusually much memory.
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    pub fn validate(&self, json: &[u8]) -> Result<(), Violation> {
        let text = str::from_utf8(json).map_err(|_| Violation::not_json())?;
        let tape = Tape::parse(text).map_err(|_| parse_violation(text))?;
        let value = tape.root();
        if depth(value) > MAX_DEPTH {
            return Err(Violation::too_deep());
        }

        let steps = |limit: StepLimit| limit.base + limit.per_payload_byte * json.len();
        // The crate matches the names of object members against `patternProperties` internally,
        // where the backtracking cannot be counted. So each name is charged for the worst
        // case, in which it is scanned `MAX_BACKTRACKS_PER_NAME` times. Scanning `BYTES_PER_STEP`
        // bytes costs one step, so the quotient is the cost of one byte of a name.
        let steps_per_name_byte = if self.backtracks_in_names {
            compile::MAX_BACKTRACKS_PER_NAME / pattern::BYTES_PER_STEP
        } else {
            0
        };
        let budget = StepBudget::new(steps(VERDICT_STEPS), steps_per_name_byte);
        // A name that reaches `MAX_BACKTRACKS_PER_NAME` may or may not match its pattern. The crate
        // then requires the payload to be valid in both cases.
        let is_valid = self.validator.is_valid(budget.meter(value));
        if budget.exceeded_limit().is_some() {
            return Err(Violation::inconclusive(steps(VERDICT_STEPS)));
        } else if is_valid {
            return Ok(());
        }

        // The second pass charges at most one step per byte of a name, or names alone would use up
        // its smaller budget.
        let budget = StepBudget::new(steps(PATH_STEPS), steps_per_name_byte.min(1))
            .with_longest_path(longest_path_bytes(value));
        let error = self.validator.validate(budget.meter(value)).err();
        let mismatch = error.filter(|error| !pattern::is_backtrack_limit(error));
        Err(match (mismatch, budget.exceeded_limit()) {
            (Some(error), None) => to_violation(most_precise_cause(&error)),
            // The validator builds errors only once it has found the mismatch. So the outermost
            // error is right, and only those of its branches are unreliable.
            (Some(error), Some(Limit::ErrorMemory)) if !self.backtracks_in_names => {
                to_violation(&error)
            }
            // The second pass ran into a limit before it found a real mismatch. If names can
            // backtrack, the first pass may have failed only because a name reached the
            // backtrack limit, so the payload may be valid after all.
            _ if self.backtracks_in_names => Violation::inconclusive(steps(PATH_STEPS)),
            _ => Violation::new("is invalid, in a place that takes too many steps to find"),
        })
    }
}

impl fmt::Debug for JsonSchema {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JsonSchema")
    }
}

/// Explains why `text` could not be parsed into a [`Tape`]. If its syntax is valid, it has
/// exceeded a parser limit.
fn parse_violation(text: &str) -> Violation {
    match serde_json::from_str::<serde::de::IgnoredAny>(text) {
        Ok(_) => Violation::new(format!(
            "is nested more than {MAX_DEPTH} levels deep, or has a number or escape that is out of range"
        )),
        Err(_) => Violation::not_json(),
    }
}

fn depth(value: TapeValue<'_>) -> usize {
    match value.content() {
        Content::Array(items) => 1 + items.map(depth).max().unwrap_or(0),
        Content::Object(members) => 1 + members.map(|(_, it)| depth(it)).max().unwrap_or(0),
        _ => 0,
    }
}

/// Returns about how long the longest JSON Pointer into `value` is.
fn longest_path_bytes(value: TapeValue<'_>) -> usize {
    let longest = match value.content() {
        Content::Array(items) => items.map(|item| "/0".len() + longest_path_bytes(item)).max(),
        Content::Object(members) => {
            members.map(|(name, it)| "/".len() + name.len() + longest_path_bytes(it)).max()
        }
        _ => None,
    };
    longest.unwrap_or(0)
}

/// Descends into a failed `anyOf` or `oneOf` for as long as only one branch can have been meant.
fn most_precise_cause<'e, 'i>(error: &'e ValidationError<'i>) -> &'e ValidationError<'i> {
    if let Kind::AnyOf { context } | Kind::OneOfNotValid { context } = error.kind()
        && let Some(cause) = error_of_sole_matching_branch(error, context)
    {
        return most_precise_cause(cause);
    }
    error
}

/// Converts the validator's error to a violation, which names the failed rule and the path, but no
/// value.
fn to_violation(error: &ValidationError<'_>) -> Violation {
    let found = match error.kind() {
        Kind::Required { property } => {
            Violation::new("fails `required`").in_member(property.as_str().unwrap_or_default())
        }
        Kind::AdditionalProperties { unexpected } => Violation::new("fails `additionalProperties`")
            .in_member(unexpected.first().map_or("", |it| it)),
        _ => failed_rule(error),
    };
    // `in_member` and `in_item` prepend a segment to the violation's path, so the segments are
    // added from the innermost outwards.
    error.instance_path().iter().rev().fold(found, |found, segment| match segment {
        LocationSegment::Property(name) => found.in_member(&name),
        LocationSegment::Index(index) => found.in_item(index),
    })
}

/// If exactly one branch of a failed `anyOf` or `oneOf` accepts the value's JSON type, returns that
/// branch's first error, which is more precise than the error of the whole `union`. `branches`
/// holds the errors of each branch.
fn error_of_sole_matching_branch<'e>(
    union: &ValidationError<'_>,
    branches: &'e [Vec<ValidationError<'static>>],
) -> Option<&'e ValidationError<'static>> {
    let is_type_mismatch = |error: &ValidationError<'_>| {
        matches!(error.kind(), Kind::Type { .. })
            && error.instance_path().as_str() == union.instance_path().as_str()
    };
    let mut candidates = branches.iter().filter(|errors| !errors.iter().any(is_type_mismatch));
    let errors = candidates.next()?;
    if candidates.next().is_some() {
        return None;
    }
    errors.first()
}

/// Returns a violation, still without a path, that names the failed keyword and the subschema that
/// contains it.
fn failed_rule(error: &ValidationError<'_>) -> Violation {
    let location = error.absolute_keyword_location().map(|it| it.as_str().to_owned());
    let location = location.unwrap_or_else(|| format!("#{}", error.schema_path()));
    // The location is the subschema's URL followed by `/keyword`. The exception is the schema
    // `false`, which rejects every value without any keyword, and which the crate reports as
    // `falseSchema`.
    let (rule, subschema) = match error.kind().keyword() {
        "falseSchema" => ("false", &*location),
        rule => (rule, location.strip_suffix(&format!("/{rule}")).unwrap_or(&location)),
    };
    Violation::new(format!("fails `{rule}` of `{}`", compile::readable_location(subschema)))
}
