//! Collects the report of `pgoutbox verify --migration`. The report holds names and event IDs,
//! never keys, values or header values.

use std::collections::BTreeSet;

use pgoutbox_sink_kafka::log::WholeRecord;
use serde::Serialize;

use crate::verify::report::MAX_EXAMPLES;

/// The prefix of the headers with which Debezium identifies the Kafka Connect connector and task
/// that wrote a record.
pub(super) const DEBEZIUM_CONTEXT_PREFIX: &str = "__debezium.context.";

/// The maximum number of distinct differences in the report. Their messages quote topic and header
/// names, so every record could add another one.
const MAX_DIFFERENCES: usize = 100;
/// The maximum number of skipped checks that are listed in [`MigrationReport::unverified`]. Their
/// messages quote topic and header names too.
const MAX_NOTES: usize = 20;

#[derive(Clone, Debug, Default, Serialize)]
pub struct MigrationReport {
    /// The topics with compared records.
    pub topics: BTreeSet<String>,
    /// The number of records whose row was found, and which were compared byte for byte.
    pub with_row: u64,
    /// The number of records whose row was not found, so that only encodings and header names were
    /// compared.
    pub without_row: u64,
    /// The number of records that were not compared, such as those without an event ID or resent
    /// by pgoutbox.
    pub ignored: u64,
    /// The number of records with at least one difference.
    pub different: u64,
    pub differences: Vec<DifferenceSummary>,
    /// Checks that were skipped, with their reasons.
    pub unverified: BTreeSet<String>,
    /// Topics that were not compared, but may be the connector's: their records have event IDs,
    /// but match no rows.
    pub possible_topics: Vec<String>,
    /// Remarks for the user that do not affect the result.
    pub notes: BTreeSet<String>,
    /// The indexes of the routes that the configuration selects for the compared records.
    #[serde(skip)]
    pub(super) routes: BTreeSet<usize>,
    /// The topics to which the configuration would send the compared records.
    #[serde(skip)]
    pub(super) expected_topics: BTreeSet<String>,
}

/// One way in which Debezium's record differs from the one that pgoutbox would send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Difference {
    /// `topic`, `partition`, `key`, `header` or `value`.
    pub part: &'static str,
    pub message: String,
    /// The responsible setting, as a path such as `routes[0].converters.key`.
    pub setting: String,
    /// The setting's value that removes the difference, as YAML.
    pub fix: Option<String>,
}

/// The records that have the same difference.
#[derive(Clone, Debug, Serialize)]
pub struct DifferenceSummary {
    #[serde(flatten)]
    pub difference: Difference,
    pub count: u64,
    /// The topics that hold these records.
    pub topics: BTreeSet<String>,
    pub examples: Vec<RecordExample>,
}

#[derive(Clone, Debug, Serialize)]
pub struct RecordExample {
    pub id: Option<String>,
    pub topic: String,
    pub partition: u32,
    pub offset: i64,
}

/// The result for one record. The default value means that the record was not compared.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// The event ID, if it is a valid value for some table's ID column.
    pub(super) id: Option<String>,
    pub(super) is_compared: bool,
    /// Whether the record's outbox row was found.
    pub(super) has_row: bool,
    /// The index of the route that the record was compared with.
    pub(super) route: Option<usize>,
    /// The topic to which the configuration would send the record, if it is known.
    pub(super) expected_topic: Option<String>,
    pub(super) differences: Vec<Difference>,
    /// The reasons why some checks were skipped.
    pub(super) unverified: Vec<String>,
    /// Describes a deviation from Debezium's record that the configuration asks for.
    pub(super) note: Option<String>,
}

impl MigrationReport {
    /// Returns whether records were compared and none differs.
    pub fn has_passed(&self) -> bool {
        self.different == 0 && self.with_row + self.without_row > 0
    }

    pub(super) fn add(&mut self, topic: &str, record: &WholeRecord, outcome: Outcome) {
        self.add_skipped_checks(outcome.unverified);
        self.notes.extend(outcome.note);
        if !outcome.is_compared {
            self.ignored += 1;
            return;
        }

        if outcome.has_row {
            self.with_row += 1;
        } else {
            self.without_row += 1;
        }
        if !outcome.differences.is_empty() {
            self.different += 1;
        }
        self.topics.insert(topic.to_owned());
        self.routes.extend(outcome.route);
        self.expected_topics.extend(outcome.expected_topic);
        if record.headers.iter().any(|(name, _)| name.starts_with(DEBEZIUM_CONTEXT_PREFIX)) {
            self.notes.insert(format!(
                "pgoutbox does not send the `{DEBEZIUM_CONTEXT_PREFIX}*` headers, which describe the connector's task"
            ));
        }

        let WholeRecord { partition, offset, .. } = *record;
        let example = RecordExample { id: outcome.id, topic: topic.to_owned(), partition, offset };
        for difference in outcome.differences {
            self.add_difference(difference, &example);
        }
    }

    pub(super) fn add_skipped_check(&mut self, reason: String) {
        if self.unverified.len() < MAX_NOTES || self.unverified.contains(&reason) {
            self.unverified.insert(reason);
        } else {
            self.notes.insert(format!("only {MAX_NOTES} of the skipped checks are listed"));
        }
    }

    pub(super) fn add_skipped_checks(&mut self, reasons: Vec<String>) {
        for reason in reasons {
            self.add_skipped_check(reason);
        }
    }

    /// Counts a record under its difference, and keeps the first few records as examples.
    fn add_difference(&mut self, difference: Difference, example: &RecordExample) {
        if let Some(summary) = self.differences.iter_mut().find(|it| it.difference == difference) {
            summary.count += 1;
            summary.topics.insert(example.topic.clone());
            if summary.examples.len() < MAX_EXAMPLES {
                summary.examples.push(example.clone());
            }
        } else if self.differences.len() < MAX_DIFFERENCES {
            let examples = vec![example.clone()];
            let topics = BTreeSet::from([example.topic.clone()]);
            self.differences.push(DifferenceSummary { difference, count: 1, topics, examples });
        } else {
            self.notes.insert(format!("only the first {MAX_DIFFERENCES} differences are listed"));
        }
    }
}
