//! Gives the steps of `pgoutbox import` access to a connector's options, and collects the
//! assumptions and differences that they record.

use std::cell::RefCell;

use super::difference::DifferenceKind;
use super::options::Options;
pub(super) use super::options::Setting;
use super::summary::Summary;

/// A connector's effective options, which include those from its Kafka Connect worker and from
/// command-line flags.
#[derive(Debug)]
pub(super) struct DebeziumConnector {
    options: Options,
    summary: RefCell<Summary>,
}

impl DebeziumConnector {
    pub(super) fn new(options: Options, summary: Summary) -> Self {
        Self { options, summary: RefCell::new(summary) }
    }

    /// Records an assumption that the import made, as full sentences.
    pub(super) fn record_assumption(&self, text: String) {
        self.summary.borrow_mut().record_assumption(text);
    }

    /// Records an assumption on which the records' format depends.
    pub(super) fn record_encoding_assumption(&self, text: String) {
        self.summary.borrow_mut().record_encoding_assumption(text);
    }

    /// Records something that consumers will see differently, as full sentences.
    pub(super) fn record_difference(&self, kind: DifferenceKind, text: String) {
        self.summary.borrow_mut().record_difference(kind, text);
    }

    /// The assumptions and differences recorded so far.
    pub(super) fn summary(&self) -> Summary {
        self.summary.borrow().clone()
    }

    /// Returns the option, even if its value is empty.
    pub(super) fn get_even_if_empty(&self, name: &str) -> Option<&Setting> {
        self.options.find(name).inspect(|setting| setting.is_read.set(true))
    }

    /// Returns the option, unless it is missing or empty.
    pub(super) fn get(&self, name: &str) -> Option<&Setting> {
        self.get_even_if_empty(name).filter(|setting| !setting.value.is_empty())
    }

    /// Returns the first of these options that has a value. `names` are alternative names of one
    /// option.
    pub(super) fn first_of(&self, names: &[&str]) -> Option<&Setting> {
        // Every name is looked up, so that all of them are flagged as read.
        let found: Vec<&Setting> = names.iter().filter_map(|name| self.get(name)).collect();
        found.first().copied()
    }

    /// Returns the options whose names begin with `prefix`, each with the rest of its name.
    pub(super) fn read_with_prefix(&self, prefix: &str) -> Vec<(&str, &Setting)> {
        let settings = self.options.settings.iter();
        let found = settings.filter_map(|it| Some((it.name.strip_prefix(prefix)?, it)));
        found.inspect(|(_, setting)| setting.is_read.set(true)).collect()
    }

    /// Returns the names of the options that no lookup has found.
    pub(super) fn unread_names(&self) -> Vec<&str> {
        let unread = self.options.settings.iter().filter(|setting| !setting.is_read.get());
        unread.map(|setting| setting.name.as_str()).collect()
    }
}
