//! Compares the key, partition, headers and value of two records of one event, for `pgoutbox verify
//! --migration`. Each difference names the responsible setting and, where possible, the value that
//! fixes it.

use std::collections::BTreeSet;

use pgoutbox_config::{RouteConfig, TargetConfig};
use pgoutbox_outbox::Transaction;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_routing::RoutedEvent;
use pgoutbox_schema::RecordPart;
use pgoutbox_sink_kafka::ORIGINAL_TIMESTAMP_HEADER;
use pgoutbox_sink_kafka::log::{TopicLogs, WholeRecord};

use super::changes::{SettingChange, header_fixes, key_fixes, value_fixes};
use super::report::{DEBEZIUM_CONTEXT_PREFIX, Difference, Outcome};
use super::routers::Routers;
use super::{advice, stand_in};
use crate::verify::encoding::{WireFormat, json_members};

/// The length of the version and the trace ID at the start of a W3C `traceparent` header. The span
/// ID follows them.
const TRACE_PREFIX_BYTES: usize = 35;

/// Debezium's record of one event, and the record that pgoutbox would send for it.
pub(super) struct RecordPair<'p, 'c> {
    pub(super) topic: &'p str,
    /// The cluster's topic metadata, which maps a key to its partition.
    pub(super) logs: &'p TopicLogs,
    pub(super) theirs: &'p WholeRecord,
    pub(super) ours: &'p RoutedEvent,
    /// False if `ours` comes from a stand-in row.
    pub(super) has_row: bool,
    pub(super) route_index: usize,
    pub(super) route: &'p RouteConfig,
    /// Builds our record again with changed settings.
    pub(super) routers: &'p mut Routers<'c>,
}

/// A part of a Kafka record. A header is identified by its name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part<'a> {
    Key,
    Header(&'a str),
    Value,
}

/// The path of the setting that causes a difference, and the YAML value that removes it, if one is
/// known.
type Cause = (String, Option<String>);

