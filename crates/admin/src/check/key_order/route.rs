//! Analyzes one route for the rows of one table: which ordering keys it matches, and where it sends
//! their events.

use std::collections::BTreeMap;

use pgoutbox_config::{Config, MatchConfig, RouteConfig, TargetConfig, TemplatePart, TemplateText};

use super::key::{OrderingKey, ResolvedName};

/// A route as it applies to the rows of one table.
#[derive(Debug)]
pub(super) struct TableRoute<'a> {
    /// The route's position in the configuration, starting at 1.
    pub(super) number: usize,
    pub(super) config: &'a RouteConfig,
    /// The scope within which events stay in order: the index of the sink, and for Kafka and FIFO
    /// destinations the canonical template of the topic. Two routes have the same topic if
    /// these templates are equal.
    pub(super) destination: (usize, Option<String>),
    /// The route's first splitting column, or `None` if it matches whole keys.
    pub(super) splitting_column: Option<&'a str>,
    /// The route's conditions on parts of the ordering key, by resolved name.
    key_conditions: BTreeMap<String, &'a MatchConfig>,
    /// Maps a resolved name to its value, if the route's condition on it accepts a single value,
    /// as in `match: {region: eu}`.
    fixed_values: BTreeMap<String, String>,
}

impl<'a> TableRoute<'a> {
    /// Analyzes `route` for the table of `key`. Returns `None` if it can match no event of that
    /// table.
    pub(super) fn new(
        config: &Config,
        key: &OrderingKey<'_>,
        number: usize,
        route: &'a RouteConfig,
    ) -> Option<Self> {
        let mut key_conditions = BTreeMap::new();
        let mut fixed_values = BTreeMap::new();
        let mut splitting_column = None;
        for condition in &route.matches {
            let resolved = key.resolve(&condition.column);
            let is_key_part = key.determines(&resolved);
            let matcher = &condition.accepts;
            match resolved {
                // Every row of the table has this value, so the condition rejects either all rows
                // or none.
                ResolvedName::Fixed(text) if !matcher.accepts(text.as_bytes()) => {
                    return None;
                }
                ResolvedName::Fixed(_) => {}
                // The value may differ between rows, but is the same within one ordering key if
                // `is_key_part`.
                ResolvedName::Varying(name) => {
                    if let Some([text]) = listed_values(matcher) {
                        fixed_values.insert(name.clone(), text.clone());
                    }
                    if is_key_part {
                        key_conditions.insert(name, matcher);
                    } else {
                        splitting_column.get_or_insert(condition.column.as_str());
                    }
                }
            }
        }

        // The topic is filled in below, because rendering it needs the route's fixed values.
        let destination = (route.sink, None);
        let mut route = Self {
            number,
            config: route,
            destination,
            splitting_column,
            key_conditions,
            fixed_values,
        };
        if let TargetConfig::Topic { topic, .. } = &route.config.target
            && let Some((_, sink)) = config.sinks.get(route.config.sink)
            && sink.orders_by_message_key(topic)
        {
            let canonical_topic = route.canonical_template(key, topic);
            route.destination = (route.config.sink, Some(canonical_topic));
        }
        Some(route)
    }

    /// Whether the route sends its events to a Kafka topic, or to a queue or topic that may be
    /// FIFO.
    pub(super) fn orders_by_message_key(&self) -> bool {
        let (_, topic) = &self.destination;
        topic.is_some()
    }

    /// Whether the route discards its events, which then have no order to lose.
    pub(super) fn drops_events(&self) -> bool {
        matches!(self.config.target, TargetConfig::Nowhere)
    }

    /// Whether some ordering key may satisfy the key conditions of both routes.
    pub(super) fn may_share_a_key(&self, other: &Self) -> bool {
        self.key_conditions.iter().all(|(name, ours)| {
            let Some(theirs) = other.key_conditions.get(name) else { return true };
            match (listed_values(ours), listed_values(theirs)) {
                (Some(texts), _) => texts.iter().any(|text| theirs.accepts(text.as_bytes())),
                (None, Some(texts)) => texts.iter().any(|text| ours.accepts(text.as_bytes())),
                // Two regular expressions are assumed to overlap.
                (None, None) => true,
            }
        })
    }

