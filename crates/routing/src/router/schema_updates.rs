//! Collects the results of schema refreshes, for all routes. A *refresh* asks a schema registry for
//! new versions, in the background.
//!
//! If no loaded version accepts an event, the right version may just have been registered, so the
//! event waits for a refresh. The core uses these results to retry the waiting events, and to retry
//! rejected ones once there is a new version.

use pgoutbox_config::TargetConfig;
use pgoutbox_schema::Subjects;

use super::Router;
use crate::SinkIndex;

/// What the refreshes have changed since the previous call of [`Router::take_schema_updates`].
#[derive(Debug, Default)]
pub struct SchemaUpdates {
    /// Whether a refresh was answered or has timed out, so that the events that wait for a refresh
    /// can be routed again.
    pub has_finished_refresh: bool,
    /// The sink index and destination name for each schema that has a new version. `None` stands
    /// for all of the sink's destinations.
    new_versions: Vec<(usize, Option<String>)>,
}

impl SchemaUpdates {
    pub fn has_new_version(&self) -> bool {
        !self.new_versions.is_empty()
    }

    /// Returns whether a new schema version may apply to `destination` of `sink`. An empty
    /// `destination` means that it is unknown, and matches any new version for that sink.
    pub fn has_new_version_for(&self, sink: SinkIndex, destination: &str) -> bool {
        self.new_versions.iter().any(|(updated_sink, updated_destination)| {
            let matches_destination = destination.is_empty()
                || updated_destination.as_ref().is_none_or(|name| name == destination);
            *updated_sink == usize::from(sink.0) && matches_destination
        })
    }
}

impl Router {
    /// Returns and clears the updates since the last call. All routers of a configuration share its
    /// schemas, so only one of them may call this. A second caller would take updates that the
    /// first then never sees.
    pub fn take_schema_updates(&self) -> SchemaUpdates {
        let mut updates = SchemaUpdates::default();
        for route in &self.routes {
            // The route's topic, if its template has no placeholders.
            let fixed_topic = || match &route.target {
                TargetConfig::Topic { topic, .. } => topic.literal(),
                _ => None,
            };
            for changes in route.subjects().map(Subjects::take_changes) {
                if changes.should_retry_waiting {
                    updates.has_finished_refresh = true;
                }
                // Each entry is a topic whose schema has a new version, or `None` if the schema
                // serves the whole route.
                for topic in changes.topics_with_new_versions {
                    updates.new_versions.push((route.sink, topic.or_else(fixed_topic)));
                }
            }
        }
        updates
    }
}
