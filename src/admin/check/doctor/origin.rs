//! An origin filter that polling cannot apply.

use crate::config::{Origin, PostgresConfig, SourceMode};
use crate::report::finding::Finding;

/// Only a warning, because released versions accept the combination.
pub(super) fn ignored(source: &PostgresConfig) -> Option<Finding> {
    (source.mode == SourceMode::Table && source.origin == Origin::None).then(|| {
        let message = "has no effect with `mode: table`: only the WAL records a row's origin, so \
                       replicated and restored rows can be published too";
        Finding::warning("`origin: none`", message)
            .fix("set `mode: wal` to filter by origin, or remove `source.postgres.origin`")
    })
}
