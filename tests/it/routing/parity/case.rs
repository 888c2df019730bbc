//! One case: a connector, its table and rows in `NAME.yaml`, and in `NAME.jsonl` what Debezium made of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::record::{Outcome, Sent};
use crate::support::is_soak;

/// A list of names with commas: only these cases.
const CHOICE: &str = "PGOUTBOX_PARITY";

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Case {
    #[serde(skip)]
    pub(super) name: String,
    /// Settings beyond [`Case::common`]; null takes one of those away.
    #[serde(default)]
    pub(super) connector: BTreeMap<String, Option<String>>,
    /// Statements that change the table, before there is a slot.
    #[serde(default)]
    pub(super) tables: Vec<String>,
    /// Statements, each a transaction. The last one makes a record.
    pub(super) rows: Vec<String>,
    #[serde(default)]
    differences: Vec<Difference>,
    /// Further ones of a table that is polled.
    #[serde(default)]
    polled: Vec<Difference>,
    /// Why a polled table cannot give the records.
    #[serde(default)]
    only_wal: Option<String>,
}

/// Where our records are others on purpose.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Difference {
    why: String,
    /// Part of the import's summary that announces it.
    #[serde(default)]
    reported: Option<String>,
    /// Which records; all where none are named.
    #[serde(default)]
    ids: Vec<u64>,
    /// What stands in these fields of ours.
    #[serde(default)]
    ours: Map<String, Value>,
    /// Records that only we send.
    #[serde(default)]
    more: Vec<Sent>,
    /// Those that only Debezium sends.
    #[serde(default)]
    less: Vec<u64>,
}

impl Case {
    /// All of them, or those that are asked for.
    pub(super) fn all() -> Vec<Self> {
        let choice = env::var(CHOICE).unwrap_or_default();
        let choice: Vec<&str> = choice.split(',').filter(|name| !name.is_empty()).collect();
        let files = fs::read_dir(directory()).unwrap().map(|entry| entry.unwrap().path());
        let mut files: Vec<_> = files.filter(|file| is_case(file)).collect();
        files.sort();
        let cases = files.iter().map(|file| Self::read(file));
        cases.filter(|case| choice.is_empty() || choice.contains(&&*case.name)).collect()
    }

    /// Those whose records come from a polled table too; but for a soak, a few that have most of what there is.
    pub(super) fn polled() -> Vec<Self> {
        let few = ["article", "typed_headers_schema", "payload_bytea"];
        let mut cases = Self::all();
        cases.retain(|case| case.only_wal.is_none() && (is_soak() || few.contains(&&*case.name)));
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

    /// The connector's JSON; `database` are the settings that say where that is.
    pub(super) fn connector(&self, database: Value) -> Value {
        let mut connector = self.common();
        connector.as_object_mut().unwrap().extend(database.as_object().unwrap().clone());
        for (name, value) in &self.connector {
            connector[name] = json!(value);
        }
        connector.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        connector
    }

    /// What most connectors for an outbox have. The topic has the case's name, since all share one broker.
    fn common(&self) -> Value {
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

    /// The differences that `summary` does not announce. Records that only pgoutbox sends need no announcement.
    pub(super) fn unreported(&self, summary: &str) -> Vec<String> {
        let summary = summary.split_whitespace().collect::<Vec<_>>().join(" ");
        let is_unreported = |it: &&Difference| {
            it.more.is_empty() && it.reported.as_ref().is_none_or(|text| !summary.contains(text))
        };
        let unreported = self.differences.iter().filter(is_unreported);
        unreported.map(|it| format!("{}: {}", self.name, it.why)).collect()
    }

    /// Keeps what Debezium has sent.
    pub(super) fn record(&self, sent: &Outcome) {
        let records = sent.records.iter().map(|record| serde_json::to_string(record).unwrap());
        let stopped = sent.stopped.iter().map(|reason| json!({"stopped": reason}).to_string());
        let lines: String = records.chain(stopped).map(|line| line + "\n").collect();
        fs::write(self.recorded(), lines).unwrap();
    }

    /// What is neither as Debezium has it nor as the differences say, each as a line.
    pub(super) fn surprises(&self, ours: &Outcome) -> Vec<String> {
        let recorded = self.debezium();
        let (expected, mut surprises) = self.expected(&recorded.records);
        let mut places: BTreeMap<u64, [Vec<&Sent>; 2]> = BTreeMap::new();
        for (side, records) in [&expected, &ours.records].into_iter().enumerate() {
            for record in records {
                places.entry(record.id).or_default()[side].push(record);
            }
        }
        for (id, [expected, ours]) in places {
            if expected != ours {
                surprises.push(format!("{id} is\n{}not\n{}", lines(&ours), lines(&expected)));
            }
        }
        let order = |records: &[Sent]| records.iter().map(|sent| sent.id).collect::<Vec<_>>();
        if surprises.is_empty() && order(&expected) != order(&ours.records) {
            surprises.push(format!("in order {:?}", order(&ours.records)));
        }
        if let Some(reason) = ours.stopped.as_ref().filter(|_| recorded.stopped.is_none()) {
            surprises.push(format!("stopped: {reason}"));
        }
        surprises.into_iter().map(|surprise| format!("{}: {surprise}", self.name)).collect()
    }

    /// Debezium's records with the differences, and those of the differences that are none.
    pub(super) fn expected(&self, recorded: &[Sent]) -> (Vec<Sent>, Vec<String>) {
        let mut records = recorded.to_vec();
        let mut idle = Vec::new();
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
                idle.push(format!("no difference any more: {why}"));
            }
        }
        Sent::sort(&mut records);
        (records, idle)
    }

    pub(super) fn debezium(&self) -> Outcome {
        let file = self.recorded();
        let text = fs::read_to_string(&file)
            .unwrap_or_else(|error| panic!("{}: {error}: make parity", file.display()));
        let mut outcome = Outcome::default();
        for line in text.lines() {
            let line: Value = serde_json::from_str(line).unwrap();
            match line["stopped"].as_str() {
                Some(reason) => outcome.stopped = Some(reason.to_owned()),
                None => outcome.records.push(serde_json::from_value(line).unwrap()),
            }
        }
        outcome
    }

    fn recorded(&self) -> PathBuf {
        directory().join(format!("{}.jsonl", self.name))
    }
}

pub(super) fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/parity")
}

fn is_case(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "yaml")
}

fn lines(records: &[&Sent]) -> String {
    records.iter().map(|record| format!("  {}\n", json!(record))).collect()
}
