//! Computes an event's destination and message key from its route's target, which has the templates
//! for a topic and a key, or for a RabbitMQ exchange and a routing key. An SQS queue, a NATS
//! subject or an HTTP path also counts as a topic here.
//!
//! A name that depends on the row is validated and then cached, so that the events of a destination
//! share one allocation.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_config::{
    ConvertersConfig, MAX_AMQP_NAME_BYTES, NameRules, Rename, TargetConfig, TemplateText,
};
use pgoutbox_outbox::Shape;
use pgoutbox_schema::RecordPart;

use super::Destination;
use super::connect::Encoder;
use super::error::RoutingError;
use super::row::Row;
use super::template::Template;

/// The name cache is cleared when it reaches this size. A route that keeps producing new names
/// gains nothing from a cache.
const MAX_CACHED_NAMES: usize = 4096;

/// A route's target, with its columns resolved for one shape. A topic without a `key` gets messages
/// with a null key.
#[derive(Debug)]
pub(super) enum Target {
    Topic { topic: NameTemplate, key: Option<Encoder> },
    Exchange { exchange: NameTemplate, routing_key: NameTemplate },
}

impl Target {
    /// Resolves the columns that `config` refers to in `shape`. Returns `None` for a route that
    /// drops its events. `converters` are the route's Kafka Connect encodings, which here apply
    /// to the message key.
    pub(super) fn bind(
        config: &TargetConfig,
        converters: &ConvertersConfig,
        shape: &Shape,
    ) -> Option<Self> {
        match config {
            TargetConfig::Topic { topic, key, rules } => Some(Self::Topic {
                topic: NameTemplate::bind(NameKind::Topic(rules), topic, shape),
                key: key.as_ref().map(|key| {
                    let bytes_bypass_converter = converters.raw_bytes.contains(&RecordPart::Key);
                    Encoder::bind(key, converters.key, converters, shape)
                        .with_raw_bytes(bytes_bypass_converter)
                }),
            }),
            TargetConfig::Exchange { exchange, routing_key } => Some(Self::Exchange {
                exchange: NameTemplate::bind(NameKind::Exchange, exchange, shape),
                routing_key: NameTemplate::bind(NameKind::RoutingKey, routing_key, shape),
            }),
            TargetConfig::Nowhere => None,
        }
    }

    /// Returns the destination of `row`. Fails if a name is invalid, or needs a value that is NULL
    /// or unreadable.
    pub(super) fn destination(
        &self,
        row: &Row<'_>,
        name_cache: &mut NameCache,
    ) -> Result<Destination, RoutingError> {
        match self {
            Self::Topic { topic, .. } => Ok(Destination::Topic(name_cache.resolve(topic, row)?)),
            Self::Exchange { exchange, routing_key } => Ok(Destination::Exchange {
                exchange: name_cache.resolve(exchange, row)?,
                routing_key: name_cache.resolve(routing_key, row)?,
            }),
        }
    }

    /// Returns the message key of `row`, or `None` for a null key. A message for an exchange never
    /// has a key.
    pub(super) fn key(&self, row: &Row<'_>) -> Result<Option<Bytes>, RoutingError> {
        match self {
            Self::Topic { key: Some(key), .. } => key.encode(row),
            Self::Topic { key: None, .. } | Self::Exchange { .. } => Ok(None),
        }
    }
}

/// What a name is used for, which determines the rules that it must follow.
#[derive(Clone, Copy, Debug)]
pub(super) enum NameKind {
    /// A topic, an SQS queue, a NATS subject or an HTTP path, with its sink's rules for validating
    /// and escaping such names.
    Topic(&'static NameRules),
    Exchange,
    RoutingKey,
}

impl NameKind {
    /// Returns the noun for this kind of name in error messages.
    fn noun(self) -> &'static str {
        match self {
            Self::Topic(rules) => rules.word,
            Self::Exchange => "exchange",
            Self::RoutingKey => "routing key",
        }
    }

