//! A route's `avro` and `json_schema`. Local files are compiled here, and registered schemas by `net::registry::load`.

use std::sync::Arc;

use super::alerts::{EndpointConfig, endpoint};
use super::field::{Field, Fields};
use super::schema::version;
use super::{ConfigError, Converter, Decimals, MessageConfig, TargetConfig};
use crate::schema::{
    AvroSchema, Framing, IdType, JsonSchema, RecordPart, Schema, SchemaTexts, SchemaVersion,
    Subjects,
};

#[derive(Clone, Debug)]
pub struct RegistryConfig {
    pub endpoint: EndpointConfig,
    /// Set for Apicurio's own API.
    pub group: Option<String>,
}

#[derive(Clone, Debug)]
pub struct JsonSchemaConfig {
    /// The registry, the subject and its version. `None` for a file.
    pub registered: Option<(RegistryConfig, String, Option<u32>)>,
    pub checks_formats: bool,
    /// `None` until a registered schema is loaded.
    pub subjects: Option<Arc<Subjects>>,
}

/// The encoding of a key or a value.
#[derive(Clone, Debug)]
pub struct AvroConfig {
    pub part: RecordPart,
    pub framing: Framing,
    pub id_type: IdType,
    pub registry: Option<RegistryConfig>,
    /// `None`: each topic has its own.
    pub subject: Option<String>,
    /// `None`: the latest.
    pub version: Option<u32>,
    pub file: Option<Arc<AvroSchema>>,
    /// A topic without a subject uses the schema that the other topics have in common.
    pub is_shared: bool,
    /// `None` until a registered schema is loaded.
    pub subjects: Option<Arc<Subjects>>,
}

impl AvroConfig {
    /// Whether a new version or subject in the registry can change what is loaded.
    pub(super) fn follows_registry(&self) -> bool {
        self.registry.is_some()
            && (self.subject.is_none() || self.version.is_none() && self.file.is_none())
    }

    /// Whether a key's bytes change when its topic gets a subject. Only Apicurio's global IDs differ for equal schemas.
    pub(super) fn has_unstable_key(&self) -> bool {
        self.part == RecordPart::Key
            && self.is_shared
            && self.subject.is_none()
            && matches!(self.framing, Framing::Confluent | Framing::Apicurio)
            && self.id_type == IdType::Global
            && self.registry.as_ref().is_some_and(|it| it.group.is_some())
    }

    /// A new version would move keys to other partitions, and without a framing, consumers could not tell versions apart.
    pub fn gains_versions(&self) -> bool {
        self.registry.is_some()
            && self.part == RecordPart::Value
            && self.framing != Framing::None
            && self.version.is_none()
            && self.file.is_none()
    }

    /// Avro data as JSON, by the topic's loaded version with this ID.
    pub fn decode(&self, topic: &str, id: Option<u32>, data: &[u8]) -> Option<String> {
        let versions = self.subjects.as_ref()?.of_topic(topic).versions();
        versions.iter().find(|it| id.is_none_or(|id| id == it.id))?.avro()?.decode(data)
    }
}

pub(super) fn json_schema(field: &Field<'_>) -> Result<JsonSchemaConfig, ConfigError> {
    let fields = field.fields(&[
        "file",
        "references",
        "registry",
        "group",
        "subject",
        "version",
        "check_formats",
    ])?;
    let checks_formats = fields
        .read_or("check_formats", "true", |it| it.choice(&[("true", true), ("false", false)]))?;
    let schema = local(&fields, |texts| JsonSchema::compile(texts, checks_formats))?;
    let registered = match (registry(&fields)?, &schema) {
        (Some(registry), None) => Some((
            registry,
            fields.need("subject")?.filled_text()?,
            fields.read("version", version)?.flatten(),
        )),
        (None, Some(_)) => {
            refuse(&fields, &["subject", "version"], "requires `registry`").map(|()| None)?
        }
        _ => return Err(field.invalid("needs either `file` or `registry`")),
    };
    let subjects = schema.map(|it| of_file(Schema::Json(it), 0, Framing::None));
    Ok(JsonSchemaConfig { registered, checks_formats, subjects })
}

