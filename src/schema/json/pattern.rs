//! The keyword `pattern`. A pattern with lookaround or backreferences needs backtracking, whose cost counts as steps.

use jsonschema::error::ValidationErrorKind;
use jsonschema::{Keyword, PatternOptions, PatternSyntax, ValidationError, Validator};
use serde_json::{Value, json};

use super::metered::{MeteredJson, MeteredValue};

/// A match that reaches one limit is repeated with the next.
const BACKTRACK_LIMITS: [usize; 4] = [100, 1000, 10_000, 100_000];
/// Each backtrack can scan the whole text, of which this many bytes take about one step.
const BYTES_PER_STEP: usize = 16;

/// The matchers in the order in which they are tried, each with the most passes over the text that it can make.
struct Pattern(Vec<(usize, Validator)>);

pub(super) fn compile(
    pattern: &Value,
) -> Result<Box<dyn for<'i> Keyword<'i, MeteredJson>>, ValidationError<'static>> {
    let schema = json!({"pattern": pattern});
    let linear = |syntax| {
        let options = PatternOptions::regex().syntax(syntax);
        jsonschema::options().with_pattern_options(options).build(&schema)
    };
    let backtracking = |limit| {
        let options = PatternOptions::fancy_regex().backtrack_limit(limit);
        Ok((limit, jsonschema::options().with_pattern_options(options).build(&schema)?))
    };
    let matchers = match linear(PatternSyntax::Ecma262) {
        Ok(matcher) => vec![(0, matcher)],
        Err(_) => BACKTRACK_LIMITS.into_iter().map(backtracking).collect::<Result<_, _>>().or_else(
            |_: ValidationError<'static>| linear(PatternSyntax::Engine).map(|it| vec![(0, it)]),
        ).map_err(|_| {
            ValidationError::schema(
                "a `pattern` is invalid or too large: correct it, or replace its counted repetitions with `+` and `maxLength`",
            )
        })?,
    };
    Ok(Box::new(Pattern(matchers)))
}

pub(super) fn is_backtrack_limit(error: &ValidationError<'_>) -> bool {
    matches!(error.kind(), ValidationErrorKind::BacktrackLimitExceeded { .. })
}

impl<'i> Keyword<'i, MeteredJson> for Pattern {
    fn validate(&self, value: MeteredValue<'i>) -> Result<(), ValidationError<'i>> {
        self.is_valid(value).then_some(()).ok_or_else(|| ValidationError::custom("no match"))
    }

    fn is_valid(&self, value: MeteredValue<'i>) -> bool {
        let Some(text) = value.inner.as_str() else { return true };
        for (passes, matcher) in &self.0 {
            if *passes == 0 {
                return matcher.is_valid(value.inner);
            }
            if !value.spend(passes.saturating_mul(1 + text.len() / BYTES_PER_STEP)) {
                return false;
            }
            match matcher.validate(value.inner) {
                Err(error) if is_backtrack_limit(&error) => {}
                result => return result.is_ok(),
            }
        }
        value.spend(usize::MAX)
    }
}
