//! One route for the rows of one table: what it takes, and where that goes.

use std::collections::BTreeMap;

use super::key::{Meaning, OrderingKey};
use crate::config::{
    Config, MatchConfig, RouteConfig, SinkConfig, TargetConfig, TemplatePart, TemplateText,
};

#[derive(Debug)]
pub(super) struct TableRoute<'a> {
    pub(super) number: usize,
    pub(super) config: &'a RouteConfig,
    /// What keeps the order of the events: the sink, and for Kafka the topic. Topics are equal where
    /// their templates are.
    pub(super) destination: (usize, Option<String>),
    /// What it chooses by among events of one ordering key; `None` where it takes all of them.
    pub(super) partial_by: Option<&'a str>,
    /// Conditions on parts of the ordering key, by what they look at.
    on_key: BTreeMap<String, &'a MatchConfig>,
    /// What the route's events have in common.
    pinned: BTreeMap<String, String>,
}

impl<'a> TableRoute<'a> {
    /// `None` where the route takes no event of the key's table.
    pub(super) fn new(
        config: &Config,
        key: &OrderingKey<'_>,
        number: usize,
        route: &'a RouteConfig,
    ) -> Option<Self> {
        let mut on_key = BTreeMap::new();
        let mut pinned = BTreeMap::new();
        let mut partial_by = None;
        for condition in &route.matches {
            let meaning = key.meaning(&condition.column);
            let is_of_key = key.holds(&meaning);
            match meaning {
                Meaning::Fixed(text) if !condition.accepts.accepts(text.as_bytes()) => return None,
                Meaning::Fixed(_) => {}
                Meaning::Varying(name) => {
                    if let Some([text]) = texts(&condition.accepts) {
                        pinned.insert(name.clone(), text.clone());
                    }
                    if is_of_key {
                        on_key.insert(name, &condition.accepts);
                    } else {
                        partial_by.get_or_insert(condition.column.as_str());
                    }
                }
            }
        }
        let destination = (route.sink, None);
        let mut route = Self { number, config: route, destination, partial_by, on_key, pinned };
        if let (TargetConfig::Topic { topic, .. }, Some((_, SinkConfig::Kafka(_)))) =
            (&route.config.target, config.sinks.get(route.config.sink))
        {
            route.destination.1 = Some(route.canonical(key, topic));
        }
        Some(route)
    }

    /// What goes nowhere has no order.
    pub(super) fn drops(&self) -> bool {
        matches!(self.config.target, TargetConfig::Nowhere)
    }

    /// Whether an ordering key may be in both, as far as conditions on its parts show.
    pub(super) fn shares_a_key(&self, other: &Self) -> bool {
        self.on_key.iter().all(|(name, ours)| {
            let Some(theirs) = other.on_key.get(name) else { return true };
            match (texts(ours), texts(theirs)) {
                (Some(texts), _) => texts.iter().any(|text| theirs.accepts(text.as_bytes())),
                (None, Some(texts)) => texts.iter().any(|text| ours.accepts(text.as_bytes())),
                // Whether two patterns meet cannot be known.
                (None, None) => true,
            }
        })
    }

    /// Whether it takes every event of all keys that are in both others.
    pub(super) fn covers(&self, first: &Self, second: &Self) -> bool {
        self.partial_by.is_none()
            && self.on_key.iter().all(|(name, ours)| {
                let conditions: Vec<&MatchConfig> =
                    [first, second].iter().filter_map(|it| it.on_key.get(name).copied()).collect();
                conditions.iter().any(|theirs| match (theirs, texts(theirs)) {
                    (_, Some(texts)) => texts
                        .iter()
                        .filter(|text| conditions.iter().all(|it| it.accepts(text.as_bytes())))
                        .all(|text| ours.accepts(text.as_bytes())),
                    (MatchConfig::Regex(theirs), None) => {
                        matches!(ours, MatchConfig::Regex(ours) if ours.as_str() == theirs.as_str())
                    }
                    (_, None) => false,
                })
            })
    }

    /// The first name in `text` whose value may change within an ordering key.
    pub(super) fn unsteady<'t>(
        &self,
        key: &OrderingKey<'_>,
        text: &'t TemplateText,
    ) -> Option<&'t str> {
        text.parts.iter().find_map(|part| match part {
            TemplatePart::Placeholder(name, _) if !key.holds(&self.meaning(key, name)) => {
                Some(name.as_str())
            }
            _ => None,
        })
    }

    /// `text` with what is known of its names, so that equal ones give equal topics.
    fn canonical(&self, key: &OrderingKey<'_>, text: &TemplateText) -> String {
        let from = write(text, |name, filters| match self.meaning(key, name) {
            Meaning::Fixed(text) => text + filters,
            Meaning::Varying(name) => format!("${{{name}{filters}}}"),
        });
        text.rename.as_ref().map_or_else(|| from.clone(), |rename| format!("{from} {rename:?}"))
    }

    /// What `name` stands for in the route's events.
    fn meaning(&self, key: &OrderingKey<'_>, name: &str) -> Meaning {
        let meaning = key.meaning(name);
        let Meaning::Varying(name) = &meaning else { return meaning };
        self.pinned.get(name).cloned().map_or(meaning, Meaning::Fixed)
    }

    pub(super) fn describe(&self) -> String {
        let (kind, name) = match &self.config.target {
            TargetConfig::Topic { topic, rules, .. } => (rules.word, topic),
            TargetConfig::Exchange { exchange, .. } => ("exchange", exchange),
            TargetConfig::Nowhere => return format!("route {} (`drop`)", self.number),
        };
        format!("route {} ({kind} `{}`)", self.number, show(name))
    }
}

/// The texts that a condition takes, where they can be counted.
fn texts(condition: &MatchConfig) -> Option<&[String]> {
    match condition {
        MatchConfig::Texts(texts) => Some(texts),
        MatchConfig::Regex(_) => None,
    }
}

/// A template as it stands in the file.
pub(super) fn show(text: &TemplateText) -> String {
    write(text, |name, filters| format!("${{{name}{filters}}}"))
}

fn write(text: &TemplateText, placeholder: impl Fn(&str, &str) -> String) -> String {
    let part = |part: &TemplatePart| match part {
        TemplatePart::Literal(text) => text.replace('$', "$$"),
        TemplatePart::Placeholder(name, filters) => {
            let filters: String = filters.iter().map(|it| format!("|{}", it.name())).collect();
            placeholder(name, &filters)
        }
    };
    text.parts.iter().map(part).collect()
}
