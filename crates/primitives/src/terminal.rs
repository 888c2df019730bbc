//! Prepares text for a terminal. It escapes the characters with which untrusted text could control
//! the terminal, and shortens text to fit into a line.

use std::borrow::Cow;
use std::io;

/// Whether a terminal or a parser may act on `c` instead of showing it: control characters, line
/// separators, bidirectional overrides, the byte order mark and the noncharacters that YAML
/// forbids.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

/// Puts `text` on one line, by writing each unprintable character in JSON's notation, such as `\n`
/// or `\u001b`.
///
/// Backslashes are not escaped, so a quoted shell command is unchanged, and a JSON document keeps
/// its meaning.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(is_unprintable) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\r' | '\t' => escaped.extend(c.escape_default()),
            _ if is_unprintable(c) => escaped.push_str(&format!("\\u{:04x}", u32::from(c))),
            _ => escaped.push(c),
        }
    }
    Cow::Owned(escaped)
}

/// Applies [`escape`] to each line of `text`, and keeps the line breaks. Any untrusted part of
/// `text` must have been escaped already, or it can forge a line.
pub fn escape_lines(text: &str) -> String {
    text.split('\n').map(escape).collect::<Vec<_>>().join("\n")
}

/// Returns the terminal's size as `(columns, rows)`. A dimension that is unknown is `usize::MAX`.
pub fn terminal_size() -> (usize, usize) {
    let Ok(size) = rustix::termios::tcgetwinsize(io::stdout()) else {
        return (usize::MAX, usize::MAX);
    };
    let unlimited_if_zero = |count: u16| if count == 0 { usize::MAX } else { usize::from(count) };
    (unlimited_if_zero(size.ws_col), unlimited_if_zero(size.ws_row))
}

/// Shortens `text` to at most `columns` characters. If anything is removed, the last character is
/// `…`.
pub fn truncate_with_ellipsis(text: &str, columns: usize) -> String {
    let fits = text.chars().nth(columns).is_none();
    if fits {
        return text.to_owned();
    }
    let Some(kept) = columns.checked_sub(1) else { return String::new() };
    text.chars().take(kept).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::special_text;

    #[test]
    fn a_text_that_is_too_long_ends_with_an_ellipsis() {
        assert_eq!(truncate_with_ellipsis("grün", 4), "grün");
        assert_eq!(truncate_with_ellipsis("grün", 3), "gr…");
        assert_eq!(truncate_with_ellipsis("grün", 1), "…");
        assert_eq!(truncate_with_ellipsis("grün", 0), "");
        assert_eq!(truncate_with_ellipsis("", 0), "");
        assert_eq!(truncate_with_ellipsis("grün", usize::MAX), "grün");
    }

    #[test]
    fn control_characters_become_visible() {
        assert_eq!(escape("a\u{1b}[2J\r\n\u{9b}\u{202e}ü\\"), r"a\u001b[2J\r\n\u009b\u202eü\");
        assert_eq!(escape_lines("a\u{1b}\nb\n"), "a\\u001b\nb\n");
    }

    proptest! {
        #![proptest_config(special_text::fixed_seed_config(/* cases */ 512))]

        #[test]
        fn escaped_text_is_printable_and_can_be_read_back(text in special_text::text()) {
            prop_assert!(!escape(&text).contains(is_unprintable));
            // Escaping a JSON string must not change its value. Try one that is built by hand and
            // still has raw control characters, and one in which serde has already escaped them.
            let quoted = text.replace('\\', r"\\").replace('"', "\\\"");
            for json in [format!("\"{quoted}\""), serde_json::to_string(&text).unwrap()] {
                prop_assert_eq!(&serde_json::from_str::<String>(&escape(&json)).unwrap(), &text);
            }
        }
    }
}
