//! Compiles the regular expressions of routes, and implements [`Rename`], which rewrites a
//! destination name with one.
//!
//! Each expression is compiled in two forms, which are returned as `[whole, part]`. The `whole`
//! form is anchored and matches only an entire text. The `part` form is unanchored and finds the
//! first match within a text.

use std::borrow::Cow;

use regex::{Captures, Regex};

use super::field::{Field, Fields};
use super::{ConfigError, TemplatePart, did_you_mean, most_similar};

/// The features of other regex engines that the `regex` crate lacks. Each entry has the substring
/// that reveals the feature in the crate's error or in the pattern, a description for the user, and
/// a workaround.
const UNSUPPORTED_FEATURES: [(&str, &str, &str); 4] = [
    (
        "look-around",
        "uses lookahead or lookbehind",
        "match the events to exclude in an earlier route",
    ),
    ("backreferences", "uses a backreference", "list the alternatives explicitly"),
    (r"\k<", "uses a backreference", "list the alternatives explicitly"),
    ("(?>", "has an atomic group", "write `(?:…)`"),
];

/// Compiles the text of a YAML value as `[whole, part]`. Also fails if the compiled expressions of
/// the configuration file together exceed their memory limit.
pub(super) fn parse_regex(field: &Field<'_>) -> Result<[Regex; 2], ConfigError> {
    field.context.regexes.get_or_compile(field.text()?).map_err(|reason| field.invalid(&reason))
}

/// Compiles `pattern` as `[whole, part]`, without counting it toward a configuration file's memory
/// limit. The error is a message for the user.
pub fn compile(pattern: &str) -> Result<[Regex; 2], String> {
    add_anchored_form(pattern, Regex::new(pattern))
}

/// Compiles the anchored form of `pattern` and returns `[whole, part]`, or explains why the pattern
/// is invalid.
///
/// `part` is the result of compiling `pattern` alone. That must succeed first, because unbalanced
/// parentheses, as in `a)(b`, would become valid inside the group that anchors it.
pub(super) fn add_anchored_form(
    pattern: &str,
    part: Result<Regex, regex::Error>,
) -> Result<[Regex; 2], String> {
    let both = part.and_then(|part| {
        let whole = Regex::new(&format!(r"\A(?:{pattern})\z"))?;
        Ok([whole, part])
    });
    both.map_err(|error| {
        let text = error.to_string();
        let is_present = |marker: &str| text.contains(marker) || pattern.contains(marker);
        if let Some((_, description, workaround)) =
            UNSUPPORTED_FEATURES.into_iter().find(|(marker, ..)| is_present(marker))
        {
            return format!("{description}, which is not supported: {workaround}");
        }
        // The crate's message first repeats the pattern, and gives the reason in its last line.
        let reason = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
        format!("is not a valid regular expression: {reason}")
    })
}

/// Returns the pattern from which [`add_anchored_form`] has compiled `whole`.
pub fn as_written(whole: &Regex) -> &str {
    let anchored = whole.as_str();
    anchored.strip_prefix(r"\A(?:").and_then(|it| it.strip_suffix(r")\z")).unwrap_or(anchored)
}

/// A rule that rewrites a name as Kafka Connect's `RegexRouter` does. If the expression matches the
/// whole name, its first unanchored match is replaced. That is usually the whole name too, but
/// `a|ab` replaces only the `a` of `ab`.
#[derive(Clone, Debug)]
pub struct Rename {
    whole: Regex,
    part: Regex,
    replacement: Vec<ReplacementPiece>,
}

/// One piece of a replacement string.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReplacementPiece {
    Literal(String),
    /// The text of the capture group with this number, which is empty if the group did not
    /// participate in the match.
    Group(usize),
}

impl Rename {
    /// Parses a rule from the keys `regex` and `replace`.
    pub(super) fn read(fields: &Fields<'_>) -> Result<Self, ConfigError> {
        let [whole, part] = parse_regex(fields.need("regex")?)?;
        let replacement = parse_replacement(fields.need("replace")?, &part)?;
        Ok(Self { whole, part, replacement })
    }

