//! Passes a child's log on to the standard error of the fleet's supervisor, with the relay's name
//! in each line.

use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

use pgoutbox_primitives::log::error;
use pgoutbox_primitives::stderr::Stderr;
use pgoutbox_primitives::terminal::escape;
use serde_json::{Map, Value};

/// A longer line is split, so that a child cannot exhaust its parent's memory.
const MAX_LINE_BYTES: u64 = 256 * 1024;

/// Forwards `log` until it ends. [`Stderr`] never blocks, so no child waits for the log's reader.
pub(super) fn forward(relay: &str, log: impl Read) {
    let is_terminal = io::stderr().is_terminal();
    let mut log = BufReader::new(log);
    loop {
        let mut bytes = Vec::new();
        let length = log.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut bytes);
        if !length.is_ok_and(|length| length > 0) {
            return;
        }

        let line = String::from_utf8_lossy(&bytes);
        let line = line.trim();
        let output = match serde_json::from_str::<Map<String, Value>>(line) {
            Ok(fields) if is_terminal => as_text(relay, fields),
            Ok(fields) => as_json(relay, line, &fields),
            // A child prints plain text only for the failure with which it exits.
            Err(_) => {
                error!(relay, "{line}");
                continue;
            }
        };
        Stderr.write_all(format!("{output}\n").as_bytes()).ok();
    }
}

/// Adds the field `relay` to `line`, which has `fields`. The line's text is kept, because
/// serializing it again would reorder its fields and undo its escapes.
fn as_json(relay: &str, line: &str, fields: &Map<String, Value>) -> String {
    match line.strip_suffix('}') {
        Some(start) if !fields.is_empty() && !fields.contains_key("relay") => {
            format!("{start},\"relay\":{}}}", Value::from(relay))
        }
        _ => line.to_owned(),
    }
}

/// Formats a line for a person. A child always logs JSON, because it writes to a pipe.
fn as_text(relay: &str, mut fields: Map<String, Value>) -> String {
    let [time, level, target, message] = ["timestamp", "level", "target", "message"].map(|name| {
        let value = fields.remove(name);
        value.as_ref().and_then(Value::as_str).unwrap_or_default().to_owned()
    });
    fields.remove("relay");
    fields.retain(|_, value| value.as_str() != Some(""));

    let mut words = vec![format!("{time} {level:>5} {target}: {message} relay={relay:?}")];
    words.extend(fields.iter().map(|(name, value)| format!("{name}={value}")));
    escape(&words.join(" ")).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_json_line_names_its_relay_once_and_keeps_its_escapes() {
        let tag = |line: &str| as_json("acme", line, &serde_json::from_str(line).unwrap());
        assert_eq!(tag(r#"{"z":"\u009b","a":1}"#), r#"{"z":"\u009b","a":1,"relay":"acme"}"#);
        assert_eq!(tag(r#"{"relay":"acme"}"#), r#"{"relay":"acme"}"#);
    }

    #[test]
    fn a_terminal_gets_text_without_control_characters() {
        let line =
            r#"{"timestamp":"T","level":"WARN","target":"t","message":"a\u001b","fix":"","n":1}"#;
        let text = as_text("acme", serde_json::from_str(line).unwrap());
        assert_eq!(text, r#"T  WARN t: a\u001b relay="acme" n=1"#);
    }
}
