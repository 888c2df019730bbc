//! Holds the sink names, routes and ordering key of the core's simulation, which can change during
//! a run.
//!
//! There are two brokers, and each topic has one route to one of them.

use crate::actions::{Broker, ConfigEdit, Kind, TOPIC_COUNT, Topic};
use crate::fixtures::SINK_NAMES;
use crate::source::Event;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Routing {
    /// The ordering key is the aggregate ID without the aggregate type.
    pub has_short_key: bool,
    are_sinks_renamed: bool,
    /// The setting `former_columns` is present, which ends the column holds.
    has_former_columns: bool,
    /// For each topic, whether its route leads to the other broker than at first.
    is_moved: [bool; TOPIC_COUNT],
    /// For each topic, whether its route has been removed.
    is_removed: [bool; TOPIC_COUNT],
}

impl Routing {
    /// Returns a distinct number for each route's topic and broker, by which a resend notices
    /// changed routes.
    pub fn route_hashes(&self) -> Vec<u32> {
        (0..TOPIC_COUNT)
            .filter(|topic| !self.is_removed[*topic])
            // Each topic has two numbers: an even one for its initial broker, and the next odd one
            // for the other broker.
            .map(|topic| 2 * topic as u32 + u32::from(self.is_moved[topic]))
            .collect()
    }

    /// Applies a change of the configuration, or undoes it if it is in effect.
    pub fn apply(&mut self, edit: ConfigEdit) {
        let flag = match edit {
            ConfigEdit::RenameSinks => &mut self.are_sinks_renamed,
            ConfigEdit::MoveRoute(topic) => &mut self.is_moved[topic],
            ConfigEdit::RemoveRoute(topic) => &mut self.is_removed[topic],
            ConfigEdit::SetFormerColumns => &mut self.has_former_columns,
            ConfigEdit::ChangeKey => &mut self.has_short_key,
        };
        *flag = !*flag;
    }

    /// Returns the name of the broker's sink. A rename turns `kafka` into `rabbitmq`, and
    /// `rabbitmq` into `renamed`. Parked events then refer either to a sink name that no longer
    /// exists, or to one that now belongs to the other broker.
    pub fn sink_name(self, broker: Broker) -> &'static str {
        // `SINK_NAMES` is `kafka`, `rabbitmq` and `renamed`. Kafka has the index 0, and RabbitMQ 1.
        let index = broker as usize;
        if self.are_sinks_renamed { SINK_NAMES[index + 1] } else { SINK_NAMES[index] }
    }

    /// Returns the broker to which the topic is routed, or `None` if its route has been removed.
    pub fn broker(self, topic: Topic) -> Option<Broker> {
        if self.is_removed[topic] {
            return None;
        }
        let initial = Broker::of_topic(topic);
        let other = match initial {
            Broker::Kafka => Broker::RabbitMq,
            Broker::RabbitMq => Broker::Kafka,
        };
        Some(if self.is_moved[topic] { other } else { initial })
    }

    /// Returns whether the event must wait because a migration has replaced its key column, and the
    /// setting `former_columns` does not resolve that yet.
    pub fn has_column_hold(self, event: &Event) -> bool {
        event.kind == Kind::Migrated && !self.has_former_columns
    }

    /// Returns whether no route matches the event. An event of the kind `Filtered` does not use its
    /// topic's route: it matches a separate route that drops it, and that is never removed.
    pub fn is_unmatched(self, event: &Event) -> bool {
        event.kind == Kind::Unmatched
            || (event.kind != Kind::Filtered && self.is_removed[event.topic])
    }
}
