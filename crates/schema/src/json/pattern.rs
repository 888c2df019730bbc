//! Implements JSON Schema's keyword `pattern` with a limit on its work.
//!
//! Most patterns run on a linear-time regex engine. A pattern with lookaround or backreferences
//! needs backtracking, which is charged to the validation's budget of steps.

use jsonschema::error::ValidationErrorKind;
use jsonschema::{
    Keyword, PatternCache, PatternOptions, PatternSyntax, ValidationError, Validator,
};
use serde_json::{Value, json};

use super::metered::{MeteredJson, MeteredValue, StepBudget};

/// The backtrack limits of successive attempts to match a string. The engine does not report how
/// often it has backtracked, so each attempt is charged for its whole limit. To keep easy matches
/// cheap, a higher limit is tried only if the lower one was reached.
const BACKTRACK_LIMITS: [usize; 4] = [100, 1000, 10_000, 100_000];
/// How many scanned bytes cost one step. Each backtrack is assumed to scan the whole text.
pub(super) const BYTES_PER_STEP: usize = 16;

/// A compiled pattern. Each matcher is the validator of a schema that has only this `pattern`.
struct Pattern {
    /// The matchers in the order in which they are tried, each with its backtrack limit, or `None`
    /// if it is linear.
    matchers: Vec<(Option<usize>, Validator<MeteredJson>)>,
}

/// Compiles a pattern in the first of these ways that succeeds:
///
/// 1. With the linear engine, reading it as ECMA-262 syntax, which JSON Schema specifies.
/// 2. With the backtracking engine.
/// 3. With the linear engine, reading it in the syntax of the crate `regex`.
///
/// Equal patterns share their memory through `cache`.
pub(super) fn compile(
    pattern: &Value,
    cache: &PatternCache,
) -> Result<Box<dyn for<'i> Keyword<'i, MeteredJson>>, ValidationError<'static>> {
    let schema = json!({"pattern": pattern});
    let builder = || jsonschema::options_for::<MeteredJson>().with_pattern_cache(cache.clone());
    let linear = |syntax| {
        let options = PatternOptions::regex().syntax(syntax);
        builder().with_pattern_options(options).build(&schema)
    };
    let backtracking = |limit| {
        let options = PatternOptions::fancy_regex().backtrack_limit(limit);
        Ok((Some(limit), builder().with_pattern_options(options).build(&schema)?))
    };

    if let Ok(matcher) = linear(PatternSyntax::Ecma262) {
        return Ok(Box::new(Pattern { matchers: vec![(None, matcher)] }));
    }
    let backtracking_matchers: Result<Vec<_>, ValidationError<'static>> =
        BACKTRACK_LIMITS.into_iter().map(backtracking).collect();
    if let Ok(matchers) = backtracking_matchers {
        return Ok(Box::new(Pattern { matchers }));
    }
    if let Ok(matcher) = linear(PatternSyntax::Engine) {
        return Ok(Box::new(Pattern { matchers: vec![(None, matcher)] }));
    }
    Err(ValidationError::schema(
        "a `pattern` is invalid or too large: correct it, or replace its counted repetitions with `+` and `maxLength`",
    ))
}

/// Returns a keyword that accepts every value, for a validator that is never run.
pub(super) fn placeholder() -> Box<dyn for<'i> Keyword<'i, MeteredJson>> {
    Box::new(Placeholder)
}

pub(super) fn is_backtrack_limit(error: &ValidationError<'_>) -> bool {
    matches!(error.kind(), ValidationErrorKind::BacktrackLimitExceeded { .. })
}

impl<'i> Keyword<'i, MeteredJson> for Pattern {
    fn validate(&self, value: MeteredValue<'i>) -> Result<(), ValidationError<'i>> {
        if self.is_valid(value) { Ok(()) } else { Err(ValidationError::custom("no match")) }
    }

    fn is_valid(&self, value: MeteredValue<'i>) -> bool {
        // The keyword applies only to strings.
        let Some(text) = value.inner.as_str() else { return true };
        for (backtrack_limit, matcher) in &self.matchers {
            let Some(backtrack_limit) = backtrack_limit else {
                return matcher.is_valid(value);
            };
            let steps_per_scan = 1 + text.len() / BYTES_PER_STEP;
            let is_within_budget = value.spend(backtrack_limit.saturating_mul(steps_per_scan));
            if !is_within_budget {
                return false;
            }
            // The matcher's error is dropped here, so it is not charged to the payload's budget.
            let separate_budget = StepBudget::new(usize::MAX, /* steps_per_name_byte */ 0);
            match matcher.validate(separate_budget.meter(value.inner)) {
                Err(error) if is_backtrack_limit(&error) => {}
                result => return result.is_ok(),
            }
        }
        // Even the highest limit was reached. Returning `false` is not enough, because `not` or
        // `if` could turn that into a pass.
        value.exhaust_budget();
        false
    }
}

struct Placeholder;

impl<'i> Keyword<'i, MeteredJson> for Placeholder {
    fn validate(&self, _: MeteredValue<'i>) -> Result<(), ValidationError<'i>> {
        Ok(())
    }

    fn is_valid(&self, _: MeteredValue<'i>) -> bool {
        true
    }
}
