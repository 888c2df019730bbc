//! Warns about a `*` or a comma in a value of a route's `match`.
//!
//! `match` compares both characters literally, but users often mean a wildcard or a list. The
//! warning suggests the regular expression or YAML list to write instead.

use pgoutbox_primitives::terminal::is_unprintable;
use regex::Regex;

use super::escape_references;
use super::field::Field;
use super::mistakes::LikelyMistake;

/// Returns a warning if a value of `field`, which is one entry of `match`, looks like a wildcard
/// pattern or a comma-separated list. `texts` are the entry's values, with `${env:…}` and
/// `${file:…}` expanded.
pub(super) fn find_in_match(field: &Field<'_>, texts: &[String]) -> Option<LikelyMistake> {
    let alternatives: Vec<&str> = texts.iter().flat_map(|text| split_at_commas(text)).collect();
    let has_star = texts.iter().any(|text| text.contains('*'));
    // Splitting changes the values only if one of them is a comma-separated list.
    let has_comma = alternatives != texts;
    if !has_star && !has_comma {
        return None;
    }

    let what = if has_star {
        "`*` literally, not as a wildcard"
    } else {
        "a comma literally, not as a separator"
    };
    let message = format!("`{}` compares {what}", field.path);
    if !may_be_shown(field) {
        return Some(LikelyMistake {
            message,
            correction: "write a list such as `[a, b]`, or a pattern such as `{regex: 'a.*|b'}`"
                .to_owned(),
            advice_if_literal: Some(
                r"`{regex: 'a\*,b'}` would match the literal text `a*,b`".to_owned(),
            ),
        });
    }

    let suggestion = if has_star {
        regex_condition(alternatives.iter().copied().map(intended_regex))
    } else {
        let items: Vec<String> = alternatives.iter().copied().map(quoted).collect();
        format!("[{}]", items.join(", "))
    };
    let exact = regex_condition(texts.iter().map(|text| regex::escape(text)));
    Some(LikelyMistake {
        message,
        correction: format!("write `{suggestion}`"),
        advice_if_literal: Some(format!("write `{exact}` to match the text as it is")),
    })
}

/// Returns the items of a comma-separated list, or `text` as the only item if it is not such a
/// list.
fn split_at_commas(text: &str) -> Vec<&str> {
    let items: Vec<&str> = text.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
    if text.contains(',') && !items.is_empty() { items } else { vec![text] }
}

/// Returns whether a warning may quote the field's values. It may not if a value uses `${env:…}` or
/// `${file:…}`, which may hold a secret. Nor may it quote a control character, because the user
/// could not copy the suggestion from a terminal.
fn may_be_shown(field: &Field<'_>) -> bool {
    let is_plain = |written: &str| !written.contains("${") && !written.contains(is_unprintable);
    field.one_or_more().iter().all(|item| item.unexpanded_text().is_ok_and(is_plain))
}

/// Returns the regular expression that the user probably meant. A valid expression with `.*` is
/// kept as it is. In any other text, `*` is taken as a wildcard.
fn intended_regex(text: &str) -> String {
    if text.contains(".*") && Regex::new(text).is_ok() {
        return text.to_owned();
    }
    let pieces: Vec<String> = text.split('*').map(regex::escape).collect();
    pieces.join(".*")
}

/// Formats the YAML condition `{regex: '…'}` that matches any of `patterns`.
fn regex_condition(patterns: impl Iterator<Item = String>) -> String {
    let patterns: Vec<String> = patterns.collect();
    format!("{{regex: {}}}", quoted(&patterns.join("|")))
}

/// Quotes `text` for YAML, and escapes any `${`, so that the configuration parser reads it back
/// unchanged.
fn quoted(text: &str) -> String {
    format!("'{}'", escape_references(text).replace('\'', "''"))
}
