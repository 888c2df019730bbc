//! Warns, in `pgoutbox check`, that a polling relay ignores `origin: none`.
//!
//! That setting skips the rows that have a replication origin, which only the WAL records.

use pgoutbox_config::{Origin, PostgresConfig, SourceMode};
use pgoutbox_report::finding::Finding;

/// Returns a warning if polling (`mode: table`) is combined with `origin: none`.
pub(super) fn ignored_filter_warning(source: &PostgresConfig) -> Option<Finding> {
    (source.mode == SourceMode::Table && source.origin == Origin::None).then(|| {
        let message = "has no effect with `mode: table`: only the WAL records a row's origin, so \
                       replicated and restored rows can be delivered too";
        Finding::warning("`origin: none`", message)
            .fix("set `mode: wal` to filter by origin, or remove `source.postgres.origin`")
    })
}