impl<'p> RecordPair<'p, '_> {
    /// Returns the differences between the records, and notes on what could not be verified.
    pub(super) fn compare(mut self) -> Outcome {
        let has_row = self.has_row;
        let route = Some(self.route_index);
        let mut outcome = Outcome { is_compared: true, has_row, route, ..Outcome::default() };

        // Debezium's context headers only describe its connector, so they are not compared. Nor
        // is the header that a relay adds to a late record, because it stands for the timestamp.
        let their_names = self.theirs.headers.iter().map(|(name, _)| name.as_str());
        let names: BTreeSet<&'p str> =
            their_names.chain(self.ours.headers.iter().map(|(name, _)| name)).collect();
        let headers = names
            .into_iter()
            .filter(|name| !name.starts_with(DEBEZIUM_CONTEXT_PREFIX))
            .filter(|name| *name != ORIGINAL_TIMESTAMP_HEADER)
            .map(Part::Header);

        // Route the row again as part of an arbitrary other transaction, to see which parts depend
        // on the transaction.
        let other_transaction =
            Transaction { xid: 1, commit_lsn: Lsn::new(1), commit_time_micros: 1_000_000 };
        let no_changes = &[];
        let rerouted =
            self.routers.route(self.route_index, no_changes, &self.ours.event, &other_transaction);
        for part in [Part::Key].into_iter().chain(headers).chain([Part::Value]) {
            let depends_on_transaction = rerouted
                .as_ref()
                .is_some_and(|rerouted| part.bytes_in(rerouted) != part.bytes_in(self.ours));
            if let Some(difference) = self.header_count_difference(part) {
                outcome.differences.push(difference);
            } else if depends_on_transaction {
                let name = part.name();
                outcome.unverified.push(format!(
                    "{name} depends on the transaction, which the table does not record"
                ));
            } else {
                outcome.differences.extend(self.content_differences(part));
            }
        }

        let key_difference = outcome.differences.iter().find(|it| it.part == "key");
        outcome.differences.extend(self.partition_difference(key_difference));
        if !has_row && self.route.message.value.is_none() && self.looks_like_envelope() {
            let setting = self.setting_path("value");
            outcome.unverified.push(format!(
                "some values have a `payload` member; if that is an envelope, set `{setting}`"
            ));
        }
        outcome
    }

    /// Returns a difference if `part` is a header that one record has more often than the other.
    fn header_count_difference(&self, part: Part<'_>) -> Option<Difference> {
        let Part::Header(name) = part else { return None };
        let theirs = self.theirs.headers.iter().filter(|(other, _)| other == name).count();
        let ours = self.ours.headers.iter().filter(|(other, _)| *other == name).count();
        let route = self.route;
        // `headers_from` takes headers from a column, so it can produce any name.
        let may_be_sent =
            route.headers_from.is_some() || route.headers.iter().any(|(header, _)| *header == name);
        let (message, fix) = match (theirs, ours) {
            _ if theirs == ours => return None,
            (0, _) => {
                // pgoutbox adds these headers by default, and setting one to `null` removes it.
                let fix = ["id", "eventType"].contains(&name).then(|| "null".to_owned());
                (format!("only pgoutbox sends header `{name}`"), fix)
            }
            // The deleted row may have produced this header, although the stand-in row does not.
            (_, 0) if !self.has_row && may_be_sent => return None,
            (_, 0) if name == "id" => {
                ("only Debezium sends header `id`".to_owned(), Some("'${id}'".to_owned()))
            }
            (_, 0) => (format!("only Debezium sends header `{name}`"), self.suggest_template(part)),
            _ => (format!("Debezium sends header `{name}` {theirs} times, pgoutbox {ours}"), None),
        };
        Some(Difference {
            part: "header",
            message,
            setting: self.setting_path(&part.setting_name()),
            fix,
        })
    }

    /// Compares the content of `part`, and returns one difference for each setting that has to
    /// change.
    fn content_differences(&mut self, part: Part<'_>) -> Vec<Difference> {
        if self.matches(part, self.ours) {
            return Vec::new();
        }
        if let Some(difference) = self.schema_id_difference(part) {
            return vec![difference];
        }

        let theirs = WireFormat::detect(self.their_bytes(part));
        let ours = WireFormat::detect(part.bytes_in(self.ours));
        let name = part.name();
        let message = if theirs == ours {
            format!("{name} has different content")
        } else {
            format!("Debezium sends {name} as {}, pgoutbox as {}", theirs.name(), ours.name())
        };
        let causes = self.find_encoding_fix(part).unwrap_or_else(|| vec![self.infer_cause(part)]);
        let difference = |(setting, fix)| Difference {
            part: part.kind(),
            message: message.clone(),
            setting,
            fix,
        };
        causes.into_iter().map(difference).collect()
    }

    /// Returns a difference if `part` depends on an Avro schema, and the two records have different
    /// schema IDs.
    fn schema_id_difference(&self, part: Part<'_>) -> Option<Difference> {
        self.route.avro.iter().find_map(|avro| {
            // Each `avro` describes the route's key or its value. The schema ID either precedes the
            // data or is in a header.
            let [schema_id_header, _encoding_header] = avro.part.header_names(avro.id_type);
            let data = if avro.part == RecordPart::Key { Part::Key } else { Part::Value };
            let header = Part::Header(&schema_id_header);
            let (their_id, _) =
                avro.framing.split(self.their_bytes(data)?, self.their_bytes(header))?;
            let theirs = their_id?;
            let (our_id, _) =
                avro.framing.split(data.bytes_in(self.ours)?, header.bytes_in(self.ours))?;
            let ours = our_id?;
            let name = avro.part.name();
            ((part == data || part == header) && theirs != ours).then(|| Difference {
                part: part.kind(),
                message: format!("Debezium's {name} has the schema ID {theirs}, pgoutbox's {ours}"),
                setting: self.setting_path(&format!("avro.{name}.version")),
                fix: None,
            })
        })
    }

    /// Returns whether `part` of `event` matches Debezium's: byte for byte with a real row, and
    /// otherwise in its encoding.
    fn matches(&self, part: Part<'_>, event: &RoutedEvent) -> bool {
        let theirs = self.their_bytes(part);
        let ours = part.bytes_in(event);
        match (part, theirs, ours) {
            // Debezium starts a span of its own within the trace, so the span IDs differ and are
            // not compared.
            (Part::Header("traceparent"), Some(theirs), Some(ours)) if self.has_row => {
                theirs.get(..TRACE_PREFIX_BYTES).unwrap_or(theirs)
                    == ours.get(..TRACE_PREFIX_BYTES).unwrap_or(ours)
            }
            _ if self.has_row => theirs == ours,
            // Only Debezium's record has a key. The stand-in row may be the cause, so this is a
            // mismatch only if the route never sends a key.
            (Part::Key, Some(_), None) => {
                !matches!(&self.route.target, TargetConfig::Topic { key: None, .. })
            }
            (Part::Value, Some(theirs), Some(ours)) => {
                let is_envelope = self.route.message.value.is_some();
                stand_in::has_same_value_encoding(theirs, ours, is_envelope)
            }
            (_, Some(theirs), Some(ours)) => stand_in::has_same_encoding(theirs, ours),
            // One side is null. That proves no difference, because it is unknown which columns of
            // the deleted row were NULL.
            _ => true,
        }
    }

    /// Tries the candidate changes to the route's encoding settings, and returns the smallest that
    /// makes `part` match.
    fn find_encoding_fix(&mut self, part: Part<'_>) -> Option<Vec<Cause>> {
        let fixes = match part {
            Part::Key => key_fixes(),
            Part::Header(_) => header_fixes(),
            Part::Value => value_fixes(),
        };
        let fix = fixes.into_iter().find(|fix| {
            let event = self.routers.route(
                self.route_index,
                fix,
                &self.ours.event,
                &Transaction::default(),
            );
            // With a stand-in row, `matches` accepts a null part. A change that merely makes our
            // part null must not count as a fix.
            event.is_some_and(|event| {
                self.matches(part, &event) && (self.has_row || part.bytes_in(&event).is_some())
            })
        })?;

        let texts = fix.into_iter().map(SettingChange::path_and_value);
        Some(
            texts
                .map(|(setting, value)| (self.setting_path(setting), Some(value.to_owned())))
                .collect(),
        )
    }

    /// Infers which setting causes a difference that no change of encoding removes.
    fn infer_cause(&self, part: Part<'_>) -> Cause {
        let row = &self.ours.event;
        // `source_column` searches the row for the column that has Debezium's value. That is
        // meaningful only for a real row.
        let value = if self.has_row { self.their_bytes(part) } else { None };
        match part {
            // Debezium's value starts with a schema registry ID, which the setting `schema` adds.
            Part::Value if WireFormat::detect(self.their_bytes(part)) == WireFormat::Registry => {
                (self.setting_path("schema"), None)
            }
            Part::Value => match value.and_then(|value| advice::source_column(row, value)) {
                // Debezium sent a column, and the route's setting `payload` overrides the payload
                // column.
                Some(_) if self.route.message.payload.is_some() => {
                    (self.setting_path("payload"), self.suggest_template(part))
                }
                // Debezium sent a column other than the table's payload column.
                Some(column) if Some(column) != advice::payload_column(row) => {
                    let setting =
                        format!("tables[{}.{}].columns.payload", row.shape.schema, row.shape.table);
                    (setting, Some(advice::yaml_quoted(column)))
                }
                // Both send the payload column alone, so only its encoding can differ.
                Some(_) if self.route.message.value.is_none() => {
                    (self.setting_path("converters.value"), None)
                }
                // One of the two values is an envelope, or Debezium's comes from no column.
                _ => (
                    self.setting_path("value"),
                    value.and_then(|value| advice::envelope_setting(row, value)),
                ),
            },
            _ => (self.setting_path(&part.setting_name()), self.suggest_template(part)),
        }
    }

    /// Returns a difference if pgoutbox would choose another partition. If `key_difference`
    /// explains that, the result has the same setting and fix.
    fn partition_difference(&self, key_difference: Option<&Difference>) -> Option<Difference> {
        let WholeRecord { partition, key: their_key, .. } = self.theirs;
        let partition_of_key = |key: &[u8]| self.logs.partition_of(self.topic, key);
        let their_key_partition = their_key.as_deref().map(partition_of_key);
        // `self.ours.partition` is set only if the route takes the partition from a column.
        let ours = match (self.has_row, self.ours.partition) {
            (true, Some(partition)) => partition,
            // Records without a key have no fixed partition.
            (true, None) if their_key.is_none() => return None,
            // pgoutbox hashes the event ID if there is no key.
            (true, None) => partition_of_key(self.ours.key.as_ref().unwrap_or(&self.ours.id)),
            // The partition column of a stand-in row is made up.
            (false, Some(_)) => return None,
            // A stand-in row's key is made up too, so check where pgoutbox would send Debezium's
            // key.
            (false, None) => their_key_partition?,
        };
        if ours == *partition {
            return None;
        }

        let (message, setting, fix) = match (self.ours.partition, key_difference) {
            // Both sides choose the partition by the key's hash, so the partitions differ only
            // because the keys do.
            (None, Some(key_difference)) if their_key_partition == Some(*partition) => (
                "the different key selects another partition",
                key_difference.setting.clone(),
                key_difference.fix.clone(),
            ),
            (configured, _) => {
                let column =
                    advice::source_column(&self.ours.event, partition.to_string().as_bytes());
                let message = match configured {
                    Some(_) => "the partition column selects another partition than Debezium did",
                    None => {
                        "Debezium did not select the partition by the key's hash: the connector has a partition column \
                             or a custom partitioner, or partitions were added later"
                    }
                };
                let fix = if self.has_row { column.map(advice::yaml_quoted) } else { None };
                (message, self.setting_path("partition"), fix)
            }
        };
        Some(Difference { part: "partition", message: message.to_owned(), setting, fix })
    }

    fn looks_like_envelope(&self) -> bool {
        self.their_bytes(Part::Value)
            .and_then(json_members)
            .is_some_and(|it| it.contains_key("payload"))
    }

    /// Returns the YAML value that would reproduce Debezium's `part`: a column's template, or
    /// `null` for no key.
    fn suggest_template(&self, part: Part<'_>) -> Option<String> {
        match self.their_bytes(part) {
            // Debezium sent no key, so suggest `key: null`. If our key is empty, however, Debezium
            // may have omitted the key only because this row's key column is empty, and
            // nothing is suggested.
            None if part == Part::Key && self.ours.key.as_deref() != Some(b"") => {
                Some("null".to_owned())
            }
            Some(theirs) if self.has_row => advice::column_template(&self.ours.event, theirs),
            _ => None,
        }
    }

    /// Returns `part` of Debezium's record, or `None` if it is null or missing.
    fn their_bytes(&self, part: Part<'_>) -> Option<&'p [u8]> {
        match part {
            Part::Key => self.theirs.key.as_deref(),
            Part::Header(name) => self.theirs.header(name).flatten(),
            Part::Value => self.theirs.value.as_deref(),
        }
    }

    fn setting_path(&self, name: &str) -> String {
        format!("routes[{}].{name}", self.route_index)
    }
}

impl Part<'_> {
    /// Returns this part of our record, or `None` if it is null or missing. The last of a repeated
    /// header counts.
    fn bytes_in(self, event: &RoutedEvent) -> Option<&[u8]> {
        match self {
            Self::Key => event.key.as_deref(),
            Self::Header(name) => {
                let (_, value) =
                    event.headers.iter().filter(|(header, _)| *header == name).last()?;
                value.map(|bytes| &**bytes)
            }
            Self::Value => event.value.as_deref(),
        }
    }

    fn kind(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Header(_) => "header",
            Self::Value => "value",
        }
    }

    /// Returns the phrase that refers to this part in a message.
    fn name(self) -> String {
        match self {
            Self::Header(name) => format!("header `{name}`"),
            _ => format!("the {}", self.kind()),
        }
    }

    /// Returns the name of the route's setting that defines this part.
    fn setting_name(self) -> String {
        match self {
            Self::Header(name) => format!("headers.{name}"),
            _ => self.kind().to_owned(),
        }
    }
}
