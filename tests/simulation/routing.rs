//! The part of the configuration that changes within a history.

use crate::actions::{Broker, Edit, Kind, TOPICS, Topic};
use crate::fixtures::SINKS;
use crate::source::Event;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Routing {
    /// The ordering key is the aggregate ID without the aggregate type.
    pub has_short_key: bool,
    is_renamed: bool,
    is_moved: [bool; TOPICS],
    is_removed: [bool; TOPICS],
}

impl Routing {
    pub fn route_hashes(&self) -> Vec<u32> {
        (0..TOPICS)
            .filter(|it| !self.is_removed[*it])
            .map(|it| 2 * it as u32 + u32::from(self.is_moved[it]))
            .collect()
    }

    pub fn apply(&mut self, edit: Edit) {
        match edit {
            Edit::RenameSinks => self.is_renamed ^= true,
            Edit::MoveRoute(topic) => self.is_moved[topic] ^= true,
            Edit::RemoveRoute(topic) => self.is_removed[topic] ^= true,
            Edit::ChangeKey => self.has_short_key ^= true,
        }
    }

    /// After a rename, one old name is unknown and the other belongs to a different sink.
    pub fn sink_name(self, broker: Broker) -> &'static str {
        SINKS[broker as usize + usize::from(self.is_renamed)]
    }

    pub fn broker(self, topic: Topic) -> Option<Broker> {
        let index = Broker::of(topic) as usize ^ usize::from(self.is_moved[topic]);
        (!self.is_removed[topic]).then_some(Broker::ALL[index])
    }

    pub fn is_unmatched(self, event: &Event) -> bool {
        event.kind == Kind::Unmatched
            || event.kind != Kind::Filtered && self.is_removed[event.topic]
    }
}
