//! JSON Schema validation with `jsonschema`, whose own messages would quote the payload.

mod metered;
mod pattern;
mod compile;
#[cfg(test)]
mod tests;

use std::fmt;

use jsonschema::error::ValidationErrorKind as Kind;
use jsonschema::paths::LocationSegment;
use jsonschema::{ValidationError, Validator};
use serde_json::Value;

use self::metered::{MeteredJson, StepBudget};
use super::{MAX_DEPTH, SchemaTexts, Violation};

/// The steps for a verdict, and for each byte of the payload.
const VERDICT_STEPS: (usize, usize) = (5_000_000, 64);
/// The same for a violation's path. The search keeps the errors of every branch, whose number can be exponential in the depth.
const PATH_STEPS: (usize, usize) = (20_000, 1);

pub struct JsonSchema {
    validator: Validator<MeteredJson>,
    /// `patternProperties` has a pattern that needs backtracking.
    backtracks_in_names: bool,
}

impl JsonSchema {
    pub fn compile(texts: &SchemaTexts, checks_formats: bool) -> Result<Self, String> {
        let (validator, backtracks_in_names) = compile::compile(texts, checks_formats)?;
        Ok(Self { validator, backtracks_in_names })
    }

    pub fn validate(&self, json: &[u8]) -> Result<(), Violation> {
        let text = str::from_utf8(json).map_err(|_| Violation::not_json())?;
        let value = serde_json::from_str(text).map_err(|_| match serde_json::from_str::<serde::de::IgnoredAny>(text) {
            Ok(_) => Violation::new(format!("is nested more than {MAX_DEPTH} levels deep, or has a number or escape that is out of range")),
            Err(_) => Violation::not_json(),
        })?;
        if depth(&value) > MAX_DEPTH {
            return Err(Violation::too_deep());
        }
        let steps = |(base, per_byte): (usize, usize)| base + per_byte * json.len();
        let name_cost = if self.backtracks_in_names { compile::NAME_BACKTRACKS / 16 } else { 0 };
        let budget = StepBudget::new(steps(VERDICT_STEPS), name_cost);
        let is_valid = self.validator.is_valid(budget.view(&value));
        if budget.is_exceeded() {
            return Err(Violation::inconclusive(steps(VERDICT_STEPS)));
        } else if is_valid {
            return Ok(());
        }
        let budget = StepBudget::new(steps(PATH_STEPS), name_cost.min(1));
        Err(match self.validator.validate(budget.view(&value)) {
            Err(error) if !budget.is_exceeded() && !pattern::is_backtrack_limit(&error) => {
                violation(&error)
            }
            // Only the error tells a mismatch of a name from a match that reached its limit.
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

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// The first rule that failed.
fn violation(error: &ValidationError<'_>) -> Violation {
    let found = match error.kind() {
        Kind::AnyOf { context } | Kind::OneOfNotValid { context } => {
            match only_branch(error, context) {
                Some(cause) => return violation(cause),
                None => failed_rule(error),
            }
        }
        Kind::Required { property } => {
            Violation::new("fails `required`").in_member(property.as_str().unwrap_or_default())
        }
        Kind::AdditionalProperties { unexpected } => Violation::new("fails `additionalProperties`")
            .in_member(unexpected.first().map_or("", |it| it)),
        _ => failed_rule(error),
    };
    error.instance_path().iter().rev().fold(found, |found, segment| match segment {
        LocationSegment::Property(name) => found.in_member(&name),
        LocationSegment::Index(index) => found.in_item(index),
    })
}

/// The first error of the only branch that accepts the value's type.
fn only_branch<'e>(
    union: &ValidationError<'_>,
    branches: &'e [Vec<ValidationError<'static>>],
) -> Option<&'e ValidationError<'static>> {
    let is_other_type = |error: &ValidationError<'_>| {
        matches!(error.kind(), Kind::Type { .. })
            && error.instance_path().as_str() == union.instance_path().as_str()
    };
    let mut candidates = branches.iter().filter(|errors| !errors.iter().any(is_other_type));
    candidates.next().filter(|_| candidates.next().is_none())?.first()
}

fn failed_rule(error: &ValidationError<'_>) -> Violation {
    let location = error.absolute_keyword_location().map(|it| it.as_str().to_owned());
    let location = location.unwrap_or_else(|| format!("#{}", error.schema_path()));
    let (rule, subschema) = match error.kind().keyword() {
        "falseSchema" => ("false", &*location),
        rule => (rule, location.strip_suffix(&format!("/{rule}")).unwrap_or(&location)),
    };
    Violation::new(format!("fails `{rule}` of `{}`", compile::display(subschema)))
}
