//! Inspects JetStream for `pgoutbox check`, without changing anything.
//!
//! It reports the routes whose subjects belong to no stream, and the streams that can lose
//! acknowledged events.

use std::collections::BTreeSet;

use pgoutbox_config::TargetConfig;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::TestStartDetails;

use super::NatsConnection;
use super::streams::{StreamSettings, no_stream_failure};

/// Returns a NATS subject filter that matches every subject that a route's `target` can produce, or
/// `None` if the target is not a subject.
///
/// A placeholder's value can span several dot-separated tokens, so the wildcard `>` replaces the
/// first token that has a placeholder, and everything after it. For example, `orders.` followed by
/// a placeholder gives `orders.>`.
pub(super) fn subject_filter(target: &TargetConfig) -> Option<String> {
    // The configuration stores a NATS subject as a `Topic`, whose name is a template.
    let TargetConfig::Topic { topic, .. } = target else { return None };
    if let Some(subject) = topic.literal() {
        return Some(subject);
    }

    // Mark each placeholder with `*`. A route's `rename` is a regex replacement on the finished
    // subject. It can change any token, so the filter is then just `>`, which matches every
    // subject.
    let marked = topic.filled_with("*");
    let is_renamed = topic.rename.is_some();
    let mut tokens: Vec<&str> =
        marked.split('.').take_while(|token| !is_renamed && !token.contains('*')).collect();
    tokens.push(">");
    Some(tokens.join("."))
}

/// Returns the results of the inspection. If the JetStream API fails, that becomes a warning beside
/// the results so far.
pub(super) async fn inspect(connection: &NatsConnection) -> TestStartDetails {
    let mut details = TestStartDetails::default();
    if let Err(failure) = inspect_streams(connection, &mut details).await {
        details.warnings.push(failure.while_doing("checking the streams"));
    }
    details
}

/// Adds to `details` the configured stream if it is missing, the subjects without a stream, and
/// each stream's risks.
async fn inspect_streams(
    connection: &NatsConnection,
    details: &mut TestStartDetails,
) -> Result<(), Failure> {
    // `details.missing` lists what the relay would create when it runs.
    if let Some(configured) = &connection.settings.config.create_stream
        && connection.stream_settings(&configured.name).await?.is_none()
    {
        details.missing.push(format!(
            "stream `{}` for `{}`",
            configured.name,
            configured.subjects.join("`, `")
        ));
    }

    let mut stream_names = BTreeSet::new();
    for filter in &connection.settings.subject_filters {
        let found = connection.stream_names(filter).await?;
        // Do not warn while the configured stream has yet to be created, because it may cover these
        // subjects.
        if found.is_empty() && details.missing.is_empty() {
            details.warnings.push(no_stream_failure(filter));
        }
        stream_names.extend(found);
    }

    let is_clustered = connection.client.server_info().cluster.is_some();
    for name in stream_names {
        let Some(stream) = connection.stream_settings(&name).await? else { continue };
        let describe = |risk, fix| Failure::fixable(format!("stream `{name}` {risk}")).fix(fix);
        for (risk, fix) in risks(&stream) {
            details.warnings.push(describe(risk, fix));
        }
        if stream.num_replicas < 2 {
            let risk = "has one replica, so a host crash can lose events";
            if is_clustered {
                details.warnings.push(describe(risk, "use 3 replicas"));
            } else {
                // A single server cannot have more replicas. The fix there is to fsync every write
                // (`sync_interval: always`). A client cannot see whether that is already set, so
                // this is a note instead of a warning.
                let fix = "set the server's `sync_interval: always`, or use a cluster";
                details.notes.push(describe(risk, fix));
            }
        }
    }
    Ok(())
}

/// Returns a description and a fix for each of the stream's settings that puts events at risk.
fn risks(stream: &StreamSettings) -> Vec<(&'static str, &'static str)> {
    let mut risks = Vec::new();
    if stream.storage == "memory" {
        risks.push((
            "is stored in memory, so a restart can lose events",
            "recreate it with file storage",
        ));
    }
    // A `max_*` limit applies only if it is positive.
    if stream.discard == "old" && (stream.max_msgs > 0 || stream.max_bytes > 0) {
        risks.push((
            "discards its oldest events at its limit, even unread ones",
            "set its discard policy to `new`",
        ));
    }
    if stream.max_msgs_per_subject > 0 && !stream.discard_new_per_subject {
        risks.push((
            "keeps only the newest events of each subject",
            "remove its `max_msgs_per_subject`",
        ));
    }
    if stream.retention == "interest" {
        risks.push((
            "discards events that match no consumer",
            "create the consumers first, or use `limits` retention",
        ));
    }
    if stream.no_ack {
        risks.push((
            "sends no acknowledgements, so no event counts as delivered",
            "turn off its `no_ack`",
        ));
    }
    risks
}
