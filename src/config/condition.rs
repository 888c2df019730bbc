//! `routes[].match`: which events a route takes.

use regex::Regex;

use super::field::Field;
use super::{ConfigError, Location, pattern, wildcard};

/// The name that stands for the event's table.
const TABLE: &str = "@table";

/// One entry of a route's `match`.
#[derive(Clone, Debug)]
pub struct Condition {
    /// A role's name first, else a column's exact name; `@table` is the event's table.
    pub column: String,
    /// NULL is never accepted.
    pub accepts: MatchConfig,
    pub location: Location,
}

#[derive(Clone, Debug)]
pub enum MatchConfig {
    /// One of these, which are sorted.
    Texts(Vec<String>),
    /// Anchored at both ends: it matches a whole value.
    Regex(Regex),
}

impl MatchConfig {
    /// The same for a boolean column, where `True` is `true`, and `t` and `f` are deprecated spellings.
    pub fn for_boolean(&self) -> Self {
        let is_accepted = |(short, long): &(&str, &str)| {
            let is_listed = matches!(self, Self::Texts(texts) if texts.iter().any(|it| it.eq_ignore_ascii_case(long)));
            is_listed || self.accepts(short.as_bytes()) || self.accepts(long.as_bytes())
        };
        let accepted = [("f", "false"), ("t", "true")].into_iter().filter(is_accepted);
        Self::Texts(accepted.map(|(_, long)| long.to_owned()).collect())
    }

    pub fn accepts(&self, value: &[u8]) -> bool {
        match self {
            Self::Texts(texts) => texts.binary_search_by(|it| it.as_bytes().cmp(value)).is_ok(),
            Self::Regex(regex) => std::str::from_utf8(value).is_ok_and(|text| regex.is_match(text)),
        }
    }
}

impl Condition {
    pub fn is_for_table(&self) -> bool {
        self.column == TABLE
    }
}

pub(super) fn conditions(field: &Field<'_>) -> Result<Vec<Condition>, ConfigError> {
    let mut conditions = Vec::new();
    for (column, value) in field.named()? {
        let location = value.key_location;
        if column.starts_with('@') && column != TABLE {
            let message = format!("unknown column `{column}`, did you mean `{TABLE}`?");
            return Err(ConfigError::invalid(location, message));
        }
        conditions.push(Condition {
            column: column.to_owned(),
            accepts: accepts(value)?,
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

fn accepts(value: &Field<'_>) -> Result<MatchConfig, ConfigError> {
    if value.is_map() {
        let [whole, _] = pattern::regex(value.fields(&["regex"])?.need("regex")?)?;
        return Ok(MatchConfig::Regex(whole));
    }
    let mut texts = value.texts()?;
    if texts.is_empty() {
        return Err(value.invalid("must list at least one value"));
    }
    if let Some(mistake) = wildcard::in_match(value, &texts) {
        value.expander.mistakes.record(value.location, mistake);
    }
    texts.sort_unstable();
    Ok(MatchConfig::Texts(texts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boolean_column_matches_in_any_case() {
        let accepts = MatchConfig::Texts(vec!["True".to_owned()]).for_boolean();
        assert!(accepts.accepts(b"true") && !accepts.accepts(b"false"));
    }
}
