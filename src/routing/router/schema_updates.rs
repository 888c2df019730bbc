//! Collects the results of the background refreshes from schema registries, for all routes. The core uses them to retry
//! the events that wait for a refresh, or that an older schema version has rejected.

use super::Router;
use crate::config::TargetConfig;
use crate::routing::SinkIndex;
use crate::schema::Subjects;

#[derive(Debug, Default)]
pub struct SchemaUpdates {
    /// Whether a refresh was answered or has timed out, so that the events that wait for one can be routed again.
    pub has_finished_refresh: bool,
    /// The sink index and destination name for each schema that has a new version. `None` stands for all of the sink's
    /// destinations.
    new_versions: Vec<(usize, Option<String>)>,
}

impl SchemaUpdates {
    pub fn has_new_version(&self) -> bool {
        !self.new_versions.is_empty()
    }

    /// Returns whether a new schema version may apply to `destination` of `sink`. An empty `destination` means that it is
    /// unknown, and matches any new version for that sink.
    pub fn has_new_version_for(&self, sink: SinkIndex, destination: &str) -> bool {
        self.new_versions.iter().any(|(updated_sink, updated_destination)| {
            let matches_destination = destination.is_empty()
                || updated_destination.as_ref().is_none_or(|name| name == destination);
            *updated_sink == usize::from(sink.0) && matches_destination
        })
    }
}

impl Router {
    /// Returns and clears the updates since the last call. All routers of a configuration share its schemas, so only one of
    /// them may call this.
    pub fn take_schema_updates(&self) -> SchemaUpdates {
        let mut updates = SchemaUpdates::default();
        for route in &self.routes {
            // The route's topic, if its template has no placeholders.
            let fixed_topic = || match &route.target {
                TargetConfig::Topic { topic, .. } => topic.literal(),
                _ => None,
            };
            // A route has one `Subjects` for each of its settings `avro.key`, `avro.value` and `json_schema`.
            for changes in route.subjects().map(Subjects::take_changes) {
                if changes.should_retry_waiting {
                    updates.has_finished_refresh = true;
                }
                // Each entry is a topic whose schema has a new version, or `None` if the schema serves the whole route.
                for topic in changes.topics_with_new_versions {
                    updates.new_versions.push((route.sink, topic.or_else(fixed_topic)));
                }
            }
        }
        updates
    }
}
