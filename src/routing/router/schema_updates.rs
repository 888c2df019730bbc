//! What the refreshes of all routes' schemas have changed.

use super::Router;
use crate::config::TargetConfig;
use crate::routing::SinkIndex;
use crate::schema::Subjects;

#[derive(Debug, Default)]
pub struct SchemaUpdates {
    /// A refresh was answered or has timed out.
    pub ends_wait: bool,
    /// The sinks and destinations that have a new version. `None` stands for all destinations.
    extended: Vec<(usize, Option<String>)>,
}

impl SchemaUpdates {
    pub fn has_new_version(&self) -> bool {
        !self.extended.is_empty()
    }

    /// An empty `destination` is unknown.
    pub fn extends(&self, sink: SinkIndex, destination: &str) -> bool {
        self.extended.iter().any(|(index, name)| {
            *index == usize::from(sink.0)
                && (destination.is_empty() || name.as_ref().is_none_or(|it| it == destination))
        })
    }
}

impl Router {
    /// Since the last call. Only one router of a configuration may take them.
    pub fn take_schema_updates(&self) -> SchemaUpdates {
        let mut updates = SchemaUpdates::default();
        for route in &self.routes {
            let only_topic = || match &route.target {
                TargetConfig::Topic { topic, .. } => topic.literal(),
                _ => None,
            };
            for changes in route.subjects().map(Subjects::take_changes) {
                updates.ends_wait |= changes.ends_wait;
                updates.extended.extend(
                    changes.extended.into_iter().map(|it| (route.sink, it.or_else(only_topic))),
                );
            }
        }
        updates
    }
}
