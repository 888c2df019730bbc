//! Finds settings that are valid but probably not what was meant, such as `key: aggregate_id`
//! instead of `key: ${aggregate_id}`. [`Config::warnings`] returns them for display. They never
//! keep a configuration from loading.

mod shadowing;

use super::{
    AvroConfig, ColumnConfig, Config, Location, RouteConfig, TargetConfig, TemplatePart,
    TemplateText,
};

/// The default column names of pgoutbox and of Debezium.
const DEFAULT_COLUMNS: [&str; 9] = [
    "id",
    "aggregate_type",
    "aggregate_id",
    "event_type",
    "payload",
    "created_at",
    "aggregatetype",
    "aggregateid",
    "type",
];

#[derive(Clone, Debug)]
pub struct ConfigWarning {
    /// The position in the file, or the default location if the warning is not about a single
    /// value.
    pub location: Location,
    pub message: String,
    pub fix: String,
}

impl Config {
    /// Returns all warnings, including those that were found during parsing. `columns` are the
    /// column names of the outbox tables, and may be empty if they are not known.
    pub fn warnings(&self, columns: &[&str]) -> Vec<ConfigWarning> {
        let mut known_columns = [&DEFAULT_COLUMNS, columns].concat();
        for table in self.source.table_configs() {
            known_columns.extend(table.order_by.iter().map(String::as_str));
            known_columns.extend(table.columns.values().filter_map(|column| match column {
                ColumnConfig::Name(name) => Some(name.as_str()),
                ColumnConfig::Value(_) | ColumnConfig::Null => None,
            }));
        }

        // A template without a location is a built-in default, which needs no check.
        let templates = self
            .routes
            .iter()
            .flat_map(templates_by_setting)
            .filter(|(_, template)| template.location != Location::default());
        let mistakes = templates
            .filter_map(|(setting, template)| template_warning(&setting, template, &known_columns));

        let mut warnings = self.likely_mistakes.clone();
        warnings.extend(mistakes);
        warnings.extend(shadowing::warnings(&self.routes));
        warnings.sort_by_key(|warning| warning.location);
        // Every route has a copy of each top-level header.
        warnings.dedup_by(|a, b| a.location == b.location && a.message == b.message);
        warnings.extend(self.unstable_keys_warning());
        warnings
    }

    /// Warns if a change in the schema registry can move Avro keys to other partitions.
    ///
    /// With `avro.key.shared`, a topic without its own subject in the registry borrows the schema
    /// ID of the other topics. The ID is part of the key's bytes, which determine the
    /// partition, and it can change once the topic gets its own subject.
    fn unstable_keys_warning(&self) -> Option<ConfigWarning> {
        let mut avro_configs = self.routes.iter().flat_map(|route| &route.avro);
        if !avro_configs.any(AvroConfig::has_unstable_key) {
            return None;
        }
        Some(ConfigWarning {
            location: Location::default(),
            message: "with `avro.key.shared`, registering a topic's own key subject changes the schema ID in its keys, which moves \
                      them to other partitions".to_owned(),
            fix: "replace `shared` with the `subject` whose ID the keys have, in one route per ID".to_owned(),
        })
    }
}

/// Whether a placeholder is spelled like an environment variable.
pub fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_uppercase())
        && name.chars().all(|c| matches!(c, 'A'..='Z' | '0'..='9' | '_'))
}

/// Whether `text` is one of the [`DEFAULT_COLUMNS`], or an identifier that ends in `_id`, `_key` or
/// `_type`.
pub(super) fn looks_like_column(text: &str) -> bool {
    let is_name = text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let has_usual_suffix = ["_id", "_key", "_type"].iter().any(|suffix| text.ends_with(suffix));
    DEFAULT_COLUMNS.contains(&text) || (is_name && has_usual_suffix)
}

/// Returns the templates of the route's destination, key and headers, each with the name of its
/// setting.
fn templates_by_setting(route: &RouteConfig) -> impl Iterator<Item = (String, &TemplateText)> {
    let target = match &route.target {
        TargetConfig::Topic { topic, key, rules } => {
            // The setting is `topic`, `queue`, `subject` or `path`, depending on the sink.
            let destination_setting = rules.word;
            vec![(destination_setting, Some(topic)), ("key", key.as_ref())]
        }
        TargetConfig::Exchange { exchange, routing_key } => {
            vec![("exchange", Some(exchange)), ("routing_key", Some(routing_key))]
        }
        // The route drops its events.
        TargetConfig::Nowhere => Vec::new(),
    };
    let target =
        target.into_iter().filter_map(|(name, template)| Some((name.to_owned(), template?)));
    target.chain(route.headers.iter().map(|(name, template)| (format!("headers.{name}"), template)))
}

/// Returns a warning for the first part of `template` that looks like a mistyped placeholder. The
/// warning quotes only column names, because other literal text may come from a secret.
fn template_warning(
    setting: &str,
    template: &TemplateText,
    known_columns: &[&str],
) -> Option<ConfigWarning> {
    let is_column = |text: &str| known_columns.contains(&text) || looks_like_column(text);
    let warning =
        |message: String, fix: String| ConfigWarning { location: template.location, message, fix };

    template.parts.iter().find_map(|part| match part {
        // The whole template is a bare column name.
        TemplatePart::Literal(text) if template.parts.len() == 1 && is_column(text) => {
            let message = format!("`{setting}` is the constant text `{text}` for every event, not that column's value");
            Some(warning(message, format!("write `${{{text}}}`")))
        }
        // A column name is in braces without a `$`, as in `{aggregate_id}`.
        TemplatePart::Literal(text) => {
            let after_braces = text.split('{').skip(1);
            let name = after_braces.filter_map(leading_identifier).find(|name| is_column(name))?;
            let message = format!("`{setting}` has `{name}` as literal text, because a placeholder needs both `$` and braces");
            Some(warning(message, format!("write `${{{name}}}`")))
        }
        // A placeholder such as `${TOPIC}` probably lacks `env:`.
        TemplatePart::Placeholder(name, _) => {
            if !is_variable_name(name) || known_columns.contains(&name.as_str()) {
                return None;
            }
            let message = format!("`{setting}` refers to a column `{name}`");
            Some(warning(message, format!("for the environment variable, write `${{env:{name}}}`")))
        }
    })
}

/// Returns the letters, digits and underscores with which `text` begins, after any whitespace.
fn leading_identifier(text: &str) -> Option<&str> {
    text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next()
}
