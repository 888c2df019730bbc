//! Loads the cases of the Debezium parity tests, and compares pgoutbox's records with Debezium's.
//!
//! A case has two files in `tests/parity`. `NAME.yaml` has a connector's settings, its table and
//! rows, and the intended differences. `NAME.jsonl` is the *recording*: the records that Debezium
//! produced, and its error if it failed.
//!
//! A `NormalizedRecord` is a Kafka record without the parts that vary between runs. Its `id` is the
//! number that its event ID ends with.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::record::{NormalizedRecord, Outcome};
use crate::common::repo_path;
use crate::support::is_soak;

/// The environment variable that restricts the tests to a comma-separated list of case names.
const CASE_FILTER_VARIABLE: &str = "PGOUTBOX_PARITY";

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Case {
    #[serde(skip)]
    pub(super) name: String,
    /// The connector settings that extend or override [`Case::default_connector`]. `None` removes
    /// a default.
    #[serde(default)]
    pub(super) connector: BTreeMap<String, Option<String>>,
    /// The SQL statements that alter the outbox table before the slot is created.
    #[serde(default)]
    pub(super) tables: Vec<String>,
    /// The SQL statements that write the rows, each in its own transaction. The last one must
    /// produce a record, by which the tests can tell that Debezium has finished.
    pub(super) rows: Vec<String>,
    #[serde(default)]
    differences: Vec<Difference>,
    /// The further differences that apply when the table is polled.
    #[serde(default)]
    polled: Vec<Difference>,
    /// If the case needs WAL mode, the reason why polling cannot produce its records.
    #[serde(default)]
    only_wal: Option<String>,
}

/// An intended difference between the records of pgoutbox and those of Debezium.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Difference {
    why: String,
    /// The text with which the summary of `pgoutbox import` must announce the difference.
    #[serde(default)]
    reported: Option<String>,
    /// The IDs of the records whose fields differ as the next field, `ours`, describes. An empty
    /// list means all records.
    #[serde(default)]
    ids: Vec<u64>,
    /// Maps the name of each record field that differs to the value that pgoutbox sends.
    #[serde(default)]
    ours: Map<String, Value>,
    /// The records that only pgoutbox sends.
    #[serde(default)]
    more: Vec<NormalizedRecord>,
    /// The IDs of the records that only Debezium sends.
    #[serde(default)]
    less: Vec<u64>,
}

impl Case {
    /// Loads all cases, or only those that [`CASE_FILTER_VARIABLE`] names.
    pub(super) fn all() -> Vec<Self> {
        let selected = env::var(CASE_FILTER_VARIABLE).unwrap_or_default();
        let selected: Vec<&str> = selected.split(',').filter(|name| !name.is_empty()).collect();
        let files = fs::read_dir(cases_directory()).unwrap().map(|entry| entry.unwrap().path());
        let mut files: Vec<_> = files.filter(|file| is_case(file)).collect();
        files.sort();
        let cases = files.iter().map(|file| Self::read(file));
        cases.filter(|case| selected.is_empty() || selected.contains(&&*case.name)).collect()
    }

    /// Loads the cases that also work in polling mode, with that mode's differences added. Outside
    /// the long soak run, it returns only three cases that together cover most features.
    pub(super) fn for_polling() -> Vec<Self> {
        let representative = ["article", "typed_headers_schema", "payload_bytea"];
        let mut cases = Self::all();
        cases.retain(|case| {
            case.only_wal.is_none() && (is_soak() || representative.contains(&&*case.name))
        });
        for case in &mut cases {
            case.differences.append(&mut case.polled);
        }
        cases
    }

    pub(super) fn read(file: &Path) -> Self {
        let text = fs::read_to_string(file).unwrap();
        let case = serde_saphyr::from_str(&text);
        let case: Self = case.unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        Self { name: file.file_stem().unwrap().to_str().unwrap().to_owned(), ..case }
    }

    /// Returns the connector's complete configuration. `database` has its connection settings.
    pub(super) fn connector_config(&self, database: Value) -> Value {
        let mut connector = self.default_connector();
        connector.as_object_mut().unwrap().extend(database.as_object().unwrap().clone());
        for (name, value) in &self.connector {
            connector[name] = json!(value);
        }
        connector.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        connector
    }

    /// Returns the settings of a typical outbox connector. Its topic names contain the case's name,
    /// because all cases share one broker.
    fn default_connector(&self) -> Value {
        let name = &self.name;
        json!({
            "name": name,
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "topic.prefix": name,
            "plugin.name": "pgoutput",
            "publication.name": name,
            "publication.autocreate.mode": "disabled",
            "table.include.list": format!("{name}.outbox"),
            "snapshot.mode": "no_data",
            "extended.headers.enabled": "false",
            "key.converter": "org.apache.kafka.connect.storage.StringConverter",
            "value.converter": "org.apache.kafka.connect.storage.StringConverter",
            "transforms": "outbox",
            "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
            "transforms.outbox.route.topic.replacement": format!("{name}.${{routedByValue}}"),
        })
    }

