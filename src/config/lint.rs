//! Settings that are valid, but probably not what was meant.

use super::{
    AvroConfig, ColumnConfig, Config, Location, RouteConfig, TargetConfig, TemplatePart,
    TemplateText,
};

/// The default columns, ours and Debezium's.
const USUAL_COLUMNS: [&str; 9] = [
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
    pub location: Location,
    pub message: String,
    pub fix: String,
}

impl Config {
    /// `columns` are those of the outbox tables, if they are known.
    pub fn warnings(&self, columns: &[&str]) -> Vec<ConfigWarning> {
        let mut known = [&USUAL_COLUMNS, columns].concat();
        for table in self.source.kinds() {
            known.extend(table.order_by.iter().map(String::as_str));
            known.extend(table.columns.values().filter_map(|column| match column {
                ColumnConfig::Name(name) => Some(name.as_str()),
                ColumnConfig::Value(_) | ColumnConfig::Null => None,
            }));
        }
        let templates = self
            .routes
            .iter()
            .flat_map(templates)
            .filter(|(_, it)| it.location != Location::default());
        let mistakes =
            templates.filter_map(|(setting, template)| mistake(&setting, template, &known));
        let mut warnings = self.likely_mistakes.clone();
        warnings.extend(mistakes);
        warnings.sort_by_key(|warning| warning.location);
        warnings.extend(self.exposed_payloads());
        warnings.extend(self.unstable_keys());
        warnings
    }

    fn unstable_keys(&self) -> Option<ConfigWarning> {
        self.routes.iter().flat_map(|it| &it.avro).any(AvroConfig::has_unstable_key).then(|| ConfigWarning {
            location: Location::default(),
            message: "with `avro.key.shared`, registering a topic's own key subject changes the schema ID in its keys, which moves \
                      them to other partitions".to_owned(),
            fix: "replace `shared` with the `subject` whose ID the keys have, in one route per ID".to_owned(),
        })
    }

    fn exposed_payloads(&self) -> Option<ConfigWarning> {
        let listen = self.http_listen.filter(|it| !it.ip().to_canonical().is_loopback())?;
        (self.http_payloads && self.http_token.is_none()).then(|| ConfigWarning {
            location: Location::default(),
            message: format!(
                "with `http.show_payloads`, any client that reaches {listen} can read payloads"
            ),
            fix: "set `http.token`, and `http.tls` to encrypt the connection".to_owned(),
        })
    }
}

/// Whether a placeholder is spelled like an environment variable.
pub fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_uppercase())
        && name.chars().all(|c| matches!(c, 'A'..='Z' | '0'..='9' | '_'))
}

/// Whether `text` is a default column, or is named like a column.
pub(super) fn looks_like_column(text: &str) -> bool {
    let is_name = text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let has_usual_suffix = ["_id", "_key", "_type"].iter().any(|suffix| text.ends_with(suffix));
    USUAL_COLUMNS.contains(&text) || (is_name && has_usual_suffix)
}

fn templates(route: &RouteConfig) -> impl Iterator<Item = (String, &TemplateText)> {
    let target = match &route.target {
        TargetConfig::Topic { topic, key, rules } => {
            [(rules.word, Some(topic)), ("key", key.as_ref())].to_vec()
        }
        TargetConfig::Exchange { exchange, routing_key } => {
            vec![("exchange", Some(exchange)), ("routing_key", Some(routing_key))]
        }
        TargetConfig::Nowhere => Vec::new(),
    };
    let target =
        target.into_iter().filter_map(|(name, template)| Some((name.to_owned(), template?)));
    target.chain(route.headers.iter().map(|(name, template)| (format!("headers.{name}"), template)))
}

/// Quotes only column names, because a literal may come from a secret.
fn mistake(setting: &str, template: &TemplateText, known: &[&str]) -> Option<ConfigWarning> {
    let is_column = |text: &&str| known.contains(text) || looks_like_column(text);
    let (message, fix) = template.parts.iter().find_map(|part| match part {
        TemplatePart::Literal(text) if template.parts.len() == 1 && is_column(&text.as_str()) => {
            Some((format!("`{setting}` is the constant text `{text}` for every event, not that column's value"), format!("write `${{{text}}}`")))
        }
        TemplatePart::Literal(text) => {
            let after_braces = text.split('{').skip(1);
            let name = after_braces.filter_map(|rest| rest.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next()).find(is_column)?;
            Some((format!("`{setting}` has `{name}` as literal text, because a placeholder needs both `$` and braces"), format!("write `${{{name}}}`")))
        }
        TemplatePart::Placeholder(name, _) => (is_variable_name(name) && !known.contains(&name.as_str())).then(|| {
            (format!("`{setting}` refers to a column `{name}`"), format!("for the environment variable, write `${{env:{name}}}`"))
        }),
    })?;
    Some(ConfigWarning { location: template.location, message, fix })
}
