//! Finds connectors and workers in a file, whatever form it has.
//!
//! Forms nest: a compose file holds a script, which holds JSON. Each reader passes the texts that it finds back to
//! [`Contents::nested`]. Nothing is executed, and no other file is opened.

mod properties;
mod flat;
mod json;
mod resource;
mod tree;
mod shell;
mod script;
mod ksql;
mod prose;

use std::sync::LazyLock;

use regex::Regex;

use super::options::Options;
use super::worker::Worker;
use crate::config::{ConfigError, Location};

/// The most forms within each other.
const MAX_DEPTH: usize = 5;

/// The most values, words and lines that are read of one file, over all levels.
const MAX_ITEMS: usize = 200_000;

/// The most bytes of embedded text in one file, over all levels.
const MAX_NESTED_BYTES: usize = 8 << 20;

/// The most connectors, or workers, in one file.
const MAX_FOUND: usize = 1_000;

/// A text without one of these holds neither a connector nor a worker.
const MARKERS: [&str; 6] = [
    "connector.class",
    "CONNECTOR_CLASS",
    "PostgresConnector",
    "KafkaConnect",
    ".converter",
    "_CONVERTER",
];

/// Everything of interest in one file.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) connectors: Vec<Candidate>,
    pub(super) workers: Vec<Worker>,
    /// Environment variables of a Debezium Server whose connector class is set elsewhere.
    pub(super) overrides: Vec<Options>,
    /// Why parts that seem to hold a connector could not be read.
    pub(super) unreadable: Vec<ConfigError>,
    depth: usize,
    items: usize,
    nested_bytes: usize,
}

/// One connector of a file.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    pub(super) options: Options,
    /// The name of its Strimzi `KafkaConnect`.
    pub(super) cluster: Option<String>,
    /// What was assumed in reading it.
    pub(super) assumptions: Vec<String>,
}

impl Contents {
    pub(super) fn of(text: &str) -> Result<Self, ConfigError> {
        let mut found = Self::default();
        found.read(&text.replace("\r\n", "\n").replace('\r', "\n"), 1)?;
        Ok(found)
    }

    /// Reads `text`, which begins on `line` of the file.
    fn read(&mut self, text: &str, line: u32) -> Result<(), ConfigError> {
        let is_comment =
            |line: &&str| line.is_empty() || line.starts_with(['#', '!']) || line.starts_with("//");
        let mut lines = text.lines().map(str::trim).filter(|line| !is_comment(line));
        let first = lines.next().unwrap_or_default();
        if text.starts_with("#!") {
            script::read(self, text, line)
        } else if prose::is_markdown(text) {
            prose::markdown(self, text, line)
        } else if json::is_json(first) {
            json::read(self, text, line)
        } else if is_yaml(first) {
            tree::read(self, text, line)
        } else if prose::is_http(text) {
            prose::http(self, text, line)
        } else if script::is_script(text) {
            script::read(self, text, line)
        } else if ksql::is_ksql(text) {
            ksql::read(self, text, line)
        } else if properties::is_properties(first) {
            flat::read(self, text, line)
        } else {
            Ok(())
        }
    }

    /// Reads a text within another form. A mistake in it does not hide the file's other connectors.
    fn nested(&mut self, text: &str, line: u32) -> Result<(), ConfigError> {
        if self.depth >= MAX_DEPTH || !MARKERS.iter().any(|marker| text.contains(marker)) {
            return Ok(());
        }
        self.nested_bytes = self.nested_bytes.saturating_add(text.len());
        self.count(1)?;
        self.depth += 1;
        let read = self.read(text, line);
        self.depth -= 1;
        if let Err(error) = read {
            // It may have built as many values as a document can have.
            self.count(text.len().min(MAX_ITEMS / 20))?;
            self.unreadable.push(error);
        }
        Ok(())
    }

    /// Counts `items` towards the limits, and fails once any limit is exceeded.
    fn count(&mut self, items: usize) -> Result<(), ConfigError> {
        self.items = self.items.saturating_add(items);
        let excess = if self.items > MAX_ITEMS {
            format!("{MAX_ITEMS} values")
        } else if self.nested_bytes > MAX_NESTED_BYTES {
            format!("{} MiB of embedded text", MAX_NESTED_BYTES >> 20)
        } else if self.connectors.len().max(self.workers.len()) > MAX_FOUND {
            format!("{MAX_FOUND} connectors or workers")
        } else {
            return Ok(());
        };
        Err(ConfigError::invalid(NOWHERE, format!("the file has more than {excess}")))
    }

    fn connector(&mut self, options: Options) {
        self.connectors.push(Candidate { options, ..Candidate::default() });
    }
}

/// The location of what concerns a whole file, or comes from elsewhere.
pub(super) const NOWHERE: Location = Location { line: 0, column: 0 };

/// Whether the first line is a key, a list item, or the start of a document or of a Helm template.
fn is_yaml(first: &str) -> bool {
    static START: LazyLock<Regex> =
        LazyLock::new(|| pattern(r#"^(---|%YAML|\{\{|- |["']?[A-Za-z0-9_./-]+["']? *:( |$))"#));
    START.is_match(first)
}

/// The line of the file on which `before` ends, if it begins on `line`.
fn line_after(before: &str, line: u32) -> u32 {
    line.saturating_add(u32::try_from(before.matches('\n').count()).unwrap_or(u32::MAX))
}

/// A regular expression of our own.
pub(super) fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a valid regular expression")
}