    /// Describes each difference that the `summary` of `pgoutbox import` fails to announce. Records
    /// that only pgoutbox sends need no announcement.
    pub(super) fn unreported_differences(&self, summary: &str) -> Vec<String> {
        // Undo the summary's line wrapping.
        let summary = summary.split_whitespace().collect::<Vec<_>>().join(" ");
        let is_unreported = |difference: &&Difference| {
            let needs_announcement = difference.more.is_empty();
            let is_announced =
                difference.reported.as_ref().is_some_and(|text| summary.contains(text));
            needs_announcement && !is_announced
        };
        let unreported = self.differences.iter().filter(is_unreported);
        unreported.map(|difference| format!("{}: {}", self.name, difference.why)).collect()
    }

    /// Writes Debezium's `outcome` to the case's recording.
    pub(super) fn save_recording(&self, outcome: &Outcome) {
        let records = outcome.records.iter().map(|record| serde_json::to_string(record).unwrap());
        let stopped = outcome.failure.iter().map(|reason| json!({"stopped": reason}).to_string());
        let lines: String = records.chain(stopped).map(|line| line + "\n").collect();
        fs::write(self.recording_path(), lines).unwrap();
    }

    /// Describes each way in which pgoutbox's `actual` outcome deviates from the recording with the
    /// differences applied.
    pub(super) fn mismatches(&self, actual: &Outcome) -> Vec<String> {
        let recorded = self.load_recording();
        let (expected, mut mismatches) = self.apply_differences(&recorded.records);

        // This maps each event ID to its expected records and its actual ones.
        let mut records_by_id: BTreeMap<u64, (Vec<&NormalizedRecord>, Vec<&NormalizedRecord>)> =
            BTreeMap::new();
        for record in &expected {
            let (expected_with_id, _) = records_by_id.entry(record.id).or_default();
            expected_with_id.push(record);
        }
        for record in &actual.records {
            let (_, actual_with_id) = records_by_id.entry(record.id).or_default();
            actual_with_id.push(record);
        }
        for (id, (expected, actual)) in records_by_id {
            if expected != actual {
                mismatches.push(format!(
                    "event {id} has the records\n{}instead of\n{}",
                    indented_json_lines(&actual),
                    indented_json_lines(&expected)
                ));
            }
        }

        let order =
            |records: &[NormalizedRecord]| records.iter().map(|sent| sent.id).collect::<Vec<_>>();
        if mismatches.is_empty() && order(&expected) != order(&actual.records) {
            mismatches.push(format!("the order is wrong: {:?}", order(&actual.records)));
        }
        // pgoutbox may fail only in a case in which Debezium failed too.
        if recorded.failure.is_none()
            && let Some(reason) = &actual.failure
        {
            mismatches.push(format!("stopped: {reason}"));
        }
        mismatches.into_iter().map(|mismatch| format!("{}: {mismatch}", self.name)).collect()
    }

    /// Applies the intended differences to Debezium's `recorded` records. Returns the records that
    /// pgoutbox must send, and a message for each difference that is obsolete because it
    /// changed nothing.
    pub(super) fn apply_differences(
        &self,
        recorded: &[NormalizedRecord],
    ) -> (Vec<NormalizedRecord>, Vec<String>) {
        let mut records = recorded.to_vec();
        let mut obsolete = Vec::new();
        for Difference { why, ids, ours, more, less, .. } in &self.differences {
            let before = records.clone();
            records.retain(|record| !less.contains(&record.id));
            for record in records.iter_mut().filter(|it| ids.is_empty() || ids.contains(&it.id)) {
                let mut fields = json!(record);
                fields.as_object_mut().unwrap().extend(ours.clone());
                *record = serde_json::from_value(fields).unwrap();
            }
            records.extend(more.iter().cloned());
            if records == before {
                obsolete.push(format!("no difference any more: {why}"));
            }
        }
        NormalizedRecord::sort(&mut records);
        (records, obsolete)
    }

    pub(super) fn load_recording(&self) -> Outcome {
        let file = self.recording_path();
        let text = fs::read_to_string(&file)
            .unwrap_or_else(|error| panic!("{}: {error}; run `make parity`", file.display()));
        let mut outcome = Outcome::default();
        for line in text.lines() {
            let line: Value = serde_json::from_str(line).unwrap();
            match line["stopped"].as_str() {
                Some(reason) => outcome.failure = Some(reason.to_owned()),
                None => outcome.records.push(serde_json::from_value(line).unwrap()),
            }
        }
        outcome
    }

    fn recording_path(&self) -> PathBuf {
        cases_directory().join(format!("{}.jsonl", self.name))
    }
}

pub(super) fn cases_directory() -> PathBuf {
    repo_path("tests/parity")
}

fn is_case(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "yaml")
}

fn indented_json_lines(records: &[&NormalizedRecord]) -> String {
    records.iter().map(|record| format!("  {}\n", json!(record))).collect()
}
