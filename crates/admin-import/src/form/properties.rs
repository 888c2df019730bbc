//! Parses Java's `.properties` format for `pgoutbox import`: `key=value` entries with escapes and
//! continuation lines.

use encoding_rs::UTF_8;
use java_properties::{LineContent, PropertiesIter};
use pgoutbox_config::{ConfigError, Location, Scalar};

const INVALID_ESCAPE_MESSAGE: &str = "`\\u` must be followed by the four hexadecimal digits of a whole \
     character: write a backslash as `\\\\`, and an emoji without an escape";

/// Whether a file looks like a properties file, given its first line that is not a comment. There,
/// `=` must precede any punctuation that suggests YAML, JSON or source code.
pub(super) fn is_properties(first_line: &str) -> bool {
    first_line.chars().find(|c| matches!(c, '=' | ':' | '{' | '(')) == Some('=')
}

/// Returns the entries of `text`, which begins on `line` of its file. Each entry's `path` is its
/// key. An entry with an invalid escape is an error.
pub(super) fn parse(text: &str, line: u32) -> Vec<Result<Scalar, ConfigError>> {
    let location = |number: usize| Location {
        file: 0,
        line: line.saturating_add(u32::try_from(number.saturating_sub(1)).unwrap_or(u32::MAX)),
        column: 1,
    };
    let lines: Vec<&str> = text.lines().collect();
    let is_comment = |number: usize| {
        let text = lines.get(number.saturating_sub(1));
        text.is_some_and(|text| text.trim_start().starts_with(['#', '!']))
    };

    // Without a final line break, the library drops a last entry that ends with a backslash.
    let terminated = format!("{text}\n");
    let mut entries = Vec::new();
    for parsed in PropertiesIter::new_with_encoding(terminated.as_bytes(), UTF_8) {
        match parsed {
            Ok(parsed) => {
                let location = location(parsed.line_number());
                if let LineContent::KVPair(path, text) = parsed.consume_content() {
                    entries.push(Ok(Scalar { path, text, location }));
                }
            }
            Err(error) => {
                let number = error.line_number().unwrap_or(1);
                // Unlike Java, the library also decodes the escapes in a comment.
                if !is_comment(number) {
                    entries
                        .push(Err(ConfigError::invalid(location(number), INVALID_ESCAPE_MESSAGE)));
                }
            }
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(text: &str, line: u32) -> Vec<Scalar> {
        parse(text, line).into_iter().map(Result::unwrap).collect()
    }

    #[test]
    fn comments_escapes_and_continuation_lines_follow_java() {
        let text =
            "# C:\\users\n\n a.b = 1\\\n   2 \\u00e9 \n! another\nc\\=d: e:f=g\nh\ni=\u{e9}\\";
        let found: Vec<_> = entries(text, 1).into_iter().map(|it| (it.path, it.text)).collect();
        let expected = [("a.b", "12 \u{e9} "), ("c=d", "e:f=g"), ("h", ""), ("i", "\u{e9}")];
        assert_eq!(found, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    #[test]
    fn an_entry_has_its_line_in_the_file() {
        let [_, slot] = &*entries("x=1\nslot.name = orders", 10) else { panic!("two") };
        assert_eq!(slot.location, Location::new(11, 1));
    }

    #[test]
    fn yaml_and_json_are_not_detected_as_properties() {
        assert!(!is_properties("kind: KafkaConnector"));
        assert!(!is_properties("{\"a\": \"b=c\"}"));
        assert!(!is_properties(""));
    }
}
