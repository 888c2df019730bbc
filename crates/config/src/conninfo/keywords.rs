//! Parses libpq's keyword/value form of a connection string, such as `host=db user=relay`.

use super::{ConninfoError, Pairs};

/// Parses `key=value` pairs that are separated by whitespace. Spaces may surround the `=`. A value
/// that contains spaces must be in single quotes, and a backslash escapes the next character.
pub(super) fn parse_pairs(text: &str) -> Result<Pairs, ConninfoError> {
    let mut pairs = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (key, tail) = rest.split_once('=').ok_or(ConninfoError::NoEquals)?;
        let key = key.trim_end();
        if key.is_empty() || key.contains(char::is_whitespace) {
            return Err(ConninfoError::NoEquals);
        }
        let (value, tail) = parse_value(tail.trim_start())?;
        pairs.push((key.to_owned(), value));
        rest = tail.trim_start();
    }
    Ok(pairs)
}

/// Parses the value at the start of `text`. Returns it without quotes and escapes, together with
/// the remaining text.
fn parse_value(text: &str) -> Result<(String, &str), ConninfoError> {
    let (quoted, body) = match text.strip_prefix('\'') {
        Some(body) => (true, body),
        None => (false, text),
    };
    let mut value = String::new();
    let mut chars = body.char_indices();
    while let Some((index, char)) = chars.next() {
        match char {
            '\\' => {
                if let Some((_, escaped)) = chars.next() {
                    value.push(escaped);
                }
            }
            '\'' if quoted => return Ok((value, body.get(index + 1..).unwrap_or(""))),
            char if char.is_whitespace() && !quoted => {
                return Ok((value, body.get(index..).unwrap_or("")));
            }
            char => value.push(char),
        }
    }
    if quoted { Err(ConninfoError::UnterminatedQuote) } else { Ok((value, "")) }
}
