//! Regular expressions, and names that one makes of others.

use std::borrow::Cow;

use regex::{Captures, Regex};

use super::field::{Field, Fields};
use super::{ConfigError, TemplatePart, did_you_mean, nearest};

/// What other engines have, by what tells of it in the crate's error or in the expression; and what to write
/// instead.
const UNSUPPORTED: [(&str, &str, &str); 4] = [
    (
        "look-around",
        "uses lookahead or lookbehind",
        "match the events to exclude in an earlier route",
    ),
    ("backreferences", "uses a backreference", "list the alternatives explicitly"),
    (r"\k<", "uses a backreference", "list the alternatives explicitly"),
    ("(?>", "has an atomic group", "write `(?:…)`"),
];

/// The expression, for texts that it matches as a whole, and for the first part that it finds in one.
pub(super) fn regex(field: &Field<'_>) -> Result<[Regex; 2], ConfigError> {
    field.expander.regexes.get(field.text()?).map_err(|wrong| field.invalid(&wrong))
}

/// The same for `pattern`, or what is wrong with it.
pub(crate) fn compile(pattern: &str) -> Result<[Regex; 2], String> {
    with_whole(pattern, Regex::new(pattern))
}

/// `part` is `pattern` compiled alone, so that unbalanced brackets cannot balance against ours.
pub(super) fn with_whole(
    pattern: &str,
    part: Result<Regex, regex::Error>,
) -> Result<[Regex; 2], String> {
    let both = part.and_then(|part| Ok([Regex::new(&format!(r"\A(?:{pattern})\z"))?, part]));
    both.map_err(|error| {
        let text = error.to_string();
        let is_it = |sign: &str| text.contains(sign) || pattern.contains(sign);
        if let Some((_, what, instead)) = UNSUPPORTED.into_iter().find(|(sign, ..)| is_it(sign)) {
            return format!("{what}, which is not supported: {instead}");
        }
        // The crate draws the pattern and explains it in the last line.
        let reason = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
        format!("is not a valid regular expression: {reason}")
    })
}

/// How a name becomes another one, in the way of Kafka's `RegexRouter`: the expression must match the whole
/// name, and then the first part that it finds is replaced. That is mostly the whole name, too.
#[derive(Clone, Debug)]
pub struct Rename {
    whole: Regex,
    part: Regex,
    replacement: Vec<Piece>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Literal(String),
    /// By its number; empty if it has no part in the match.
    Group(usize),
}

impl Rename {
    /// `regex` and `replace`.
    pub(super) fn read(fields: &Fields<'_>) -> Result<Self, ConfigError> {
        let [whole, part] = regex(fields.need("regex")?)?;
        let replacement = replacement(fields.need("replace")?, &part)?;
        Ok(Self { whole, part, replacement })
    }

    /// A name that does not match stays as it is.
    pub fn apply<'n>(&self, name: &'n str) -> Cow<'n, str> {
        if !self.whole.is_match(name) {
            return Cow::Borrowed(name);
        }
        self.part.replace(name, |groups: &Captures<'_>| -> String {
            self.replacement.iter().map(|piece| piece.text(groups)).collect()
        })
    }

    /// Returns this rule's part of [`super::TemplateText::stable_encoding`], which must never change.
    pub(super) fn stable_encoding(&self) -> String {
        let pieces = self.replacement.iter().map(|piece| match piece {
            Piece::Literal(text) => format!("Literal({text:?})"),
            Piece::Group(number) => format!("Group({number})"),
        });
        format!(
            "Rename {{ whole: Regex({:?}), part: Regex({:?}), replacement: [{}] }}",
            self.whole.as_str(),
            self.part.as_str(),
            Vec::from_iter(pieces).join(", ")
        )
    }

    /// What it puts into every name that matches.
    pub fn literals(&self) -> impl Iterator<Item = &str> {
        self.replacement.iter().filter_map(|piece| match piece {
            Piece::Literal(text) => Some(text.as_str()),
            Piece::Group(_) => None,
        })
    }
}

