//! Repeats the `fix` field of a JSON log line under its deprecated name `hint`, so that existing
//! log queries keep working.

use std::fmt;

use serde_json::Value;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Wraps a formatter that writes one flat JSON object per line, and adds `hint` to each line that
/// has a `fix`.
pub(super) struct WithHint<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for WithHint<F>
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
        let Self(inner) = self;
        if event.metadata().fields().field("fix").is_none() {
            return inner.format_event(context, writer, event);
        }

        let mut line = String::new();
        inner.format_event(context, Writer::new(&mut line), event)?;
        let fields: Value = serde_json::from_str(&line).unwrap_or_default();
        // Insert the field as text before the closing brace, which leaves the rest of the line
        // unchanged.
        match (line.trim_end().strip_suffix('}'), fields.get("fix")) {
            (Some(unclosed_object), Some(fix)) => {
                writeln!(writer, r#"{unclosed_object},"hint":{fix}}}"#)
            }
            _ => writer.write_str(&line),
        }
    }
}
