//! Compares the key, partition, headers and value of Debezium's record with the router's, and explains each difference.

use std::collections::BTreeSet;

use super::changes::{SettingChange, header_fixes, key_fixes, value_fixes};
use super::report::{CONTEXT, Difference, Outcome};
use super::routers::Routers;
use super::{advice, stand_in};
use crate::admin::verify::encoding::{WireFormat, members};
use crate::config::{RouteConfig, TargetConfig};
use crate::outbox::Transaction;
use crate::primitives::lsn::Lsn;
use crate::routing::RoutedEvent;
use crate::schema::RecordPart;
use crate::sink::kafka::log::{TopicLogs, WholeRecord};

/// Two records of one event.
pub(super) struct Pair<'p, 'c> {
    pub(super) topic: &'p str,
    pub(super) logs: &'p TopicLogs,
    pub(super) theirs: &'p WholeRecord,
    pub(super) ours: &'p RoutedEvent,
    /// False if `ours` comes from a stand-in row.
    pub(super) has_row: bool,
    pub(super) index: usize,
    pub(super) route: &'p RouteConfig,
    pub(super) routers: &'p mut Routers<'c>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part<'a> {
    Key,
    Header(&'a str),
    Value,
}

/// A setting, and the value that removes a difference.
type Cause = (String, Option<String>);

impl<'p> Pair<'p, '_> {
    pub(super) fn compare(mut self) -> Outcome {
        let has_row = self.has_row;
        let route = Some(self.index);
        let mut outcome = Outcome { is_compared: true, has_row, route, ..Outcome::default() };
        let their_names = self.theirs.headers.iter().map(|(name, _)| name.as_str());
        let names: BTreeSet<&'p str> =
            their_names.chain(self.ours.headers.iter().map(|it| it.0)).collect();
        let headers = names.into_iter().filter(|name| !name.starts_with(CONTEXT)).map(Part::Header);
        let other = Transaction { xid: 1, commit_lsn: Lsn::new(1), commit_time_micros: 1_000_000 };
        let again = self.routers.route(self.index, &[], &self.ours.event, &other);
        for part in [Part::Key].into_iter().chain(headers).chain([Part::Value]) {
            if let Some(difference) = self.presence(part) {
                outcome.differences.push(difference);
            } else if again.as_ref().is_some_and(|again| part.of(again) != part.of(self.ours)) {
                let name = part.name();
                outcome.unverified.push(format!(
                    "{name} depends on the transaction, which the table does not record"
                ));
            } else {
                outcome.differences.extend(self.content(part));
            }
        }
        let key = outcome.differences.iter().find(|it| it.part == "key");
        outcome.differences.extend(self.partition(key));
        if !has_row && self.route.message.value.is_none() && self.looks_like_envelope() {
            let setting = self.setting("value");
            outcome.unverified.push(format!(
                "some values have a `payload` member; if that is an envelope, set `{setting}`"
            ));
        }
        outcome
    }

    /// A header that one record has more often than the other.
    fn presence(&self, part: Part<'_>) -> Option<Difference> {
        let Part::Header(name) = part else { return None };
        let theirs = self.theirs.headers.iter().filter(|(other, _)| other == name).count();
        let ours = self.ours.headers.iter().filter(|(other, _)| *other == name).count();
        let route = self.route;
        let may_be_sent =
            route.headers_from.is_some() || route.headers.iter().any(|it| it.0 == name);
        let (message, fix) = match (theirs, ours) {
            _ if theirs == ours => return None,
            (0, _) => {
                let fix = ["id", "eventType"].contains(&name).then(|| "null".to_owned());
                (format!("only pgoutbox sends header `{name}`"), fix)
            }
            (_, 0) if !self.has_row && may_be_sent => return None,
            (_, 0) if name == "id" => {
                ("only Debezium sends header `id`".to_owned(), Some("'${id}'".to_owned()))
            }
            (_, 0) => (format!("only Debezium sends header `{name}`"), self.template(part)),
            _ => (format!("Debezium sends header `{name}` {theirs} times, pgoutbox {ours}"), None),
        };
        Some(Difference { part: "header", message, setting: self.setting(&part.setting()), fix })
    }

