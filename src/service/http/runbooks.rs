//! Serves the runbooks to which the web UI links. They are compiled into the binary, so that the
//! default `runbook_url`, which is a relative path, works as a link on a host without internet
//! access.

/// Pairs each name with the text of that page in `docs/runbooks`.
macro_rules! embed_pages {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../docs/runbooks/", $name, ".md")))),*]
    };
}

const PAGES: &[(&str, &str)] = embed_pages![
    "README",
    "audit-overdue",
    "backlog",
    "broker-blocked",
    "broker-unreachable",
    "dead-events",
    "disk-exhaustion",
    "halted",
    "incomplete-keys",
    "lag",
    "monitor-down",
    "multiple-primaries",
    "no-relay-active",
    "nothing-delivered",
    "parked",
    "parking-full",
    "partition-missing",
    "partitions-changed",
    "pause-forgotten",
    "position-stuck",
    "publication-gap",
    "publish-errors",
    "reload-refused",
    "reshard-unfinished",
    "schedule",
    "shard-inactive",
    "slot-exhaustion",
    "slot-holds-vacuum",
    "slot-inactive",
    "slot-lag-bytes",
    "slot-lag-seconds",
    "slot-not-synchronized",
    "synchronous-walsender",
    "table-gap",
    "topic-recreated",
    "transaction-holds-slot",
    "unaccounted-rows",
    "unread-buckets",
    "wal-status",
    "wal-unlimited",
    "window-full",
];

/// Returns the Markdown text of the runbook that a request's `path` names.
pub(super) fn text_at(path: &str) -> Option<&'static str> {
    let requested = path.strip_prefix("/docs/runbooks/")?.strip_suffix(".md")?;
    PAGES.iter().find(|(name, _)| *name == requested).map(|(_, text)| *text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::AlertRule;

    #[test]
    fn the_runbook_of_every_default_rule_is_served() {
        for rule in AlertRule::defaults("/docs/runbooks") {
            let path = rule.runbook_url.unwrap();
            assert!(text_at(&path).is_some(), "add {path} to `PAGES`");
        }
    }
}
