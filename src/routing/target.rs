//! Where a route leads: a topic with a message key, or an exchange with a routing key.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use super::Destination;
use super::connect::Encoder;
use super::obstacle::Obstacle;
use super::row::Row;
use super::template::Template;
use crate::config::{
    ConvertersConfig, MAX_AMQP_NAME, NameRules, Rename, TargetConfig, TemplateText,
};
use crate::outbox::Shape;
use crate::schema::RecordPart;

/// Names of one alphabet that are kept. When there are more, all are forgotten: a route that makes
/// names without end gains nothing from remembering them.
const MAX_CACHED: usize = 4096;

/// A route's target for rows of one shape.
#[derive(Debug)]
pub(super) enum Target {
    Topic { topic: Name, key: Option<Encoder> },
    Exchange { exchange: Name, routing_key: Name },
}

impl Target {
    /// `None` for a route that drops its events.
    pub(super) fn bind(
        config: &TargetConfig,
        converters: &ConvertersConfig,
        shape: &Shape,
    ) -> Option<Self> {
        match config {
            TargetConfig::Topic { topic, key, rules } => Some(Self::Topic {
                topic: Name::bind(NameOf::Topic(rules), topic, shape),
                key: key.as_ref().map(|key| {
                    Encoder::bind(key, converters.key, converters, shape)
                        .with_raw_bytes(converters.raw_bytes.contains(&RecordPart::Key))
                }),
            }),
            TargetConfig::Exchange { exchange, routing_key } => Some(Self::Exchange {
                exchange: Name::bind(NameOf::Exchange, exchange, shape),
                routing_key: Name::bind(NameOf::RoutingKey, routing_key, shape),
            }),
            TargetConfig::Nowhere => None,
        }
    }

    pub(super) fn destination(
        &self,
        row: &Row<'_>,
        names: &mut Names,
    ) -> Result<Destination, Obstacle> {
        match self {
            Self::Topic { topic, .. } => Ok(Destination::Topic(names.of(topic, row)?)),
            Self::Exchange { exchange, routing_key } => Ok(Destination::Exchange {
                exchange: names.of(exchange, row)?,
                routing_key: names.of(routing_key, row)?,
            }),
        }
    }

    /// The message key; an exchange's messages have none.
    pub(super) fn key(&self, row: &Row<'_>) -> Result<Option<Bytes>, Obstacle> {
        match self {
            Self::Topic { key: Some(key), .. } => key.encode(row),
            Self::Topic { key: None, .. } | Self::Exchange { .. } => Ok(None),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum NameOf {
    Topic(&'static NameRules),
    Exchange,
    RoutingKey,
}

impl NameOf {
    fn word(self) -> &'static str {
        match self {
            Self::Topic(rules) => rules.word,
            Self::Exchange => "exchange",
            Self::RoutingKey => "routing key",
        }
    }

    /// `text` as a name that a broker takes.
    fn check(self, text: &[u8], rename: Option<&Rename>) -> Result<Arc<str>, Obstacle> {
        let name = std::str::from_utf8(text);
        let name = name.map(|name| rename.map_or(Cow::Borrowed(name), |it| it.apply(name)));
        match (self, name) {
            (Self::Topic(rules), Ok(name)) if (rules.is_valid)(&name) => Ok(name.into()),
            (Self::Topic(rules), name) => {
                let name = name.unwrap_or_else(|_| String::from_utf8_lossy(text));
                Err(Obstacle::illegal_name(rules, &name))
            }
            (_, Ok(name)) if name.len() > MAX_AMQP_NAME => {
                Err(Obstacle::TooLong(self.word(), name.len()))
            }
            (_, Ok(name)) => Ok(name.into()),
            (_, Err(_)) => Err(Obstacle::NotText(self.word())),
        }
    }
}

#[derive(Debug)]
pub(super) enum Name {
    /// The same for every event, and checked by the configuration.
    Fixed(Arc<str>),
    /// From the row.
    Made { of: NameOf, template: Template, rename: Option<Arc<Rename>> },
}

impl Name {
    fn bind(of: NameOf, text: &TemplateText, shape: &Shape) -> Self {
        match text.literal() {
            Some(name) => Self::Fixed(name.into()),
            None => Self::Made {
                of,
                template: Template::bind(text, shape),
                rename: text.rename.clone(),
            },
        }
    }
}

/// The names made so far, each allocated once. Only legal ones get in.
#[derive(Debug, Default)]
pub(super) struct Names {
    /// By what they were made from: how, and then the text of the template.
    known: foldhash::HashMap<Box<[u8]>, Arc<str>>,
    from: Vec<u8>,
}

impl Names {
    /// The name that `row` gives.
    fn of(&mut self, name: &Name, row: &Row<'_>) -> Result<Arc<str>, Obstacle> {
        let (of, template, rename) = match name {
            Name::Fixed(name) => return Ok(Arc::clone(name)),
            Name::Made { of, template, rename } => (*of, template, rename.as_ref()),
        };
        // What is a name for one broker need not be one for another. The configuration stays where it is.
        let rules = if let NameOf::Topic(rules) = of { Some(rules) } else { None };
        let how = rename.map_or(rules.map_or(0, |it| std::ptr::from_ref(it).addr()), |it| {
            Arc::as_ptr(it).addr()
        });
        let how = how.to_ne_bytes();
        self.from.clear();
        self.from.extend_from_slice(&how);
        match rules.and_then(|it| Some((it, it.escape?))) {
            Some((rules, escape)) => template.render_escaped(row, rules, escape, &mut self.from)?,
            None => template.render(row, of.word(), &mut self.from)?,
        }
        if let Some(name) = self.known.get(&*self.from) {
            return Ok(Arc::clone(name));
        }
        let text = self.from.get(how.len()..).unwrap_or_default();
        let name = match of.check(text, rename.map(|rename| &**rename)) {
            Ok(name) => name,
            Err(obstacle) => {
                // What is too long must not keep its memory.
                self.from = Vec::new();
                return Err(obstacle);
            }
        };
        if self.known.len() >= MAX_CACHED {
            self.known.clear();
        }
        self.known.insert(self.from.as_slice().into(), Arc::clone(&name));
        Ok(name)
    }
}
