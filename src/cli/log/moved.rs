//! Keeps the paths that modules had in earlier releases working, after those modules were moved.
//!
//! A module's path is its log target, on which operators' log filters and saved searches depend. So
//! a filter may use the *released* path, and the `target` of a JSON log line still shows it.

use std::fmt;

use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

const POSTGRES_PATH_PREFIX: &str = "pgoutbox::postgres::";

/// Each entry has a folder of `postgres`, and the modules that were moved into it from `postgres`
/// itself.
const MOVED_MODULES: [(&str, &[&str]); 7] = [
    ("replication", &["pgoutput", "standbys", "walsender"]),
    ("table", &["scan"]),
    ("store", &["budget", "gap", "schema", "shards"]),
    ("source", &["poll", "preview", "progress", "survey", "wal"]),
    ("jobs", &["audit", "resend", "retention", "schedule"]),
    ("preflight", &["danger", "recovery"]),
    ("setup", &["discovery", "teardown"]),
];

/// Rewrites a filter such as `info,pgoutbox::postgres::wal=debug` so that it names today's modules.
pub(super) fn with_current_paths(filter: &str) -> String {
    let mut filter = filter.to_owned();
    for (folder, modules) in MOVED_MODULES {
        for module in modules {
            let old_path = format!("{POSTGRES_PATH_PREFIX}{module}");
            let new_path = format!("{POSTGRES_PATH_PREFIX}{folder}::{module}");
            filter = filter.replace(&old_path, &new_path);
        }
    }
    filter
}

/// Returns the path that a module had before it was moved, or `None` if it was not moved.
fn released_path(current_path: &str) -> Option<String> {
    let (folder, within_folder) =
        current_path.strip_prefix(POSTGRES_PATH_PREFIX)?.split_once("::")?;
    let module = within_folder.split("::").next()?;
    let (_, moved) = MOVED_MODULES.iter().find(|(name, _)| *name == folder)?;
    moved.contains(&module).then(|| format!("{POSTGRES_PATH_PREFIX}{within_folder}"))
}

/// Wraps a JSON formatter, and gives each line the `target` that saved log searches expect.
pub(super) struct WithReleasedTarget<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for WithReleasedTarget<F>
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
        let current = event.metadata().target();
        let Some(released) = released_path(current) else {
            return self.0.format_event(context, writer, event);
        };
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        // This cannot match inside another field's value, where quotes are escaped.
        let field = |target: &str| format!(r#""target":"{target}""#);
        writer.write_str(&line.replace(&field(current), &field(&released)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_moved_module_has_another_released_path() {
        let moved = released_path("pgoutbox::postgres::source::wal::guard");
        assert_eq!(moved.as_deref(), Some("pgoutbox::postgres::wal::guard"));
        // `gaps` only starts with the name of the moved module `gap`, and must not be mistaken for
        // it.
        for path in ["pgoutbox::postgres::store::gaps", "pgoutbox::postgres::monitor", "rdkafka"] {
            assert_eq!(released_path(path), None);
        }
    }
}