    /// Whether this route certainly matches every event of the keys that both `first` and `second`
    /// match.
    pub(super) fn covers_shared_keys(&self, first: &Self, second: &Self) -> bool {
        if self.splitting_column.is_some() {
            return false;
        }
        self.key_conditions.iter().all(|(name, ours)| {
            let theirs: Vec<&MatchConfig> = [first, second]
                .iter()
                .filter_map(|route| route.key_conditions.get(name).copied())
                .collect();
            is_implied_by(ours, &theirs)
        })
    }

    /// Returns the first varying placeholder in `text`.
    pub(super) fn varying_placeholder<'t>(
        &self,
        key: &OrderingKey<'_>,
        text: &'t TemplateText,
    ) -> Option<&'t str> {
        text.parts.iter().find_map(|part| match part {
            TemplatePart::Placeholder(name, _) if !key.determines(&self.resolve(key, name)) => {
                Some(name.as_str())
            }
            _ => None,
        })
    }

    /// Renders the template `text` with its names resolved and fixed values filled in, so that two
    /// spellings of the same topic compare equal. The result is only for comparison.
    fn canonical_template(&self, key: &OrderingKey<'_>, text: &TemplateText) -> String {
        let rendered = render_template(text, |name, filters| match self.resolve(key, name) {
            // A placeholder's filters transform its value. Their names are appended, so that
            // different filters compare unequal.
            ResolvedName::Fixed(text) => text + filters,
            ResolvedName::Varying(name) => format!("${{{name}{filters}}}"),
        });
        // A regular expression that renames the result makes it a different topic.
        match &text.rename {
            Some(rename) => format!("{rendered} {rename:?}"),
            None => rendered,
        }
    }

    /// Resolves `name` for the events of this route, whose conditions may fix its value.
    pub(super) fn resolve(&self, key: &OrderingKey<'_>, name: &str) -> ResolvedName {
        let resolved = key.resolve(name);
        let ResolvedName::Varying(name) = &resolved else { return resolved };
        self.fixed_values.get(name).cloned().map_or(resolved, ResolvedName::Fixed)
    }

    /// Names the route for a message, such as "route 2 (topic `orders`)", with the sink's own word
    /// for a topic.
    pub(super) fn describe(&self) -> String {
        let (kind, name) = match &self.config.target {
            TargetConfig::Topic { topic, rules, .. } => (rules.word, topic),
            TargetConfig::Exchange { exchange, .. } => ("exchange", exchange),
            TargetConfig::Nowhere => return format!("route {} (`drop`)", self.number),
        };
        format!("route {} ({kind} `{}`)", self.number, show_template(name))
    }
}

/// Whether `condition` certainly accepts every value that all of `premises` accept.
fn is_implied_by(condition: &MatchConfig, premises: &[&MatchConfig]) -> bool {
    let all_premises_accept =
        |text: &str| premises.iter().all(|premise| premise.accepts(text.as_bytes()));
    // One premise is enough for the proof: if it lists its values, then every value that all
    // premises accept is in that list.
    premises.iter().any(|premise| match premise {
        MatchConfig::Texts(texts) => {
            let mut common_values = texts.iter().filter(|text| all_premises_accept(text.as_str()));
            common_values.all(|text| condition.accepts(text.as_bytes()))
        }
        // The values of a regular expression cannot be listed, so only an identical one is known to
        // accept them.
        MatchConfig::Regex(regex) => {
            matches!(condition, MatchConfig::Regex(own) if own.as_str() == regex.as_str())
        }
    })
}

/// Returns the values that `condition` accepts, or `None` if it is a regular expression.
fn listed_values(condition: &MatchConfig) -> Option<&[String]> {
    match condition {
        MatchConfig::Texts(texts) => Some(texts),
        MatchConfig::Regex(_) => None,
    }
}

/// Formats a template as it is written in the configuration file.
pub(super) fn show_template(text: &TemplateText) -> String {
    render_template(text, |name, filters| format!("${{{name}{filters}}}"))
}

/// Renders a template. `placeholder` formats each placeholder from its name and its filters, which
/// are given as `|a|b`.
fn render_template(text: &TemplateText, placeholder: impl Fn(&str, &str) -> String) -> String {
    let part = |part: &TemplatePart| match part {
        TemplatePart::Literal(text) => text.replace('$', "$$"),
        TemplatePart::Placeholder(name, filters) => {
            let filters: String = filters.iter().map(|it| format!("|{}", it.name())).collect();
            placeholder(name, &filters)
        }
    };
    text.parts.iter().map(part).collect()
}
