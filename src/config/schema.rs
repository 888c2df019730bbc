//! `routes[].schema`: whose id goes in front of the payload.

use bytes::Bytes;

use super::ConfigError;
use super::alerts::{EndpointConfig, endpoint};
use super::field::Field;

/// A schema in a registry that speaks Confluent's API.
#[derive(Clone, Debug)]
pub struct SchemaConfig {
    pub registry: EndpointConfig,
    pub subject: String,
    /// `None`: the latest.
    pub version: Option<u32>,
    /// Protobuf: where the payload's message stands in its file, from outer to inner; `None` for the first.
    pub message_index: Option<Vec<u32>>,
    /// What goes in front of a payload: empty until the [registry](crate::net::registry) has been asked.
    pub prefix: Bytes,
}

pub(super) fn schema(field: &Field<'_>) -> Result<SchemaConfig, ConfigError> {
    let fields = field.fields(&["registry", "subject", "version", "message_index"])?;
    let index = |field: &Field<'_>| {
        let must = "must be the zero-based index of the message in its Protobuf file, as in `2` or `[2, \
             0]`";
        let places = field.one_or_more().iter();
        let places: Vec<u32> = places
            .map(|place| place.parsed(must, |text| text.parse().ok()))
            .collect::<Result<_, _>>()?;
        if places.is_empty() { Err(field.invalid(must)) } else { Ok(places) }
    };
    Ok(SchemaConfig {
        registry: endpoint(fields.need("registry")?, "http://registry:8081")?,
        subject: fields.need("subject")?.filled_text()?,
        version: fields.read("version", version)?.flatten(),
        message_index: fields.read("message_index", index)?,
        prefix: Bytes::new(),
    })
}

/// `None` is the latest.
pub(super) fn version(field: &Field<'_>) -> Result<Option<u32>, ConfigError> {
    field.parsed("must be `latest` or a version number", |text| match text {
        "latest" => Some(None),
        number => number.parse().ok().filter(|number| *number > 0).map(Some),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn parse(schema: &str) -> Result<SchemaConfig, String> {
        let text = format!("source: {{postgres: {{url: x}}}}\nroutes:\n  - schema: {schema}\n");
        let config = Config::parse(&text, None, &|_| None).map_err(|error| error.to_string())?;
        Ok(config.routes[0].schema.clone().unwrap())
    }

    #[test]
    fn a_schema_is_the_latest_of_its_subject_unless_the_file_says_more() {
        let schema = parse("{registry: 'http://u:p@r:8081/x', subject: s}").unwrap();
        assert_eq!((&*schema.subject, schema.version, schema.message_index), ("s", None, None));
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
    fn what_is_wrong_with_a_schema_is_named() {
        for (wrong, error) in [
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
            let found = parse(wrong).unwrap_err();
            assert!(found.contains(error), "{wrong}: {found}");
        }
    }
}
