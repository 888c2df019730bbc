//! Parses Java's `.properties` format for `pgoutbox import`: `key=value` entries with escapes and
//! continuation lines.

use crate::config::{Location, Scalar};

/// Whether a file looks like a properties file, given its first line that is not a comment. There,
/// `=` must precede any punctuation that suggests YAML, JSON or source code.
pub(super) fn is_properties(first_line: &str) -> bool {
    first_line.chars().find(|c| matches!(c, '=' | ':' | '{' | '(')) == Some('=')
}

/// Returns the entries of `text`, which begins on `line` of its file. Each entry's `path` is its
/// key.
pub(super) fn parse(text: &str, line: u32) -> Vec<Scalar> {
    let mut entries = Vec::new();
    let mut lines = (line..).zip(text.lines());
    while let Some((number, first)) = lines.next() {
        if is_blank_or_comment(first.trim_start()) {
            continue;
        }

        let mut line = first.to_owned();
        while is_continued(&line) {
            line.pop();
            match lines.next() {
                Some((_, next)) => line.push_str(next.trim_start()),
                None => break,
            }
        }

        let (key, value) = split_entry(&line);
        // The value is the end of the line, so the difference in length is its offset. Columns
        // count from 1.
        let column = line.len().saturating_sub(value.len()).saturating_add(1);
        entries.push(Scalar {
            path: unescaped(key),
            text: unescaped(value),
            location: Location { line: number, column: u32::try_from(column).unwrap_or(u32::MAX) },
        });
    }
    entries
}

fn is_blank_or_comment(line: &str) -> bool {
    line.is_empty() || line.starts_with(['#', '!'])
}

/// Whether the entry continues on the next line. That takes an odd number of trailing backslashes,
/// because each pair stands for a literal backslash.
fn is_continued(line: &str) -> bool {
    let backslashes = line.bytes().rev().take_while(|byte| *byte == b'\\').count();
    backslashes % 2 == 1
}

/// Splits a line into its key and value. The key ends at the first unescaped `=`, `:` or
/// whitespace.
fn split_entry(line: &str) -> (&str, &str) {
    let line = line.trim_start();
    let mut is_escaped = false;
    let end = line.find(|c: char| {
        let ends = !is_escaped && (matches!(c, '=' | ':') || c.is_whitespace());
        is_escaped = !is_escaped && c == '\\';
        ends
    });
    let (key, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start();
    (key, rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_start())
}

fn unescaped(text: &str) -> String {
    let mut out = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            out.push(c);
            continue;
        }
        out.extend(match chars.next() {
            Some('t') => Some('\t'),
            Some('n') => Some('\n'),
            Some('r') => Some('\r'),
            Some('f') => Some('\u{c}'),
            Some('u') => {
                let digits: String = chars.by_ref().take(4).collect();
                u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32)
            }
            other => other,
        });
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_escapes_and_continuation_lines_follow_java() {
        let text = "# a comment\n\n a.b = 1\\\n   2 \\u00e9 \n! another\nc\\=d: e:f=g\nh\n";
        let found: Vec<_> = parse(text, 1).into_iter().map(|it| (it.path, it.text)).collect();
        let expected = [("a.b", "12 \u{e9} "), ("c=d", "e:f=g"), ("h", "")];
        assert_eq!(found, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    #[test]
    fn an_entry_has_the_line_and_column_of_its_value() {
        let [_, slot] = &*parse("x=1\nslot.name = orders", 1) else { panic!("two") };
        // The value follows the 12 characters of `slot.name = `.
        assert_eq!(slot.location, Location { line: 2, column: 13 });
    }

    #[test]
    fn yaml_and_json_are_not_detected_as_properties() {
        assert!(!is_properties("kind: KafkaConnector"));
        assert!(!is_properties("{\"a\": \"b=c\"}"));
        assert!(!is_properties(""));
    }
}
