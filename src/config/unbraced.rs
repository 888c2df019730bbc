//! Finds `$NAME` in a value where `${env:NAME}` or `${column}` was probably meant.
//!
//! Any value can hold a secret, and a password can contain `$`. So a warning never quotes the value, except for the name
//! of a column in a template, and a `$` in the middle of a word is taken literally.

use super::field::Field;
use super::lint::{is_variable_name, looks_like_column};
use super::mistakes::LikelyMistake;

/// The SASL user name that Azure Event Hubs requires, after a literal `$`.
const EVENT_HUBS_USER: &str = "ConnectionString";

/// The characters that separate the parts of a URL, a connection string or a list.
const SEPARATORS: &str = " :/@=,;&?.\"'";

/// A `$` that is followed by a name.
struct DollarName<'a> {
    before: Option<char>,
    name: &'a str,
    after: Option<char>,
}

/// The mistake in a value that is not a template.
pub(super) fn in_text(field: &Field<'_>) -> Option<LikelyMistake> {
    let is_reference = |found: &DollarName<'_>| {
        let is_variable = found.starts_word() && is_variable_name(found.name);
        (is_variable || found.stands_alone()) && found.name != EVENT_HUBS_USER
    };
    dollar_names(field.scalar().ok()?).into_iter().find(is_reference)?;
    Some(LikelyMistake {
        message: unexpanded(field),
        correction: "write `${env:NAME}` for an environment variable".to_owned(),
        if_literal: Some("write `${$}` for a literal `$`".to_owned()),
    })
}

/// The mistake in a template.
pub(super) fn in_template(field: &Field<'_>) -> Option<LikelyMistake> {
    // `$$` is a literal dollar sign, which begins no name.
    let written = field.scalar().ok()?.replace("$$", " ");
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
            if_literal,
        });
    }

    names.iter().find(|it| it.starts_word())?;
    let correction = "write `${name}` for a column, or `${env:NAME}` for an environment variable";
    Some(LikelyMistake {
        message: unexpanded(field),
        correction: correction.to_owned(),
        if_literal,
    })
}

impl DollarName<'_> {
    /// Whether the `$` is neither inside a word, as in `pa$sword`, nor escaped, as in a regular expression.
    fn starts_word(&self) -> bool {
        self.before.is_none_or(|c| !c.is_alphanumeric() && !matches!(c, '$' | '\\'))
    }

    /// Whether it is the whole value, or a whole part such as the password in a URL.
    fn stands_alone(&self) -> bool {
        let is_boundary = |side: Option<char>| side.is_none_or(|c| SEPARATORS.contains(c));
        is_boundary(self.before) && is_boundary(self.after)
    }
}

fn unexpanded(field: &Field<'_>) -> String {
    format!("`{}` has a name after `$` without braces, which is not expanded", field.path)
}

/// Every `$` in `written` that is followed by a name of at least two characters.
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
