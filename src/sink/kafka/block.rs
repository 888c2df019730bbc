//! Which destinations are blocked, and until when. The relay compares the reports, and logs them.

use std::collections::BTreeMap;

use crate::primitives::failure::Failure;
use crate::sink::{Mailbox, Report};

/// When a destination counts as free again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    /// Once [`Blocks::clear`] says so.
    Cleared,
    /// Once more of the destination's deliveries than these are acknowledged.
    Acked(u64),
    /// The same, or once nothing is out for it; and none of its partitions is stuck.
    Flowing(u64),
}

impl Until {
    /// Whether that is now, with so many deliveries acknowledged.
    pub(super) fn has_come(self, acked: u64, is_out: bool, is_stuck: bool) -> bool {
        match self {
            Self::Cleared => false,
            Self::Acked(before) => acked > before,
            Self::Flowing(before) => !is_stuck && (acked > before || !is_out),
        }
    }
}

pub(super) struct Blocks {
    mailbox: Mailbox,
    /// By topic; `None` is the whole sink.
    blocked: BTreeMap<Option<String>, Until>,
}

impl Blocks {
    pub(super) fn new(mailbox: Mailbox) -> Self {
        Self { mailbox, blocked: BTreeMap::new() }
    }

    pub(super) fn set(&mut self, topic: Option<&str>, failure: Failure, until: Until) {
        let destination = topic.map(str::to_owned);
        self.blocked.insert(destination.clone(), until);
        self.mailbox.put(Report::Blocked { destination, failure });
    }

    /// The destination is free again, unless only acknowledgements can show it.
    pub(super) fn clear(&mut self, topic: Option<&str>) {
        self.clear_if(|blocked, until| blocked == topic && until == Until::Cleared);
    }

    pub(super) fn clear_if(&mut self, is_free: impl Fn(Option<&str>, Until) -> bool) {
        self.blocked.retain(|topic, until| {
            let is_free = is_free(topic.as_deref(), *until);
            if is_free {
                self.mailbox.put(Report::Unblocked { destination: topic.clone() });
            }
            !is_free
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports(mailbox: &Mailbox) -> Vec<&'static str> {
        let mut reports = Vec::new();
        mailbox.take(&mut reports);
        let name = |report: &Report| match report {
            Report::Blocked { .. } => "blocked",
            Report::Unblocked { .. } => "unblocked",
            _ => "other",
        };
        reports.iter().map(name).collect()
    }

    #[test]
    fn a_topic_is_blocked_until_it_has_acknowledged_more() {
        let mailbox = Mailbox::default();
        let mut blocks = Blocks::new(mailbox.clone());
        blocks.set(Some("t"), Failure::transient("does not move"), Until::Acked(3));
        assert_eq!(reports(&mailbox), ["blocked"]);
        blocks.clear(Some("t"));
        blocks.clear_if(|_, until| until.has_come(3, false, false));
        assert!(reports(&mailbox).is_empty());
        blocks.clear_if(|_, until| until.has_come(4, false, false));
        assert_eq!(reports(&mailbox), ["unblocked"]);
    }
}
