//! JSON, which is read as YAML once it is known to be valid.

use serde::de::IgnoredAny;

use super::{Contents, line_after, tree};
use crate::config::{ConfigError, Location};

pub(super) fn is_json(first: &str) -> bool {
    let is_list = first.strip_prefix('[').is_some_and(|rest| {
        rest.trim_start().chars().next().is_none_or(|c| matches!(c, '{' | '"' | ']'))
    });
    (first.starts_with('{') && !first.starts_with("{{")) || is_list
}

/// One value, or several in a row as `jq` prints them.
pub(super) fn read(found: &mut Contents, text: &str, line: u32) -> Result<(), ConfigError> {
    let text = strict(text);
    let mut values = serde_json::Deserializer::from_str(&text).into_iter::<IgnoredAny>();
    let mut start = 0;
    let mut first_line = line;
    while let Some(value) = values.next() {
        value.map_err(|error| invalid(&error, line))?;
        let value = text.get(start..values.byte_offset()).unwrap_or_default();
        // Starting a parser costs as much as reading several values.
        found.count(10)?;
        tree::read(found, value, first_line)?;
        start = values.byte_offset();
        first_line = line_after(value, first_line);
    }
    Ok(())
}

/// Outside of strings: removes comments and trailing commas, and quotes the `${PORT}` of a template.
fn strict(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    let mut in_string = false;
    while let Some(c) = chars.next() {
        match c {
            '\\' if in_string => out.extend([c].into_iter().chain(chars.next())),
            '"' => {
                in_string = !in_string;
                out.push(c);
            }
            _ if in_string => out.push(c),
            '#' | '/' if c == '#' || chars.peek() == Some(&'/') => {
                while chars.next_if(|c| *c != '\n').is_some() {}
            }
            '$' if chars.peek() == Some(&'{') => {
                let name: String = chars.by_ref().take_while(|c| *c != '}').collect();
                out.push_str(&format!("\"${name}}}\""));
            }
            '}' | ']' => {
                if let Some(comma) = out.trim_end().strip_suffix(',').map(str::len) {
                    out.replace_range(comma..=comma, " ");
                }
                out.push(c);
            }
            // YAML does not allow a tab wherever JSON does.
            '\t' => out.push(' '),
            _ => out.push(c),
        }
    }
    out
}

fn invalid(error: &serde_json::Error, line: u32) -> ConfigError {
    let number = |number| u32::try_from(number).unwrap_or(u32::MAX);
    let location = Location { line: number(error.line()), column: number(error.column()) };
    let message = error.to_string();
    let reason = message.split(" at line ").next().unwrap_or_default();
    ConfigError::invalid(location, format!("not valid JSON: {reason}")).below(line)
}