    /// Returns the rewritten name, or `name` itself if it does not match.
    pub fn apply<'n>(&self, name: &'n str) -> Cow<'n, str> {
        if !self.whole.is_match(name) {
            return Cow::Borrowed(name);
        }
        self.part.replace(name, |groups: &Captures<'_>| -> String {
            self.replacement.iter().map(|piece| piece.text(groups)).collect()
        })
    }

    /// Describes this rule as text, for inclusion in [`super::TemplateText::stable_encoding`]. A
    /// resend stores hashes of that text, so the format must never change.
    pub(super) fn stable_encoding(&self) -> String {
        let pieces = self.replacement.iter().map(|piece| match piece {
            ReplacementPiece::Literal(text) => format!("Literal({text:?})"),
            ReplacementPiece::Group(number) => format!("Group({number})"),
        });
        format!(
            "Rename {{ whole: Regex({:?}), part: Regex({:?}), replacement: [{}] }}",
            self.whole.as_str(),
            self.part.as_str(),
            Vec::from_iter(pieces).join(", ")
        )
    }

    /// Returns the literal pieces of the replacement, which appear in every rewritten name.
    pub fn literals(&self) -> impl Iterator<Item = &str> {
        self.replacement.iter().filter_map(|piece| match piece {
            ReplacementPiece::Literal(text) => Some(text.as_str()),
            ReplacementPiece::Group(_) => None,
        })
    }
}

impl ReplacementPiece {
    fn text<'t>(&'t self, groups: &Captures<'t>) -> &'t str {
        match self {
            Self::Literal(text) => text,
            Self::Group(number) => groups.get(*number).map_or("", |group| group.as_str()),
        }
    }
}

impl PartialEq for Rename {
    fn eq(&self, other: &Self) -> bool {
        self.part.as_str() == other.part.as_str() && self.replacement == other.replacement
    }
}

impl Eq for Rename {}

/// Parses a replacement in Java's syntax: `$1` and `${name}` refer to groups, and `\` escapes the
/// next character.
fn parse_replacement(
    field: &Field<'_>,
    regex: &Regex,
) -> Result<Vec<ReplacementPiece>, ConfigError> {
    let mut pieces = Vec::new();
    let invalid = |reason: String| field.invalid(&reason);
    // The template parser splits the text at each `${name}`, but leaves `$1` and escapes in the
    // literal parts.
    for part in field.context.expand_replacement(field)? {
        match part {
            TemplatePart::Literal(text) => {
                split_numbered_groups(&text, regex, &mut pieces).map_err(invalid)?;
            }
            TemplatePart::Placeholder(name, _) => {
                pieces.push(resolve_named_group(&name, regex).map_err(invalid)?);
            }
        }
    }
    Ok(pieces)
}

fn resolve_named_group(name: &str, regex: &Regex) -> Result<ReplacementPiece, String> {
    let number = regex.capture_names().position(|known| known == Some(name));
    number.map(ReplacementPiece::Group).ok_or_else(|| {
        let suggestion = did_you_mean(most_similar(name, regex.capture_names().flatten()));
        format!("refers to group `{name}`, which `regex` does not define{suggestion}")
    })
}

/// Splits `text` into literals and numbered groups such as `$1`, resolves its escapes, and appends
/// to `pieces`.
fn split_numbered_groups(
    text: &str,
    regex: &Regex,
    pieces: &mut Vec<ReplacementPiece>,
) -> Result<(), String> {
    let mut literal = String::new();
    let mut rest = text.chars();
    while let Some(character) = rest.next() {
        match character {
            '\\' => literal.extend(rest.next()),
            '$' => {
                let (number, digit_count) = parse_group_number(rest.as_str(), regex)?;
                pieces.push(ReplacementPiece::Literal(std::mem::take(&mut literal)));
                pieces.push(ReplacementPiece::Group(number));
                rest = rest.as_str().get(digit_count..).unwrap_or_default().chars();
            }
            _ => literal.push(character),
        }
    }
    pieces.push(ReplacementPiece::Literal(literal));
    Ok(())
}

/// Parses the group number at the start of `text`, and returns it with the count of its digits. As
/// in Java, it takes the longest number for which a group exists, so with only one group, `$10` is
/// `$1` followed by `0`.
fn parse_group_number(text: &str, regex: &Regex) -> Result<(usize, usize), String> {
    let digit_count = text.bytes().take_while(u8::is_ascii_digit).count();
    if digit_count == 0 {
        return Err(
            "has a `$` without a group: write `$1`, or `${name}` for `(?<name>…)`".to_owned()
        );
    }
    let existing_group = |digit_count: usize| {
        let number: usize = text.get(..digit_count)?.parse().ok()?;
        (number < regex.captures_len()).then_some((number, digit_count))
    };
    (1..=digit_count).rev().find_map(existing_group).ok_or_else(|| {
        let first = text.get(..1).unwrap_or_default();
        format!("refers to group `${first}`, which `regex` does not define")
    })
}