    /// Applies the regular expression replacement `rename` to `text`, if there is one. Returns the
    /// result if it is a valid name of this kind.
    fn rename_and_validate(
        self,
        text: &[u8],
        rename: Option<&Rename>,
    ) -> Result<Arc<str>, RoutingError> {
        let name = std::str::from_utf8(text);
        let name = name.map(|name| match rename {
            Some(rename) => rename.apply(name),
            None => Cow::Borrowed(name),
        });
        match (self, name) {
            (Self::Topic(rules), Ok(name)) if (rules.is_valid)(&name) => Ok(name.into()),
            (Self::Topic(rules), name) => {
                let name = name.unwrap_or_else(|_| String::from_utf8_lossy(text));
                Err(RoutingError::illegal_name(rules, &name))
            }
            (_, Ok(name)) if name.len() > MAX_AMQP_NAME_BYTES => {
                Err(RoutingError::NameTooLong(self.noun(), name.len()))
            }
            (_, Ok(name)) => Ok(name.into()),
            (_, Err(_)) => Err(RoutingError::NotUtf8(self.noun())),
        }
    }
}

/// Provides the name of a topic or an exchange, or a routing key.
#[derive(Debug)]
pub(super) enum NameTemplate {
    /// The name has no placeholders, and was validated with the configuration.
    Fixed(Arc<str>),
    /// The name is rendered from each row, and then optionally rewritten by the regular expression
    /// in `rename`.
    Dynamic { kind: NameKind, template: Template, rename: Option<Arc<Rename>> },
}

impl NameTemplate {
    fn bind(kind: NameKind, text: &TemplateText, shape: &Shape) -> Self {
        match text.literal() {
            Some(name) => Self::Fixed(name.into()),
            None => Self::Dynamic {
                kind,
                template: Template::bind(text, shape),
                rename: text.rename.clone(),
            },
        }
    }
}

/// Caches the valid names that were rendered so far, so that each is validated and allocated only
/// once.
#[derive(Debug, Default)]
pub(super) struct NameCache {
    /// The final names, after any regular expression replacement. A key is the rendered template,
    /// preceded by an ID of the replacement or the validation rules that apply to it.
    entries: foldhash::HashMap<Box<[u8]>, Arc<str>>,
    /// The reused buffer in which the key of each lookup is built.
    key_buffer: Vec<u8>,
}

impl NameCache {
    /// Renders `name` for `row`, and returns the valid name from the cache, to which it is added if
    /// it is new.
    fn resolve(&mut self, name: &NameTemplate, row: &Row<'_>) -> Result<Arc<str>, RoutingError> {
        let (kind, template, rename) = match name {
            NameTemplate::Fixed(name) => return Ok(Arc::clone(name)),
            NameTemplate::Dynamic { kind, template, rename } => (*kind, template, rename.as_ref()),
        };

        // The same text can give different names under different replacements, and may be valid for
        // only some brokers. The cache key therefore starts with an ID: the memory address
        // of the replacement or, without one, of the sink's rules. Neither ever moves.
        // Exchanges and routing keys have no `NameRules` and are validated alike, so they share the
        // ID 0.
        let rules = if let NameKind::Topic(rules) = kind { Some(rules) } else { None };
        let rules_id = match (rename, rules) {
            (Some(rename), _) => Arc::as_ptr(rename).addr(),
            (None, Some(rules)) => std::ptr::from_ref(rules).addr(),
            (None, None) => 0,
        };
        let key_prefix = rules_id.to_ne_bytes();
        self.key_buffer.clear();
        self.key_buffer.extend_from_slice(&key_prefix);
        // Some kinds of name, such as an HTTP path, need the row's values to be escaped.
        if let Some(rules) = rules
            && let Some(escape) = rules.escape
        {
            template.render_escaped(row, rules, escape, &mut self.key_buffer)?;
        } else {
            template.render(row, kind.noun(), &mut self.key_buffer)?;
        }

        if let Some(name) = self.entries.get(&*self.key_buffer) {
            return Ok(Arc::clone(name));
        }

        let text = self.key_buffer.get(key_prefix.len()..).unwrap_or_default();
        let name = match kind.rename_and_validate(text, rename.map(|rename| &**rename)) {
            Ok(name) => name,
            Err(error) => {
                // Free the buffer, because an invalid name may have made it very large.
                self.key_buffer = Vec::new();
                return Err(error);
            }
        };
        if self.entries.len() >= MAX_CACHED_NAMES {
            self.entries.clear();
        }
        self.entries.insert(self.key_buffer.as_slice().into(), Arc::clone(&name));
        Ok(name)
    }
}
