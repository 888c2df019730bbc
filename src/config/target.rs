//! Where a route leads within its sink, and where events go that their destination has refused for good.

use std::sync::Arc;

use super::TemplatePart;
use super::field::{Field, Fields};
use super::sink::DESTINATION_KEYS;
use super::{ConfigError, NameRules, Rename, SinkConfig, TemplateText};

#[derive(Clone, Debug)]
pub enum TargetConfig {
    /// A destination with one name: a topic, subject or path.
    Topic { topic: TemplateText, key: Option<TemplateText>, rules: &'static NameRules },
    /// RabbitMQ; the empty exchange is the default exchange.
    Exchange { exchange: TemplateText, routing_key: TemplateText },
    /// `drop: true`: nobody wants these events.
    Nowhere,
}

impl TargetConfig {
    /// Whether events of the route may go to different places.
    pub fn depends_on_events(&self) -> bool {
        match self {
            Self::Topic { topic, .. } => topic.literal().is_none(),
            Self::Exchange { exchange, routing_key } => {
                exchange.literal().is_none() || routing_key.literal().is_none()
            }
            Self::Nowhere => false,
        }
    }

    /// The template of the topic, path or exchange without its query, if it has a placeholder for a key or an ID.
    pub fn template_with_id(&self) -> Option<String> {
        let (template, key) = match self {
            Self::Topic { topic, key, .. } => (topic, key.as_ref()),
            Self::Exchange { exchange, .. } => (exchange, None),
            Self::Nowhere => return None,
        };
        let is_id = |name: &str| {
            let last_word = name.rsplit(['_', '.']).next().unwrap_or_default().to_lowercase();
            ["id", "uuid", "key", "aggregateid", "@lsn", "@xid"].contains(&&*last_word)
                || name.ends_with("Id")
                || key.is_some_and(|it| it.names().eq([name]))
        };
        let mut text = String::new();
        let mut has_id = false;
        for part in &template.parts {
            match part {
                TemplatePart::Literal(literal) => text += literal,
                TemplatePart::Placeholder(name, _) if !text.contains('?') => {
                    has_id |= is_id(name);
                    text.extend(["${", name, "}"]);
                }
                TemplatePart::Placeholder(..) => {}
            }
        }
        text.truncate(text.find('?').unwrap_or(text.len()));
        has_id.then_some(text)
    }

    /// Every template in it, and whether that decides where an event goes.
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

/// `default` is the topic or the exchange. The other defaults are EventRouter's and Debezium Server's.
pub(super) fn target(
    fields: &Fields<'_>,
    of: &str,
    sink: &SinkConfig,
    default: &'static str,
) -> Result<TargetConfig, ConfigError> {
    match sink.name_rules() {
        Some(rules) => {
            match rules.has_key {
                true => refuse_others(fields, of, &[rules.word, "key"], &["partition"])?,
                false => refuse_others(fields, of, &[rules.word], &[])?,
            }
            let topic = fields.read_or(rules.word, rules.default.unwrap_or(default), rules.read)?;
            let key =
                if rules.has_key { fields.read_or("key", "${aggregate_id}", key)? } else { None };
            Ok(TargetConfig::Topic { topic, key, rules })
        }
        None => {
            refuse_others(fields, of, &["exchange", "routing_key"], &["unroutable"])?;
            let exchange = fields.read_or("exchange", default, name)?;
            let routing_key = fields.read("routing_key", name)?.unwrap_or_default();
            exchange_target(fields, exchange, routing_key)
        }
    }
}

/// Where dead letters of a route to `target` go: with the same key, and by default with the same routing key.
pub(super) fn dead_letter(
    field: &Field<'_>,
    of: &str,
    target: &TargetConfig,
) -> Result<TargetConfig, ConfigError> {
    let fields = field.fields(&DESTINATION_KEYS)?;
    match target {
        TargetConfig::Topic { key, rules, .. } => {
            refuse_others(&fields, of, &[rules.word], &[])?;
            let topic = (rules.read)(fields.need(rules.word)?)?;
            Ok(TargetConfig::Topic { topic, key: key.clone(), rules })
        }
        TargetConfig::Exchange { routing_key, .. } => {
            refuse_others(&fields, of, &["exchange", "routing_key"], &[])?;
            let exchange = name(fields.need("exchange")?)?;
            let own = fields.read("routing_key", name)?;
            exchange_target(&fields, exchange, own.unwrap_or_else(|| routing_key.clone()))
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
        let must = "is the default exchange, which requires a queue name as `routing_key`";
        return Err(fields.need("exchange")?.invalid(must));
    }
    Ok(TargetConfig::Exchange { exchange, routing_key })
}

/// `null` sends events without a key.
fn key(field: &Field<'_>) -> Result<Option<TemplateText>, ConfigError> {
    (!field.is_null()).then(|| field.template()).transpose()
}

/// A template, or what a regular expression makes of one.
pub(super) fn name(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    if !field.is_map() {
        return field.template();
    }
    let fields = field.fields(&["from", "regex", "replace"])?;
    let from = fields.read_or("from", "${aggregate_type}", Field::template)?;
    let rename = Some(Arc::new(Rename::read(&fields)?));
    Ok(TemplateText { rename, location: field.location, ..from })
}

/// Fails at the first key that belongs to another kind of sink.
fn refuse_others(
    fields: &Fields<'_>,
    sink: &str,
    own: &[&str],
    options: &[&str],
) -> Result<(), ConfigError> {
    let keys = DESTINATION_KEYS.into_iter().chain(["key", "partition", "unroutable"]);
    let mut others = keys.filter(|key| !own.contains(key) && !options.contains(key));
    match others.find_map(|key| Some((key, fields.get(key)?))) {
        Some((key, field)) => {
            let takes = own.join("` and `");
            let message = format!("`{key}` does not apply to sink `{sink}`, which takes `{takes}`");
            Err(ConfigError::invalid(field.key_location, message))
        }
        None => Ok(()),
    }
}
