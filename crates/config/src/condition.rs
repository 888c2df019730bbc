//! Parses `routes[].match`, the conditions on column values by which the router selects a route for
//! an event.

use regex::Regex;

use super::field::Field;
use super::{ConfigError, Location, pattern, wildcard};

/// The pseudo-column whose value is the name of the event's table.
const TABLE_PSEUDO_COLUMN: &str = "@table";

/// One entry of a route's `match`.
#[derive(Clone, Debug)]
pub struct Condition {
    /// The column to test. The name is looked up as a role first, and then as an exact column
    /// name. `@table` tests the name of the event's table.
    pub column: String,
    /// The values that satisfy the condition. NULL never does.
    pub accepts: MatchConfig,
    /// The position of the entry in the configuration file, for error messages.
    pub location: Location,
}

/// The set of values that a condition accepts.
#[derive(Clone, Debug)]
pub enum MatchConfig {
    /// The value must equal one of these strings, which are sorted for binary search.
    Texts(Vec<String>),
    /// The value must match this expression, which is anchored at both ends.
    Regex(Regex),
}

impl MatchConfig {
    /// Adapts the condition to a boolean column, whose values are compared as `true` and `false`.
    /// The configuration may list those in any letter case, or use PostgreSQL's spellings `t`
    /// and `f`.
    pub fn for_boolean(&self) -> Self {
        let is_accepted = |(short, long): &(&str, &str)| {
            let is_listed = match self {
                Self::Texts(texts) => texts.iter().any(|text| text.eq_ignore_ascii_case(long)),
                Self::Regex(_) => false,
            };
            is_listed || self.accepts(short.as_bytes()) || self.accepts(long.as_bytes())
        };
        // A boolean has only two values, so try both and list those that this condition accepts.
        // `false` is first to keep the list sorted.
        let accepted = [("f", "false"), ("t", "true")].into_iter().filter(is_accepted);
        Self::Texts(accepted.map(|(_, long)| long.to_owned()).collect())
    }

    pub fn accepts(&self, value: &[u8]) -> bool {
        match self {
            Self::Texts(texts) => texts.binary_search_by(|text| text.as_bytes().cmp(value)).is_ok(),
            Self::Regex(regex) => std::str::from_utf8(value).is_ok_and(|text| regex.is_match(text)),
        }
    }
}

impl Condition {
    /// Whether the condition tests the name of the event's table instead of a column.
    pub fn tests_table_name(&self) -> bool {
        self.column == TABLE_PSEUDO_COLUMN
    }
}

pub(super) fn parse_conditions(field: &Field<'_>) -> Result<Vec<Condition>, ConfigError> {
    let mut conditions = Vec::new();
    for (column, value) in field.map_entries()? {
        let location = value.key_location;
        if column.starts_with('@') && column != TABLE_PSEUDO_COLUMN {
            let message =
                format!("unknown column `{column}`, did you mean `{TABLE_PSEUDO_COLUMN}`?");
            return Err(ConfigError::invalid(location, message));
        }
        conditions.push(Condition {
            column: column.to_owned(),
            accepts: parse_accepted_values(value)?,
            location,
        });
    }
    if conditions.is_empty() {
        return Err(
            field.invalid("must name a column; without `match`, a route matches every event")
        );
    }
    Ok(conditions)
}

/// Parses the right-hand side of a condition: a value, a list of values, or `{regex: …}`.
fn parse_accepted_values(value: &Field<'_>) -> Result<MatchConfig, ConfigError> {
    if value.is_map() {
        let fields = value.map_with_keys(&["regex"])?;
        let [anchored, _unanchored] = pattern::parse_regex(fields.need("regex")?)?;
        return Ok(MatchConfig::Regex(anchored));
    }
    let mut texts = value.texts()?;
    if texts.is_empty() {
        return Err(value.invalid("must list at least one value"));
    }
    // Values are compared literally, so one that looks like a pattern or a comma-separated list
    // gets a warning.
    if let Some(mistake) = wildcard::find_in_match(value, &texts) {
        value.context.mistakes.record_warning(value.location, mistake);
    }
    texts.sort_unstable();
    Ok(MatchConfig::Texts(texts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boolean_condition_ignores_letter_case() {
        let condition = MatchConfig::Texts(vec!["True".to_owned()]).for_boolean();
        assert!(condition.accepts(b"true") && !condition.accepts(b"false"));
    }
}
