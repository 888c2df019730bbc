//! Parses the target of a route and of its `dead_letter` setting.
//!
//! A target's settings depend on the kind of sink, and a setting for another kind is an error.

use std::sync::Arc;

use super::TemplatePart;
use super::addressing::DefaultName;
use super::field::{Field, Fields};
use super::sink::DESTINATION_KEYS;
use super::{ConfigError, NameRules, Rename, SinkConfig, TemplateText};

/// Where a route sends events within its sink.
#[derive(Clone, Debug)]
pub enum TargetConfig {
    /// A destination with one name, such as a Kafka topic, an SQS queue or an HTTP path. `key` is
    /// the template of the message key, if messages have one, and `rules` says which
    /// destination names the sink accepts.
    Topic { topic: TemplateText, key: Option<TemplateText>, rules: &'static NameRules },
    /// A RabbitMQ exchange and routing key. The empty exchange name selects the default exchange.
    Exchange { exchange: TemplateText, routing_key: TemplateText },
    /// The route has `drop: true`, and discards its events.
    Nowhere,
}

impl TargetConfig {
    /// Returns whether the destination can differ from one event to the next.
    pub fn depends_on_events(&self) -> bool {
        match self {
            Self::Topic { topic, .. } => topic.literal().is_none(),
            Self::Exchange { exchange, routing_key } => {
                exchange.literal().is_none() || routing_key.literal().is_none()
            }
            Self::Nowhere => false,
        }
    }

    /// Returns the text of the destination's template if one of its placeholders looks like a key
    /// or an ID, as in `/orders/${order_id}`. The query string of an HTTP path is ignored and
    /// left out.
    ///
    /// A tracing span is normally named after its destination. With an ID in the destination, there
    /// would be no bound on the number of span names, so such spans are named after this text
    /// instead.
    pub fn template_with_id(&self) -> Option<String> {
        let (template, key) = match self {
            Self::Topic { topic, key, .. } => (topic, key.as_ref()),
            Self::Exchange { exchange, .. } => (exchange, None),
            Self::Nowhere => return None,
        };

        let is_id = |name: &str| {
            let last_word = name.rsplit(['_', '.']).next().unwrap_or_default().to_lowercase();
            // `aggregateid` is Debezium's column name. `@lsn` and `@xid` are placeholders for the
            // event's LSN and transaction ID.
            let has_id_suffix = ["id", "uuid", "key", "aggregateid", "@lsn", "@xid"]
                .contains(&&*last_word)
                || name.ends_with("Id");
            // If the message key is built from a single column, that column counts as an ID,
            // whatever its name.
            let is_only_key_column = key.is_some_and(|key| key.column_names().eq([name]));
            has_id_suffix || is_only_key_column
        };

        let mut text = String::new();
        let mut has_id = false;
        for part in &template.parts {
            match part {
                TemplatePart::Literal(literal) => text += literal,
                TemplatePart::Placeholder(name, _) if !text.contains('?') => {
                    if is_id(name) {
                        has_id = true;
                    }
                    text.extend(["${", name, "}"]);
                }
                // This placeholder is part of the URL query.
                TemplatePart::Placeholder(..) => {}
            }
        }
        let query_start = text.find('?').unwrap_or(text.len());
        text.truncate(query_start);
        has_id.then_some(text)
    }

