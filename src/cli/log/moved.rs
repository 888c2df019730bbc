//! Keeps log filters working that name a module by the path that it had in an earlier release.

const POSTGRES: &str = "pgoutbox::postgres::";

/// The modules that were directly below `postgres`, by the folder that holds them now.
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
            let old_path = format!("{POSTGRES}{module}");
            let new_path = format!("{POSTGRES}{folder}::{module}");
            filter = filter.replace(&old_path, &new_path);
        }
    }
    filter
}