    /// One difference for each setting that has to change.
    fn content(&mut self, part: Part<'_>) -> Vec<Difference> {
        if self.matches(part, self.ours) {
            return Vec::new();
        }
        if let Some(difference) = self.schema_id(part) {
            return vec![difference];
        }
        let theirs = WireFormat::of(self.their(part));
        let ours = WireFormat::of(part.of(self.ours));
        let name = part.name();
        let message = if theirs == ours {
            format!("{name} has different content")
        } else {
            format!("Debezium sends {name} as {}, pgoutbox as {}", theirs.name(), ours.name())
        };
        let causes = self.tried_fix(part).unwrap_or_else(|| vec![self.cause(part)]);
        let difference = |(setting, fix)| Difference {
            part: part.word(),
            message: message.clone(),
            setting,
            fix,
        };
        causes.into_iter().map(difference).collect()
    }

    /// The difference, if the part depends on an Avro schema and the two records name different ones.
    fn schema_id(&self, part: Part<'_>) -> Option<Difference> {
        self.route.avro.iter().find_map(|avro| {
            let [header, _] = avro.part.header_names(avro.id_type);
            let data = if avro.part == RecordPart::Key { Part::Key } else { Part::Value };
            let header = Part::Header(&header);
            let theirs = avro.framing.split(self.their(data)?, self.their(header))?.0?;
            let ours = avro.framing.split(data.of(self.ours)?, header.of(self.ours))?.0?;
            let name = avro.part.name();
            ((part == data || part == header) && theirs != ours).then(|| Difference {
                part: part.word(),
                message: format!("Debezium's {name} has the schema ID {theirs}, pgoutbox's {ours}"),
                setting: self.setting(&format!("avro.{name}.version")),
                fix: None,
            })
        })
    }

    fn matches(&self, part: Part<'_>, event: &RoutedEvent) -> bool {
        let theirs = self.their(part);
        let ours = part.of(event);
        match (part, theirs, ours) {
            // Debezium starts a span of its own within the trace.
            (Part::Header("traceparent"), Some(theirs), Some(ours)) if self.has_row => {
                theirs.get(..35).unwrap_or(theirs) == ours.get(..35).unwrap_or(ours)
            }
            _ if self.has_row => theirs == ours,
            (Part::Key, Some(_), None) => {
                !matches!(&self.route.target, TargetConfig::Topic { key: None, .. })
            }
            (Part::Value, Some(theirs), Some(ours)) => {
                stand_in::is_alike_value(theirs, ours, self.route.message.value.is_some())
            }
            (_, Some(theirs), Some(ours)) => stand_in::is_alike(theirs, ours),
            // The deleted row may have had a NULL.
            _ => true,
        }
    }

    /// The smallest change of settings after which the part matches.
    fn tried_fix(&mut self, part: Part<'_>) -> Option<Vec<Cause>> {
        let fixes = match part {
            Part::Key => key_fixes(),
            Part::Header(_) => header_fixes(),
            Part::Value => value_fixes(),
        };
        let fix = fixes.into_iter().find(|fix| {
            let event =
                self.routers.route(self.index, fix, &self.ours.event, &Transaction::default());
            // Without a row, null matches everything.
            event.is_some_and(|it| {
                self.matches(part, &it) && (self.has_row || part.of(&it).is_some())
            })
        })?;
        let texts = fix.into_iter().map(SettingChange::text);
        Some(
            texts.map(|(setting, value)| (self.setting(setting), Some(value.to_owned()))).collect(),
        )
    }