/// The key's encoding comes first.
pub(super) fn avro(
    field: &Field<'_>,
    target: &TargetConfig,
    message: &MessageConfig,
) -> Result<Vec<AvroConfig>, ConfigError> {
    let fields = field.fields(&["registry", "group", "framing", "id_type", "key", "value"])?;
    let registry = registry(&fields)?;
    let topic = match target {
        TargetConfig::Topic { topic, rules, .. } if rules.has_key => Some(topic),
        _ => None,
    };
    let (framing, id_type) = framing(&fields, registry.as_ref())?;
    if framing == Framing::ApicurioHeaders && topic.is_none() {
        return Err(
            field.invalid("needs `framing: apicurio`, because only Kafka has binary headers")
        );
    }
    let mut parts = Vec::new();
    for part in [RecordPart::Key, RecordPart::Value] {
        let Some(field) = fields.get(part.name()) else { continue };
        conflict(part, target, message).map_or(Ok(()), |must| Err(field.invalid(must)))?;
        let own = field.fields(&["subject", "version", "file", "references", "id", "shared"])?;
        let required = match (&registry, part) {
            (Some(_), _) if topic.is_none() => Some(("subject", "because this sink has no topics")),
            (Some(_), RecordPart::Key) => {
                Some(("version", "because a new version can move keys to other partitions"))
            }
            (None, _) if own.get("file").is_none() => Some(("file", "or a `registry` beside it")),
            (None, _) if framing != Framing::None => {
                Some(("id", "or a `registry` or `framing: none` beside it"))
            }
            _ => None,
        };
        if let Some((key, why)) = required.filter(|(key, _)| own.get(key).is_none()) {
            return Err(field.invalid(&format!("needs `{key}`, {why}")));
        }
        match registry {
            Some(_) => refuse(&own, &["id"], "cannot be combined with `registry`")?,
            None => refuse(&own, &["subject", "version", "shared"], "requires `registry`")?,
        }
        let file = local(&own, AvroSchema::compile)?;
        let id = own.read("id", |it| it.parsed("must be a schema ID", |text| text.parse().ok()))?;
        let of_topic = || Some(part.subject(&topic?.literal()?));
        parts.push(AvroConfig {
            part,
            framing,
            id_type,
            registry: registry.clone(),
            is_shared: own.read("shared", |it| it.choice(&[("true", true), ("false", false)]))?
                == Some(true),
            subject: own.read("subject", Field::filled_text)?.or_else(of_topic),
            version: own.read("version", version)?.flatten(),
            subjects: file.clone().map(|it| of_file(Schema::Avro(it), id.unwrap_or(0), framing)),
            file,
        });
    }
    if parts.is_empty() { Err(field.invalid("needs `key` or `value`")) } else { Ok(parts) }
}

/// Why the route's other settings rule out Avro for this part.
fn conflict(
    part: RecordPart,
    target: &TargetConfig,
    message: &MessageConfig,
) -> Option<&'static str> {
    Some(match (part, message.converters.of(part)) {
        (RecordPart::Key, _) if !matches!(target, TargetConfig::Topic { key: Some(_), .. }) => {
            "requires a route with a message key"
        }
        (RecordPart::Value, _) if message.is_structured() => {
            "cannot be combined with `cloudevents: {mode: structured}`"
        }
        (_, Some(Converter::JsonWithSchema)) => {
            "cannot be combined with the converter `json_with_schema`"
        }
        // Base64 can look like digits.
        (_, Some(Converter::Json)) if message.converters.types.decimals == Decimals::Precise => {
            "needs `decimals: string` in `converters`"
        }
        _ => return None,
    })
}

