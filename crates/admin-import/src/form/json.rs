//! Reads connectors from JSON, for `pgoutbox import`. This module validates the syntax, and then
//! passes each value to the YAML reader in `tree`, because JSON is a subset of YAML.

use pgoutbox_config::{ConfigError, Location};
use serde::de::IgnoredAny;

use super::{FileContents, line_after, tree};

/// How many additional items each top-level value counts as, because it starts a new YAML parser.
const PARSER_START_COST_ITEMS: usize = 10;

/// Whether a text that begins with `first_line` looks like JSON. `{{` begins a Helm template
/// instead.
pub(super) fn is_json(first_line: &str) -> bool {
    let is_list = first_line.strip_prefix('[').is_some_and(|rest| {
        let first_item = rest.split(',').next().unwrap_or_default().trim();
        first_item.chars().next().is_none_or(|c| matches!(c, '{' | '"' | ']'))
            || first_item.parse::<i64>().is_ok()
    });
    (first_line.starts_with('{') && !first_line.starts_with("{{")) || is_list
}

/// Reads one JSON value, or several in a row as `jq` prints them.
pub(super) fn read(contents: &mut FileContents, text: &str, line: u32) -> Result<(), ConfigError> {
    let text = to_standard_json(text);
    let mut values = serde_json::Deserializer::from_str(&text).into_iter::<IgnoredAny>();
    let mut start = 0;
    let mut first_line = line;
    while let Some(value) = values.next() {
        value.map_err(|error| syntax_error(&error, line))?;
        let value = text.get(start..values.byte_offset()).unwrap_or_default();
        contents.count_towards_limits(PARSER_START_COST_ITEMS)?;
        tree::read(contents, value, first_line)?;
        start = values.byte_offset();
        first_line = line_after(value, first_line);
    }
    Ok(())
}

/// Converts lenient JSON to standard JSON. It removes comments and trailing commas, and quotes bare
/// template variables such as `${PORT}`. Strings are not changed.
fn to_standard_json(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    let mut in_string = false;
    while let Some(c) = chars.next() {
        match c {
            '\\' if in_string => {
                // The escaped character is copied too, so that `\"` does not end the string.
                out.push(c);
                out.extend(chars.next());
            }
            '"' => {
                in_string = !in_string;
                out.push(c);
            }
            _ if in_string => out.push(c),
            '#' | '/' if c == '#' || chars.peek() == Some(&'/') => {
                // Skip the comment, up to the end of the line.
                while chars.next_if(|c| *c != '\n').is_some() {}
            }
            '$' if chars.peek() == Some(&'{') => {
                // Put `${NAME}` in quotes. `name` is `{NAME`, so the dollar sign and the closing
                // brace are added back.
                let name: String = chars.by_ref().take_while(|c| *c != '}').collect();
                out.push_str(&format!("\"${name}}}\""));
            }
            '}' | ']' => {
                // A trailing comma is replaced by a space, so that the columns in error messages
                // stay correct. `comma` is its index.
                if let Some(comma) = out.trim_end().strip_suffix(',').map(str::len) {
                    out.replace_range(comma..=comma, " ");
                }
                out.push(c);
            }
            // JSON allows tabs in some places where YAML does not.
            '\t' => out.push(' '),
            _ => out.push(c),
        }
    }
    out
}

/// Converts a syntax error in a text that begins on `line`, and shifts its location to be relative
/// to the whole file.
fn syntax_error(error: &serde_json::Error, line: u32) -> ConfigError {
    let number = |number| u32::try_from(number).unwrap_or(u32::MAX);
    let location = Location::new(number(error.line()), number(error.column()));
    let message = error.to_string();
    let reason = message.split(" at line ").next().unwrap_or_default();
    ConfigError::invalid(location, format!("not valid JSON: {reason}")).shifted_to_line(line)
}