    /// Returns every template of the target, with `true` if it determines the destination, and
    /// `false` if it is the message key.
    pub fn templates(&self) -> Vec<(&TemplateText, bool)> {
        match self {
            Self::Topic { topic, key, .. } => {
                [(topic, true)].into_iter().chain(key.iter().map(|key| (key, false))).collect()
            }
            Self::Exchange { exchange, routing_key } => vec![(exchange, true), (routing_key, true)],
            Self::Nowhere => Vec::new(),
        }
    }
}

/// Parses the target from the `fields` of a route to `sink`.
///
/// `default_destination` is the template of the topic or exchange if neither the route nor the kind
/// of sink has one. The other defaults match those of Debezium's EventRouter and of Debezium
/// Server.
pub(super) fn parse_target(
    fields: &Fields<'_>,
    sink_name: &str,
    sink: &SinkConfig,
    default_destination: &'static str,
) -> Result<TargetConfig, ConfigError> {
    match sink.name_rules() {
        Some(rules) => {
            // This is `topic`, `queue`, `subject` or `path`.
            let destination_setting = rules.word;
            let mut main_keys = vec![destination_setting];
            if rules.has_key {
                main_keys.push("key");
            }
            let optional_keys: &[&str] = if rules.has_partitions { &["partition"] } else { &[] };
            reject_keys_of_other_sinks(fields, sink_name, &main_keys, optional_keys)?;

            let default_topic = match rules.default {
                DefaultName::OfSource => default_destination,
                DefaultName::Template(template) => template,
                // The route names its destination, so this default is normally unused. It only lets
                // an inspection continue if that name is invalid.
                DefaultName::Required if fields.get(destination_setting).is_some() => "unset",
                DefaultName::Required => {
                    return Err(fields.field.invalid(&format!(
                        "needs `{destination_setting}`, because sink `{sink_name}` has no default"
                    )));
                }
            };
            let parse_destination = rules.read;
            let topic = fields.read_or(destination_setting, default_topic, parse_destination)?;
            let key = if rules.has_key {
                fields.read_or("key", "${aggregate_id}", parse_message_key)?
            } else {
                None
            };
            Ok(TargetConfig::Topic { topic, key, rules })
        }
        // The sink is RabbitMQ, which has an exchange and a routing key instead of a single name.
        None => {
            reject_keys_of_other_sinks(
                fields,
                sink_name,
                &["exchange", "routing_key"],
                &["unroutable"],
            )?;
            let exchange =
                fields.read_or("exchange", default_destination, parse_destination_name)?;
            let routing_key =
                fields.read("routing_key", parse_destination_name)?.unwrap_or_default();
            exchange_target(fields, exchange, routing_key)
        }
    }
}

/// Parses the `dead_letter` setting of a route whose own target is `target`. Dead letters keep the
/// route's message key, and by default its routing key.
pub(super) fn parse_dead_letter_target(
    field: &Field<'_>,
    sink_name: &str,
    target: &TargetConfig,
) -> Result<TargetConfig, ConfigError> {
    let fields = field.map_with_keys(&DESTINATION_KEYS)?;
    match target {
        TargetConfig::Topic { key, rules, .. } => {
            let destination_setting = rules.word;
            let parse_destination = rules.read;
            reject_keys_of_other_sinks(&fields, sink_name, &[destination_setting], &[])?;
            let topic = parse_destination(fields.need(destination_setting)?)?;
            Ok(TargetConfig::Topic { topic, key: key.clone(), rules })
        }
        TargetConfig::Exchange { routing_key, .. } => {
            reject_keys_of_other_sinks(&fields, sink_name, &["exchange", "routing_key"], &[])?;
            let exchange = parse_destination_name(fields.need("exchange")?)?;
            let routing_key_override = fields.read("routing_key", parse_destination_name)?;
            exchange_target(
                &fields,
                exchange,
                routing_key_override.unwrap_or_else(|| routing_key.clone()),
            )
        }
        TargetConfig::Nowhere => Ok(TargetConfig::Nowhere),
    }
}

fn exchange_target(
    fields: &Fields<'_>,
    exchange: TemplateText,
    routing_key: TemplateText,
) -> Result<TargetConfig, ConfigError> {
    exchange.check_amqp("exchange")?;
    routing_key.check_amqp("routing key")?;
    if exchange.parts.is_empty() && routing_key.parts.is_empty() {
        let message = "is the default exchange, which requires a queue name as `routing_key`";
        return Err(fields.need("exchange")?.invalid(message));
    }
    Ok(TargetConfig::Exchange { exchange, routing_key })
}

/// Parses the template of the message key. Returns `None` for `null`, which sends events without a
/// key.
fn parse_message_key(field: &Field<'_>) -> Result<Option<TemplateText>, ConfigError> {
    if field.is_null()? {
        return Ok(None);
    }
    // An unset variable can also leave `""`, which would give every event the same, empty key.
    let key = field.template()?;
    let is_blank =
        |part: &TemplatePart| matches!(part, TemplatePart::Literal(text) if text.trim().is_empty());
    if key.parts.iter().all(is_blank) {
        return Err(field.blank_error());
    }
    Ok(Some(key))
}

/// Parses a destination name. It is either a template, or a map that rewrites the result of the
/// template `from` with `regex` and `replace`.
pub(super) fn parse_destination_name(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    if !field.is_map() {
        return field.template();
    }
    let fields = field.map_with_keys(&["from", "regex", "replace"])?;
    let from = fields.read_or("from", "${aggregate_type}", Field::template)?;
    let rename = Some(Arc::new(Rename::read(&fields)?));
    Ok(TemplateText { rename, location: field.location, ..from })
}

/// Fails if `fields` has a setting that belongs to another kind of sink. This sink accepts
/// `main_keys`, which the error lists, and `optional_keys`.
fn reject_keys_of_other_sinks(
    fields: &Fields<'_>,
    sink: &str,
    main_keys: &[&str],
    optional_keys: &[&str],
) -> Result<(), ConfigError> {
    let keys = DESTINATION_KEYS.into_iter().chain(["key", "partition", "unroutable"]);
    let mut others = keys.filter(|key| !main_keys.contains(key) && !optional_keys.contains(key));
    match others.find_map(|key| Some((key, fields.get(key)?))) {
        Some((key, field)) => {
            let takes = main_keys.join("` and `");
            let message = format!("`{key}` does not apply to sink `{sink}`, which takes `{takes}`");
            Err(ConfigError::invalid(field.key_location, message))
        }
        None => Ok(()),
    }
}
