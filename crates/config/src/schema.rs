//! Parses `routes[].schema`, for payloads that the application has already encoded. The relay looks
//! up the schema's ID in a registry and prepends it to each payload, in Confluent's wire format.

use std::sync::Arc;

use bytes::Bytes;
use pgoutbox_schema::Subjects;

use super::ConfigError;
use super::alerts::{EndpointConfig, parse_endpoint};
use super::field::Field;

/// A schema in a registry that implements Confluent's API.
#[derive(Clone, Debug)]
pub struct SchemaConfig {
    pub registry: EndpointConfig,
    pub subject: String,
    /// The version of the subject. `None` is the latest.
    pub version: Option<u32>,
    /// For Protobuf, the zero-based index of the payload's message type in its `.proto` file, with
    /// one index per level of nesting, outermost first. `None` selects the first message type.
    pub message_index: Option<Vec<u32>>,
    /// The bytes to prepend to each payload. They are empty until `net::registry` has
    /// looked up the ID.
    pub prefix: Bytes,
    /// Whether events are sent although their subject has an encryption rule, which the relay
    /// cannot apply.
    pub ignores_encryption_rules: bool,
    /// What the registry has returned for `subject`. Its encryption rules can keep events from
    /// being sent. It is `None` until the ID has been looked up.
    pub subjects: Option<Arc<Subjects>>,
}

pub(super) fn parse_schema(field: &Field<'_>) -> Result<SchemaConfig, ConfigError> {
    let fields = field.map_with_keys(&[
        "registry",
        "subject",
        "version",
        "message_index",
        "ignore_encryption_rules",
    ])?;
    let ignores_encryption_rules = fields.read("ignore_encryption_rules", |field| {
        field.choice(&[("true", true), ("false", false)])
    })?;
    let parse_message_index = |field: &Field<'_>| {
        let requirement = "must be the zero-based index of the message in its Protobuf file, as in `2` or `[2, \
             0]`";
        let mut indexes: Vec<u32> = Vec::new();
        for item in field.one_or_more() {
            indexes.push(item.parse_text(requirement, |text| text.parse().ok())?);
        }
        if indexes.is_empty() { Err(field.invalid(requirement)) } else { Ok(indexes) }
    };
    let example_url = "http://registry:8081";
    Ok(SchemaConfig {
        registry: parse_endpoint(fields.need("registry")?, example_url)?,
        subject: fields.need("subject")?.non_empty_text()?,
        version: fields.read("version", parse_version)?.flatten(),
        message_index: fields.read("message_index", parse_message_index)?,
        prefix: Bytes::new(),
        ignores_encryption_rules: ignores_encryption_rules.unwrap_or(false),
        subjects: None,
    })
}

/// Parses a positive version number, or `latest`, for which it returns `None`.
pub(super) fn parse_version(field: &Field<'_>) -> Result<Option<u32>, ConfigError> {
    // The outer `Option` says whether the text is valid.
    field.parse_text("must be `latest` or a version number", |text| match text {
        "latest" => Some(None),
        number => number.parse().ok().filter(|number| *number > 0).map(Some),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    fn parse(schema: &str) -> Result<SchemaConfig, String> {
        let text = format!("source: {{postgres: {{url: x}}}}\nroutes:\n  - schema: {schema}\n");
        let file = None;
        let config =
            Config::parse(&text, file, &|_env_name| None).map_err(|error| error.to_string())?;
        Ok(config.routes[0].schema.clone().unwrap())
    }

    #[test]
    fn the_version_defaults_to_the_latest_and_can_be_pinned() {
        let schema = parse("{registry: 'http://u:p@r:8081/x', subject: s}").unwrap();
        assert_eq!((&*schema.subject, schema.version, schema.message_index), ("s", None, None));
        // The credentials are removed from `url`, and `address` also omits the path.
        assert_eq!(
            (schema.registry.url.expose(), &*schema.registry.address),
            ("http://r:8081/x", "http://r:8081")
        );
        let schema =
            parse("{registry: {url: 'http://r'}, subject: s, version: 3, message_index: [1, 0]}");
        let schema = schema.unwrap();
        assert_eq!((schema.version, schema.message_index), (Some(3), Some(vec![1, 0])));
        assert_eq!(
            parse("{registry: 'http://r', subject: s, version: latest}").unwrap().version,
            None
        );
    }

    #[test]
    fn invalid_schema_settings_are_rejected() {
        for (invalid_schema, error) in [
            ("{subject: s}", "`routes[0].schema.registry` is missing"),
            ("{registry: r, subject: s}", "must be a URL such as `http://registry:8081`"),
            (
                "{registry: 'http://r', subject: s, version: new}",
                "must be `latest` or a version number",
            ),
            (
                "{registry: 'http://r', subject: s, message_index: Order}",
                "Protobuf file, as in `2`",
            ),
        ] {
            let found = parse(invalid_schema).unwrap_err();
            assert!(found.contains(error), "{invalid_schema}: {found}");
        }
    }
}
