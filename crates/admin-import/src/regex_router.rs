//! Reads Kafka Connect's RegexRouter transform, which renames topics. `pgoutbox import` converts it
//! to the `regex` and `replace` settings of a route's destination, which have the same meaning.

use super::connector::DebeziumConnector;

const MAX_REGEX_BYTES: usize = 4096;

#[derive(Debug)]
pub(super) struct RegexRouter<'a> {
    /// The transform's name in the connector's `transforms` list.
    pub(super) name: &'a str,
    pub(super) regex: &'a str,
    pub(super) replacement: &'a str,
}

impl<'a> RegexRouter<'a> {
    /// Reads the transform `name`. Returns `None` if it is not a complete RegexRouter, if it has a
    /// predicate, or if its regular expression is too long or contains a `${…}` reference.
    pub(super) fn of(connector: &'a DebeziumConnector, name: &'a str) -> Option<Self> {
        let get = |option: &str| {
            connector.get(&format!("transforms.{name}.{option}")).map(|it| it.value.as_str())
        };
        let is_regex_router = matches!(
            get("type")?,
            "org.apache.kafka.connect.transforms.RegexRouter" | "RegexRouter"
        );
        if !is_regex_router || get("predicate").is_some() {
            return None;
        }
        let regex =
            get("regex").filter(|regex| regex.len() <= MAX_REGEX_BYTES && !regex.contains("${"))?;
        Some(Self { name, regex, replacement: get("replacement")? })
    }
}
