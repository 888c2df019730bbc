//! Finds Debezium connectors and Kafka Connect workers in a file, for `pgoutbox import`.
//!
//! A *form* is a file format, such as JSON, YAML or Java properties, and the submodules read them.
//! Each reader is a function like `read(contents, text, line)`. It searches `text`, which begins on
//! `line` of the imported file, and adds what it finds to `contents`.
//!
//! Forms nest: a `ConfigMap` can hold a properties file or JSON. A reader passes such inner texts
//! to [`FileContents::read_embedded`]. Nothing is executed, and no other file is opened. The work
//! for one file is limited by counting *items*: YAML or JSON values, and lines.
//!
//! - `properties` parses Java properties, and `flat` finds a connector or worker in such a list of
//!   names and values.
//! - `json` reads JSON, `tree` searches YAML and JSON documents, and `resource` recognizes the
//!   Kubernetes resources in them.

mod properties;
mod flat;
mod json;
mod resource;
mod tree;

use std::sync::LazyLock;

use pgoutbox_config::{ConfigError, Location};
use regex::Regex;

use super::options::Options;
use super::worker::Worker;

/// How deeply forms may be nested. Deeper text is not read.
const MAX_DEPTH: usize = 5;

/// The limit on the items that are read from one file, including its embedded texts.
const MAX_ITEMS: usize = 200_000;

/// The most items that are counted for an embedded text that fails to parse. It is a small share of
/// [`MAX_ITEMS`], so that one large, malformed text does not make the whole file fail.
const MAX_ITEMS_PER_UNREADABLE_TEXT: usize = MAX_ITEMS / 20;

/// The limit on the total size of the embedded texts in one file.
const MAX_NESTED_BYTES: usize = 8 << 20;

/// The limit on the connectors in one file, and separately on its workers.
const MAX_CONNECTORS_OR_WORKERS: usize = 1_000;

/// A text without one of these holds neither a connector nor a worker.
const MARKERS: [&str; 6] = [
    "connector.class",
    "CONNECTOR_CLASS",
    "PostgresConnector",
    "KafkaConnect",
    ".converter",
    "_CONVERTER",
];

/// The connectors and workers that were found in one file.
#[derive(Debug, Default)]
pub(super) struct FileContents {
    pub(super) connectors: Vec<Candidate>,
    pub(super) workers: Vec<Worker>,
    /// Environment variables of a Debezium Server whose connector class is set elsewhere.
    pub(super) server_environments: Vec<Options>,
    /// Why parts that seem to hold a connector could not be read.
    pub(super) unreadable: Vec<ConfigError>,
    /// How deeply the text that is being read is nested. It is 0 for the file itself.
    depth: usize,
    items: usize,
    /// How many bytes of embedded text have been read.
    nested_bytes: usize,
}

/// A connector that was found in the file, and may be chosen for the import.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    pub(super) options: Options,
    /// The name of the `KafkaConnect` resource that runs the connector, if it is deployed with the
    /// Strimzi operator.
    pub(super) cluster: Option<String>,
    /// The assumptions that were made while reading the connector.
    pub(super) assumptions: Vec<String>,
}

impl FileContents {
    pub(super) fn parse(text: &str) -> Result<Self, ConfigError> {
        let mut contents = Self::default();
        let normalized = text.replace("\r\n", "\n").replace('\r', "\n");
        let first_line = 1;
        contents.read(&normalized, first_line)?;
        Ok(contents)
    }

    /// Detects the form of `text`, which begins on `line` of the file, and reads it. An unknown
    /// form is ignored.
    fn read(&mut self, text: &str, line: u32) -> Result<(), ConfigError> {
        let is_comment =
            |line: &&str| line.is_empty() || line.starts_with(['#', '!']) || line.starts_with("//");
        let mut lines = text.lines().map(str::trim).filter(|line| !is_comment(line));
        let first = lines.next().unwrap_or_default();
        if text.starts_with("#!") {
            // A script's assignments look like properties, but only running it gives their values.
            Ok(())
        } else if json::is_json(first) {
            json::read(self, text, line)
        } else if is_yaml(first) {
            tree::read(self, text, line)
        } else if properties::is_properties(first) {
            flat::read(self, text, line)
        } else {
            Ok(())
        }
    }

    /// Reads a text that is embedded in another form, and begins on `line` of the file. A syntax
    /// error is stored in `unreadable`, so that it does not hide the file's other connectors.
    fn read_embedded(&mut self, text: &str, line: u32) -> Result<(), ConfigError> {
        if !MARKERS.iter().any(|marker| text.contains(marker)) {
            return Ok(());
        }
        self.nested_bytes = self.nested_bytes.saturating_add(text.len());
        self.count_towards_limits(1)?;
        if self.depth >= MAX_DEPTH {
            let message = format!("text is embedded more than {MAX_DEPTH} levels deep");
            self.unreadable.push(ConfigError::invalid(Location::new(line, 1), message));
            return Ok(());
        }

        self.depth += 1;
        let read = self.read(text, line);
        self.depth -= 1;
        if let Err(error) = read {
            // It is unknown how many values the parser built before it failed, so each byte of the
            // text counts as one item.
            self.count_towards_limits(text.len().min(MAX_ITEMS_PER_UNREADABLE_TEXT))?;
            self.unreadable.push(error);
        }
        Ok(())
    }

    fn count_towards_limits(&mut self, items: usize) -> Result<(), ConfigError> {
        self.items = self.items.saturating_add(items);
        self.check_limits()
    }

    fn check_limits(&self) -> Result<(), ConfigError> {
        let excess = if self.items > MAX_ITEMS {
            format!("{MAX_ITEMS} values")
        } else if self.nested_bytes > MAX_NESTED_BYTES {
            format!("{} MiB of embedded text", MAX_NESTED_BYTES >> 20)
        } else if self.connectors.len().max(self.workers.len()) > MAX_CONNECTORS_OR_WORKERS {
            format!("{MAX_CONNECTORS_OR_WORKERS} connectors or workers")
        } else {
            return Ok(());
        };
        Err(ConfigError::invalid(NO_LOCATION, format!("the file has more than {excess}")))
    }

    fn add_connector(&mut self, options: Options) {
        self.connectors.push(Candidate { options, ..Candidate::default() });
    }
}

/// The location of an error about the whole file, or of an option that does not come from the file.
pub(super) const NO_LOCATION: Location = Location::new(0, 0);

/// Whether the first line is a key, a list item, or the start of a document or of a Helm template.
fn is_yaml(first: &str) -> bool {
    static START: LazyLock<Regex> = LazyLock::new(|| {
        static_regex(r#"^(---|%YAML|\{\{|- |["']?[A-Za-z0-9_./-]+["']? *:( |$))"#)
    });
    START.is_match(first)
}

/// Returns the number of the line on which `text` ends, given that it begins on `line`.
fn line_after(text: &str, line: u32) -> u32 {
    line.saturating_add(u32::try_from(text.matches('\n').count()).unwrap_or(u32::MAX))
}

/// Compiles a regular expression that is a literal in the source code, and panics if it is invalid.
pub(super) fn static_regex(text: &str) -> Regex {
    Regex::new(text).expect("a valid regular expression")
}
