//! For `check`: whether the routes' subjects have streams, and whether those can lose acknowledged events.

use std::collections::BTreeSet;

use super::NatsConnection;
use super::streams::{StreamSettings, no_stream};
use crate::config::TargetConfig;
use crate::primitives::failure::Failure;
use crate::sink::TrialDetails;

/// Matches every subject of the target. A value can have several tokens, so the filter ends at the first placeholder.
pub(super) fn subject_filter(target: &TargetConfig) -> Option<String> {
    let TargetConfig::Topic { topic, .. } = target else { return None };
    Some(topic.literal().unwrap_or_else(|| {
        let text = topic.filled_with("*");
        let fixed =
            text.split('.').take_while(|token| topic.rename.is_none() && !token.contains('*'));
        Vec::from_iter(fixed.chain([">"])).join(".")
    }))
}

pub(super) async fn inspect(connection: &NatsConnection) -> TrialDetails {
    let mut details = TrialDetails::default();
    if let Err(failure) = inspect_streams(connection, &mut details).await {
        details.warnings.push(failure.while_doing("checking the streams"));
    }
    details
}

async fn inspect_streams(
    connection: &NatsConnection,
    details: &mut TrialDetails,
) -> Result<(), Failure> {
    if let Some(new) = &connection.settings.config.create_stream
        && connection.stream(&new.name).await?.is_none()
    {
        details.missing.push(format!("stream `{}` for `{}`", new.name, new.subjects.join("`, `")));
    }
    let mut names = BTreeSet::new();
    for filter in &connection.settings.filters {
        let found = connection.stream_names(filter).await?;
        details
            .warnings
            .extend((found.is_empty() && details.missing.is_empty()).then(|| no_stream(filter)));
        names.extend(found);
    }
    let is_clustered = connection.client.server_info().cluster.is_some();
    for name in names {
        let Some(stream) = connection.stream(&name).await? else { continue };
        let describe = |risk, fix| Failure::fixable(format!("stream `{name}` {risk}")).fix(fix);
        for (risk, fix) in risks(&stream) {
            details.warnings.push(describe(risk, fix));
        }
        if stream.num_replicas < 2 {
            let risk = "has one replica, so a host crash can lose events";
            if is_clustered {
                details.warnings.push(describe(risk, "use 3 replicas"));
            } else {
                // No stream on a single server can do better, and clients cannot read the server's `sync_interval`.
                let fix = "set the server's `sync_interval: always`, or use a cluster";
                details.notes.push(describe(risk, fix));
            }
        }
    }
    Ok(())
}

fn risks(stream: &StreamSettings) -> Vec<(&'static str, &'static str)> {
    let discards = stream.discard == "old" && (stream.max_msgs > 0 || stream.max_bytes > 0);
    let all = [
        (
            stream.storage == "memory",
            "is stored in memory, so a restart can lose events",
            "recreate it with file storage",
        ),
        (
            discards,
            "discards its oldest events at its limit, even unread ones",
            "set its discard policy to `new`",
        ),
        (
            stream.max_msgs_per_subject > 0 && !stream.discard_new_per_subject,
            "keeps only the newest events of each subject",
            "remove its `max_msgs_per_subject`",
        ),
        (
            stream.retention == "interest",
            "discards events that match no consumer",
            "create the consumers first, or use `limits` retention",
        ),
        (
            stream.no_ack,
            "sends no acknowledgements, so no event counts as delivered",
            "turn off its `no_ack`",
        ),
    ];
    all.into_iter().filter_map(|(applies, risk, fix)| applies.then_some((risk, fix))).collect()
}
