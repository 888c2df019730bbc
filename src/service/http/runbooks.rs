//! Finds the runbook of each problem for the web UI, and serves the runbooks. They are compiled into the binary, so that the
//! default `runbook_url`, which is a relative path, works as a link on a host without internet access.

use crate::config::AlertRule;
use crate::service::status::{Problem, ProblemKind};

/// The list of all runbooks, for a problem that has none of its own.
const INDEX_URL: &str = "docs/runbooks/README.md";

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
    "position-stuck",
    "publication-gap",
    "publish-errors",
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

/// Returns the link to a problem's runbook. It comes from the configured `rules`, so that a team's own runbooks are used.
pub(super) fn url_for(problem: &Problem, rules: &[AlertRule]) -> String {
    let url_of = |name: &str| rules.iter().find(|rule| rule.name == name)?.runbook_url.clone();
    rule_about(problem.kind)
        .and_then(url_of)
        .or_else(|| problem.alerts.iter().map(String::as_str).find_map(url_of))
        .unwrap_or_else(|| INDEX_URL.to_owned())
}

/// Returns the name of the default rule whose runbook covers this kind of problem, even before the rule fires.
fn rule_about(kind: ProblemKind) -> Option<&'static str> {
    Some(match kind {
        ProblemKind::SlotLost => "PgoutboxWalStatusUnreserved",
        ProblemKind::Halted => "PgoutboxHalted",
        ProblemKind::SourceUnreachable => "PgoutboxMonitorDown",
        ProblemKind::SinkDown => "PgoutboxBrokerUnreachable",
        ProblemKind::Blocked => "PgoutboxBrokerBlocked",
        ProblemKind::NotStreaming => "PgoutboxNoRelayActive",
        ProblemKind::ShardStopped => "PgoutboxShardInactive",
        ProblemKind::Gap | ProblemKind::Backfill => "PgoutboxTableGap",
        ProblemKind::UnaccountedRows => "PgoutboxUnaccountedRows",
        ProblemKind::UnreadRows => "PgoutboxUnreadBuckets",
        ProblemKind::Parked | ProblemKind::MissingColumn | ProblemKind::CatchUp => "PgoutboxParked",
        ProblemKind::IncompleteKeys => "PgoutboxIncompleteKeys",
        ProblemKind::TopicRecreated => "PgoutboxTopicRecreated",
        ProblemKind::ScheduleFailed => "PgoutboxScheduleFailed",
        ProblemKind::ScheduleOverdue => "PgoutboxScheduleOverdue",
        ProblemKind::Resharding => "PgoutboxReshardUnfinished",
        ProblemKind::Throttled => "PgoutboxBacklog",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runbook_of_every_default_rule_is_served() {
        for rule in AlertRule::defaults("/docs/runbooks") {
            let path = rule.runbook_url.unwrap();
            assert!(text_at(&path).is_some(), "add {path} to `PAGES`");
        }
    }
}
