//! A connector's effective options, and what the import notes about them.

use std::cell::RefCell;

use super::difference::DifferenceKind;
use super::options::Options;
pub(super) use super::options::Setting;
use super::summary::Summary;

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
    pub(super) fn assume(&self, text: String) {
        self.summary.borrow_mut().assume(text);
    }

    /// Records an assumption on which the records' format depends.
    pub(super) fn assume_encoding(&self, text: String) {
        self.summary.borrow_mut().assume_encoding(text);
    }

    /// Records something that consumers will see differently, as full sentences.
    pub(super) fn differs(&self, name: DifferenceKind, text: String) {
        self.summary.borrow_mut().differs(name, text);
    }

    /// The assumptions and differences recorded so far.
    pub(super) fn summary(&self) -> Summary {
        self.summary.borrow().clone()
    }

    /// The option, even if it is empty; it counts as read from now on.
    pub(super) fn find(&self, name: &str) -> Option<&Setting> {
        self.options.find(name).inspect(|setting| setting.is_read.set(true))
    }

    /// The option, unless it is missing or empty; it counts as read from now on.
    pub(super) fn get(&self, name: &str) -> Option<&Setting> {
        self.find(name).filter(|setting| !setting.value.is_empty())
    }

    /// The first of these that is there: an option and its old names.
    pub(super) fn first(&self, names: &[&str]) -> Option<&Setting> {
        let found: Vec<&Setting> = names.iter().filter_map(|name| self.get(name)).collect();
        found.first().copied()
    }

    /// The options that begin with `prefix`, each with the rest of its name; they count as read.
    pub(super) fn below(&self, prefix: &str) -> Vec<(&str, &Setting)> {
        let settings = self.options.settings.iter();
        let found = settings.filter_map(|it| Some((it.name.strip_prefix(prefix)?, it)));
        found.inspect(|(_, setting)| setting.is_read.set(true)).collect()
    }

    /// The names of all options that nothing has read.
    pub(super) fn unread(&self) -> Vec<&str> {
        let unread = self.options.settings.iter().filter(|setting| !setting.is_read.get());
        unread.map(|setting| setting.name.as_str()).collect()
    }
}