/// Refuses the combinations that would label records with the wrong kind of ID.
fn framing(
    fields: &Fields<'_>,
    registry: Option<&RegistryConfig>,
) -> Result<(Framing, IdType), ConfigError> {
    let framings = [
        ("confluent", Framing::Confluent),
        ("apicurio", Framing::Apicurio),
        ("apicurio_headers", Framing::ApicurioHeaders),
        ("none", Framing::None),
    ];
    let is_apicurio = registry.map(|it| it.group.is_some());
    let default = if is_apicurio == Some(true) { "apicurio_headers" } else { "confluent" };
    let framing = fields.read_or("framing", default, |it| it.choice(&framings))?;
    let id_type = fields.read("id_type", |it| {
        it.choice(&[("global", IdType::Global), ("content", IdType::Content)])
    })?;
    match (is_apicurio, framing, id_type) {
        (Some(false), Framing::Apicurio | Framing::ApicurioHeaders, _)
        | (Some(false), _, Some(_)) => Err(fields
            .need("registry")?
            .invalid("must end in `/apis/registry/v2` for Apicurio's framings and `id_type`")),
        (Some(true), Framing::Confluent, None) => Err(fields.field.invalid(
            "needs `id_type: content` or `id_type: global`, whichever the consumers look up",
        )),
        _ => Ok((framing, id_type.unwrap_or(IdType::Global))),
    }
}

fn registry(fields: &Fields<'_>) -> Result<Option<RegistryConfig>, ConfigError> {
    let parsed = fields.read("registry", |it| endpoint(it, "http://registry:8081"))?;
    let endpoint = match (parsed, fields.get("registry")) {
        (Some(endpoint), _) => endpoint,
        // An inspection continues without the URL.
        (None, Some(_)) => {
            let is_apicurio = fields.get("group").or(fields.get("id_type")).is_some()
                || fields
                    .get("framing")
                    .is_some_and(|it| it.scalar().is_ok_and(|it| it.starts_with("apicurio")));
            let url = if is_apicurio { "http://unset/apis/registry/v2" } else { "http://unset" };
            endpoint(&fields.field.default("registry", url)?, url)?
        }
        (None, None) => return refuse(fields, &["group"], "requires `registry`").map(|()| None),
    };
    let group = match endpoint.url.expose().contains("/apis/registry/v2") {
        true => Some(fields.read_or("group", "default", Field::filled_text)?),
        false => {
            refuse(fields, &["group"], "requires a `registry` that ends in `/apis/registry/v2`")
                .map(|()| None)?
        }
    };
    Ok(Some(RegistryConfig { endpoint, group }))
}

/// Compiles `file` with its `references`.
fn local<S>(
    fields: &Fields<'_>,
    compile: impl FnOnce(&SchemaTexts) -> Result<S, String>,
) -> Result<Option<Arc<S>>, ConfigError> {
    let Some(file) = fields.get("file") else {
        return refuse(fields, &["references"], "requires `file`").map(|()| None);
    };
    let unusable = |reason| file.invalid(&format!("is not a usable schema: {reason}"));
    let mut texts = SchemaTexts::default();
    for field in
        [file].into_iter().chain(fields.get("references").into_iter().flat_map(Field::one_or_more))
    {
        let path = field.filled_text()?;
        let text = field
            .expander
            .file(&path)
            .map_err(|reason| ConfigError::invalid(field.location, reason))?;
        texts.add(&path, &text).map_err(unusable)?;
    }
    Ok(Some(compile(&texts).map_err(unusable)?.into()))
}

fn of_file(schema: Schema, id: u32, framing: Framing) -> Arc<Subjects> {
    Subjects::single("", [SchemaVersion::new(schema, id, framing)].into(), false).into()
}

fn refuse(fields: &Fields<'_>, keys: &[&str], must: &str) -> Result<(), ConfigError> {
    keys.iter().find_map(|key| fields.get(key)).map_or(Ok(()), |field| Err(field.invalid(must)))
}