impl Piece {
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

/// Java's form: `$1` and `${name}` are groups, and `\` takes the next character as it is.
fn replacement(field: &Field<'_>, regex: &Regex) -> Result<Vec<Piece>, ConfigError> {
    let mut pieces = Vec::new();
    for part in field.expander.replacement(field)? {
        match part {
            TemplatePart::Literal(text) => literal(&text, regex, &mut pieces),
            TemplatePart::Placeholder(name, _) => named(&name, regex).map(|it| pieces.push(it)),
        }
        .map_err(|wrong| field.invalid(&wrong))?;
    }
    Ok(pieces)
}

fn named(name: &str, regex: &Regex) -> Result<Piece, String> {
    let number = regex.capture_names().position(|known| known == Some(name));
    number.map(Piece::Group).ok_or_else(|| {
        let meant = did_you_mean(nearest(name, regex.capture_names().flatten()));
        format!("refers to group `{name}`, which `regex` does not define{meant}")
    })
}

fn literal(text: &str, regex: &Regex, pieces: &mut Vec<Piece>) -> Result<(), String> {
    let mut literal = String::new();
    let mut rest = text.chars();
    while let Some(character) = rest.next() {
        match character {
            '\\' => literal.extend(rest.next()),
            '$' => {
                let (number, digits) = numbered(rest.as_str(), regex)?;
                pieces.push(Piece::Literal(std::mem::take(&mut literal)));
                pieces.push(Piece::Group(number));
                rest = rest.as_str().get(digits..).unwrap_or_default().chars();
            }
            _ => literal.push(character),
        }
    }
    pieces.push(Piece::Literal(literal));
    Ok(())
}

/// The group whose number `text` begins with, and how many digits that has: as in Java, as many as there is
/// a group for.
fn numbered(text: &str, regex: &Regex) -> Result<(usize, usize), String> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    if digits == 0 {
        return Err(
            "has a `$` without a group: write `$1`, or `${name}` for `(?<name>…)`".to_owned()
        );
    }
    let known = |digits: usize| {
        let number: usize = text.get(..digits)?.parse().ok()?;
        (number < regex.captures_len()).then_some((number, digits))
    };
    (1..=digits).rev().find_map(known).ok_or_else(|| {
        let first = text.get(..1).unwrap_or_default();
        format!("refers to group `${first}`, which `regex` does not define")
    })
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, ConfigError, TargetConfig};

    /// What `regex` and `replace` make of a name.
    fn rename(regex: &str, replace: &str, name: &str) -> Result<String, ConfigError> {
        let topic = serde_json::json!({"regex": regex, "replace": replace});
        let text = format!("source: {{postgres: {{url: x}}}}\nroutes: [{{topic: {topic}}}]");
        let config = Config::parse(&text, None, &|_| None)?;
        let TargetConfig::Topic { topic, .. } = &config.routes[0].target else { panic!() };
        Ok(topic.rename.as_ref().unwrap().apply(name).into_owned())
    }

    #[test]
    fn the_encoding_behind_stored_route_hashes_does_not_change() {
        use crate::config::template::{Filter, TemplateText};

        let mut template = TemplateText::placeholder("type");
        assert_eq!(template.stable_encoding(), r#"[Placeholder("type", [])] None"#);

        let [whole, part] = compile("a(.*)").unwrap();
        let replacement = vec![Piece::Literal("b".to_owned()), Piece::Group(1)];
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
    fn names_become_what_java_makes_of_them() {
        // By `matches()` and then `replaceFirst()`.
        for (regex, replace, name, expected) in [
            ("(?<kind>.*)Event", "events.${kind}", "OrderEvent", "events.Order"),
            ("(?<kind>.*)Event", "events.${kind}", "Order", "Order"),
            ("order", "x", "order-line", "order-line"),
            ("a|ab", "x", "ab", "xb"),
            ("(a)(b)?.*", "$1$2$10", "ac", "aa0"),
            ("(?i)ORDER", r"o\.$0", "Order", "o.Order"),
        ] {
            assert_eq!(rename(regex, replace, name).unwrap(), expected, "{regex}");
        }
    }

    #[test]
    fn what_cannot_be_done_is_said_with_what_to_write() {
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