#[cfg(test)]
mod tests {
    use super::{Rename, ReplacementPiece, TemplatePart, compile};
    use crate::{Config, ConfigError, TargetConfig};

    /// Rewrites the topic `name` with a route that has these values for `regex` and `replace`.
    fn rename(regex: &str, replace: &str, name: &str) -> Result<String, ConfigError> {
        let topic = serde_json::json!({"regex": regex, "replace": replace});
        let text = format!("source: {{postgres: {{url: x}}}}\nroutes: [{{topic: {topic}}}]");
        let file = None;
        let config = Config::parse(&text, file, &|_env_variable| None)?;
        let TargetConfig::Topic { topic, .. } = &config.routes[0].target else { panic!() };
        Ok(topic.rename.as_ref().unwrap().apply(name).into_owned())
    }

    #[test]
    fn the_encoding_behind_stored_route_hashes_does_not_change() {
        use crate::template::{Filter, TemplateText};

        let mut template = TemplateText::placeholder("type");
        assert_eq!(template.stable_encoding(), r#"[Placeholder("type", [])] None"#);

        let [whole, part] = compile("a(.*)").unwrap();
        let replacement =
            vec![ReplacementPiece::Literal("b".to_owned()), ReplacementPiece::Group(1)];
        template.rename = Some(Rename { whole, part, replacement }.into());
        template.parts = vec![
            TemplatePart::Literal("é\"".to_owned()),
            TemplatePart::Placeholder("at".to_owned(), vec![Filter::EpochMs, Filter::Text]),
        ];
        let expected = concat!(
            r#"[Literal("é\""), Placeholder("at", [EpochMs, Text])] "#,
            r#"Some(Rename { whole: Regex("\\A(?:a(.*))\\z"), part: Regex("a(.*)"), "#,
            r#"replacement: [Literal("b"), Group(1)] })"#,
        );
        assert_eq!(template.stable_encoding(), expected);
    }

    #[test]
    fn names_are_rewritten_as_in_java() {
        // The expected names are the results of Java's `matches()` followed by `replaceFirst()`.
        for (regex, replace, name, expected) in [
            ("(?<kind>.*)Event", "events.${kind}", "OrderEvent", "events.Order"),
            ("(?<kind>.*)Event", "events.${kind}", "Order", "Order"),
            ("order", "x", "order-line", "order-line"),
            ("a|ab", "x", "ab", "xb"),
            // Group 2 is empty. There is no group 10, so `$10` is group 1 followed by `0`.
            ("(a)(b)?.*", "$1$2$10", "ac", "aa0"),
            ("(?i)ORDER", r"o\.$0", "Order", "o.Order"),
        ] {
            assert_eq!(rename(regex, replace, name).unwrap(), expected, "{regex}");
        }
    }

    #[test]
    fn invalid_patterns_and_replacements_get_helpful_errors() {
        // Each case is a `regex` and a `replace`. It yields one line of the snapshot, which begins
        // with the error's line and column.
        let cases = [
            ("(?!test).*", "x"),
            (r"(.)\1", "x"),
            ("(?<a>.)(?>b)", "x"),
            ("(", "x"),
            ("(?<kind>.*)", "${kid}"),
            ("(.*)", "$2"),
            ("(.*)", "a$"),
            ("(.*)", "a b"),
        ];
        let error = |(regex, replace)| rename(regex, replace, "").unwrap_err().to_string();
        insta::assert_snapshot!(cases.map(error).join("\n"), @"
        2:27: `routes[0].topic.regex` uses lookahead or lookbehind, which is not supported: match the events to exclude in an earlier route
        2:27: `routes[0].topic.regex` uses a backreference, which is not supported: list the alternatives explicitly
        2:27: `routes[0].topic.regex` has an atomic group, which is not supported: write `(?:…)`
        2:27: `routes[0].topic.regex` is not a valid regular expression: unclosed group
        2:51: `routes[0].topic.replace` refers to group `kid`, which `regex` does not define, did you mean `kind`?
        2:44: `routes[0].topic.replace` refers to group `$2`, which `regex` does not define
        2:44: `routes[0].topic.replace` has a `$` without a group: write `$1`, or `${name}` for `(?<name>…)`
        2:18: a topic name cannot contain ' '
        ");
    }
}
