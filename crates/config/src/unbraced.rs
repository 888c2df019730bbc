//! Finds `$NAME` in a value where `${env:NAME}` or `${column}` was probably meant.
//!
//! The configuration parser calls this module for each value that it expands, and reports the
//! result as a warning. Any value can hold a secret, so a warning never quotes the value, except
//! for a column name in a template. A password can contain `$`, so a `$` in the middle of a word is
//! assumed to be intended.

use super::field::Field;
use super::lint::{is_variable_name, looks_like_column};
use super::mistakes::LikelyMistake;

/// Azure Event Hubs requires the literal SASL user name `$ConnectionString`, so this name after a
/// `$` is not a mistake.
const EVENT_HUBS_USER: &str = "ConnectionString";

/// The characters that separate the parts of a URL, a connection string or a list.
const SEPARATORS: &str = " :/@=,;&?.\"'";

/// A `$` that is followed by a name.
struct DollarName<'a> {
    /// The character before the `$`, or `None` at the start of the value.
    before: Option<char>,
    name: &'a str,
    /// The character after the name, or `None` at the end of the value.
    after: Option<char>,
}

/// Looks for a `$NAME` that was probably meant as an environment variable, in a value that is not a
/// template.
pub(super) fn find_in_text(field: &Field<'_>) -> Option<LikelyMistake> {
    let is_reference = |found: &DollarName<'_>| {
        // A variable name is in upper case, as in `DB_HOST`.
        let is_variable = found.starts_word() && is_variable_name(found.name);
        (is_variable || found.stands_alone()) && found.name != EVENT_HUBS_USER
    };
    let names = dollar_names(field.unexpanded_text().ok()?);
    if !names.iter().any(is_reference) {
        return None;
    }
    Some(LikelyMistake {
        message: not_expanded_message(field),
        correction: "write `${env:NAME}` for an environment variable".to_owned(),
        advice_if_literal: Some("write `${$}` for a literal `$`".to_owned()),
    })
}

/// Looks for a `$name` that was probably meant as a column or an environment variable, in a
/// template.
pub(super) fn find_in_template(field: &Field<'_>) -> Option<LikelyMistake> {
    // `$$` is a literal dollar sign, which begins no name.
    let written = field.unexpanded_text().ok()?.replace("$$", " ");
    let names = dollar_names(&written);
    let if_literal = Some("write `$$` for a literal `$`".to_owned());

    if let Some(DollarName { name, .. }) = names.iter().find(|it| looks_like_column(it.name)) {
        let message = format!(
            "`{}` has `{name}` as literal text, because a placeholder needs both `$` and braces",
            field.path
        );
        return Some(LikelyMistake {
            message,
            correction: format!("write `${{{name}}}`"),
            advice_if_literal: if_literal,
        });
    }

    if !names.iter().any(DollarName::starts_word) {
        return None;
    }
    let correction = "write `${name}` for a column, or `${env:NAME}` for an environment variable";
    Some(LikelyMistake {
        message: not_expanded_message(field),
        correction: correction.to_owned(),
        advice_if_literal: if_literal,
    })
}

impl DollarName<'_> {
    /// Whether the `$` is neither inside a word, as in `pa$sword`, nor escaped, as in a regular
    /// expression.
    fn starts_word(&self) -> bool {
        self.before.is_none_or(|c| !c.is_alphanumeric() && !matches!(c, '$' | '\\'))
    }

    /// Whether `$name` is the whole value, or a whole part of it, such as the password in a URL.
    fn stands_alone(&self) -> bool {
        let is_boundary = |side: Option<char>| side.is_none_or(|c| SEPARATORS.contains(c));
        is_boundary(self.before) && is_boundary(self.after)
    }
}

fn not_expanded_message(field: &Field<'_>) -> String {
    format!("`{}` has a name after `$` without braces, which is not expanded", field.path)
}

/// Finds every `$` in `written` that is followed by a name of at least two characters.
fn dollar_names(written: &str) -> Vec<DollarName<'_>> {
    let mut found = Vec::new();
    for (offset, _) in written.match_indices('$') {
        let (head, tail) = written.split_at(offset);
        let tail = tail.strip_prefix('$').unwrap_or(tail);
        let length = tail.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (name, rest) = tail.split_at(length.unwrap_or(tail.len()));
        if name.len() >= 2 && name.starts_with(|c: char| c.is_ascii_alphabetic()) {
            found.push(DollarName {
                before: head.chars().next_back(),
                name,
                after: rest.chars().next(),
            });
        }
    }
    found
}