    /// The cause of a difference that no converter removes.
    fn cause(&self, part: Part<'_>) -> Cause {
        let row = &self.ours.event;
        let value = self.their(part).filter(|_| self.has_row);
        match part {
            Part::Value if WireFormat::of(self.their(part)) == WireFormat::Registry => {
                (self.setting("schema"), None)
            }
            Part::Value => match value.and_then(|value| advice::column(row, value)) {
                Some(_) if self.route.message.payload.is_some() => {
                    (self.setting("payload"), self.template(part))
                }
                Some(column) if Some(column) != advice::payload_column(row) => {
                    let setting =
                        format!("tables[{}.{}].columns.payload", row.shape.schema, row.shape.table);
                    (setting, Some(advice::quoted(column)))
                }
                Some(_) if self.route.message.value.is_none() => {
                    (self.setting("converters.value"), None)
                }
                _ => (self.setting("value"), value.and_then(|value| advice::envelope(row, value))),
            },
            _ => (self.setting(&part.setting()), self.template(part)),
        }
    }

    fn partition(&self, key: Option<&Difference>) -> Option<Difference> {
        let WholeRecord { partition, key: their_key, .. } = self.theirs;
        let of_key = |key: &[u8]| self.logs.partition_of(self.topic, key);
        let hashed = their_key.as_deref().map(of_key);
        let ours = match (self.has_row, self.ours.partition) {
            (true, Some(partition)) => partition,
            // Records without a key have no fixed partition.
            (true, None) => {
                hashed.map(|_| of_key(self.ours.key.as_ref().unwrap_or(&self.ours.id)))?
            }
            (false, Some(_)) => return None,
            (false, None) => hashed?,
        };
        if ours == *partition {
            return None;
        }
        let (message, setting, fix) = match (self.ours.partition, key) {
            (None, Some(key)) if hashed == Some(*partition) => (
                "the different key selects another partition",
                key.setting.clone(),
                key.fix.clone(),
            ),
            (configured, _) => {
                let column = advice::column(&self.ours.event, partition.to_string().as_bytes());
                let message = match configured {
                    Some(_) => "the partition column selects another partition than Debezium did",
                    None => {
                        "Debezium did not select the partition by the key's hash: the connector has a partition column \
                             or a custom partitioner, or partitions were added later"
                    }
                };
                (
                    message,
                    self.setting("partition"),
                    column.filter(|_| self.has_row).map(advice::quoted),
                )
            }
        };
        Some(Difference { part: "partition", message: message.to_owned(), setting, fix })
    }

    fn looks_like_envelope(&self) -> bool {
        self.their(Part::Value).and_then(members).is_some_and(|it| it.contains_key("payload"))
    }

    fn template(&self, part: Part<'_>) -> Option<String> {
        match self.their(part) {
            // An empty key of ours comes from one row's value, and says nothing about the other rows.
            None if part == Part::Key && self.ours.key.as_deref() != Some(b"") => {
                Some("null".to_owned())
            }
            theirs => advice::template(&self.ours.event, theirs.filter(|_| self.has_row)?),
        }
    }

    fn their(&self, part: Part<'_>) -> Option<&'p [u8]> {
        match part {
            Part::Key => self.theirs.key.as_deref(),
            Part::Header(name) => self.theirs.header(name).flatten(),
            Part::Value => self.theirs.value.as_deref(),
        }
    }

    fn setting(&self, name: &str) -> String {
        format!("routes[{}].{name}", self.index)
    }
}

impl Part<'_> {
    fn of(self, event: &RoutedEvent) -> Option<&[u8]> {
        match self {
            Self::Key => event.key.as_deref(),
            Self::Header(name) => {
                event.headers.iter().filter(|it| it.0 == name).last()?.1.map(|it| &**it)
            }
            Self::Value => event.value.as_deref(),
        }
    }

    fn word(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Header(_) => "header",
            Self::Value => "value",
        }
    }

    fn name(self) -> String {
        match self {
            Self::Header(name) => format!("header `{name}`"),
            _ => format!("the {}", self.word()),
        }
    }

    fn setting(self) -> String {
        match self {
            Self::Header(name) => format!("headers.{name}"),
            _ => self.word().to_owned(),
        }
    }
}
