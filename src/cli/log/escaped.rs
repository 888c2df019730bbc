//! Escapes unprintable characters in log lines. Their fields can hold text from outbox rows, which
//! must not be able to control the reader's terminal or forge a line.

use std::fmt;

use pgoutbox_primitives::terminal::{escape, escape_lines};
use tracing::{Event, Subscriber};
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::plain::PlainFields;

/// Formats the message and the fields of a text line, and then escapes them. [`PlainFields`] leaves
/// out the empty fields.
pub(super) struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        let is_line_empty = true;
        let mut visitor = PlainFields(DefaultVisitor::new(Writer::new(&mut text), is_line_empty));
        fields.record(&mut visitor);
        visitor.0.finish()?;
        writer.write_str(&escape(&text))
    }
}

/// Wraps a JSON formatter, and escapes the unprintable characters that it leaves. JSON escapes only
/// those below U+0020.
pub(super) struct EscapedJson<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for EscapedJson<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        writer.write_str(&escape_lines(&line))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pgoutbox_primitives::terminal::is_unprintable;
    use serde_json::Value;
    use tempfile::NamedTempFile;

    use super::*;

    /// This has a clear-screen sequence, a newline, a C1 control character and a right-to-left
    /// override.
    const UNPRINTABLE_TEXT: &str = "a\u{1b}[2J\n\u{9b}\u{202e}";

    /// Logs the text in a span, a field and a message. Returns the line that `subscriber` has
    /// written to `file`, after asserting that all of it is printable.
    fn log_and_read_line(
        subscriber: impl Subscriber + Send + Sync + 'static,
        file: &NamedTempFile,
    ) -> String {
        tracing::subscriber::with_default(subscriber, || {
            let _span = tracing::info_span!("sink", name = %UNPRINTABLE_TEXT).entered();
            tracing::warn!(key = %UNPRINTABLE_TEXT, "cannot send to {UNPRINTABLE_TEXT}");
        });
        let line = fs::read_to_string(file).unwrap().trim_end().to_owned();
        assert!(!line.contains(is_unprintable), "{line:?}");
        line
    }

    #[test]
    fn a_text_line_shows_control_characters_as_escapes() {
        let file = NamedTempFile::new().unwrap();
        let builder =
            tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap());
        let line = log_and_read_line(builder.fmt_fields(EscapedFields).finish(), &file);
        assert!(line.ends_with(r"key=a\u001b[2J\n\u009b\u202e"), "{line}");
    }

    #[test]
    fn a_text_line_omits_empty_fields() {
        let file = NamedTempFile::new().unwrap();
        let builder =
            tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(builder.fmt_fields(EscapedFields).finish(), || {
            tracing::info!(sink = "tasks", fix = "", events = 1, "retrying");
        });
        let line = fs::read_to_string(&file).unwrap();
        assert!(line.ends_with("retrying sink=\"tasks\" events=1\n"), "{line}");
    }

    #[test]
    fn an_escaped_json_line_parses_to_the_original_values() {
        let file = NamedTempFile::new().unwrap();
        let builder = tracing_subscriber::fmt().json().with_writer(file.reopen().unwrap());
        let line = log_and_read_line(builder.map_event_format(EscapedJson).finish(), &file);
        assert_eq!(
            serde_json::from_str::<Value>(&line).unwrap()["fields"]["key"],
            UNPRINTABLE_TEXT
        );
    }
}
