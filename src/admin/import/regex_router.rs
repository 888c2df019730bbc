//! Kafka Connect's RegexRouter, which has the same meaning as a destination's `regex` and `replace`.

use super::connector::DebeziumConnector;

#[derive(Debug)]
pub(super) struct RegexRouter<'a> {
    pub(super) name: &'a str,
    pub(super) regex: &'a str,
    pub(super) replacement: &'a str,
}

impl<'a> RegexRouter<'a> {
    /// `None` for another transform, or for one that depends on a predicate or variable.
    pub(super) fn of(connector: &'a DebeziumConnector, name: &'a str) -> Option<Self> {
        let get = |option: &str| {
            connector.get(&format!("transforms.{name}.{option}")).map(|it| it.value.as_str())
        };
        if !matches!(
            get("type")?,
            "org.apache.kafka.connect.transforms.RegexRouter" | "RegexRouter"
        ) || get("predicate").is_some()
        {
            return None;
        }
        let regex = get("regex").filter(|it| it.len() <= 4096 && !it.contains("${"))?;
        Some(Self { name, regex, replacement: get("replacement")? })
    }
}
