//! Parses a route's `avro`, which encodes keys and values, and its `json_schema`, which validates
//! payloads.
//!
//! A schema comes from a local file, which is compiled here, or from a Confluent or Apicurio
//! registry, from which `net::registry::load` fetches it later. A *subject* is the registry's name
//! for a series of schema versions. The *framing* is the way in which a record carries its schema's
//! ID: in a prefix, in a header, or not at all.

use std::sync::Arc;

use pgoutbox_primitives::log;
use pgoutbox_schema::{
    AvroSchema, Framing, IdType, JsonSchema, RecordPart, Schema, SchemaTexts, SchemaVersion,
    Subjects,
};

use super::alerts::{EndpointConfig, parse_endpoint};
use super::field::{Field, Fields};
use super::schema::parse_version;
use super::{ConfigError, Converter, Decimals, MessageConfig, TargetConfig};

/// The dummy ID of a schema from a local file for which no `id` is configured. It is never written
/// to a record.
const UNUSED_SCHEMA_ID: u32 = 0;

#[derive(Clone, Debug)]
pub struct RegistryConfig {
    pub endpoint: EndpointConfig,
    /// The artifact group, if the registry is used through Apicurio's own API. It is `None` for
    /// Confluent's API.
    pub group: Option<String>,
}

#[derive(Clone, Debug)]
pub struct JsonSchemaConfig {
    /// The schema's `(registry, subject, version)`, where a version of `None` is the latest. The
    /// field is `None` for a schema from a file.
    pub registered: Option<(RegistryConfig, String, Option<u32>)>,
    /// Whether the keyword `format`, such as `date-time`, is enforced.
    pub checks_formats: bool,
    /// The compiled schemas. For a registry, this is `None` until they are loaded.
    pub subjects: Option<Arc<Subjects>>,
}

/// The Avro encoding of either the key or the value of a route's messages.
#[derive(Clone, Debug)]
pub struct AvroConfig {
    pub part: RecordPart,
    pub framing: Framing,
    /// Which of Apicurio's IDs a record carries: the global ID of the version, or the ID of its
    /// content.
    pub id_type: IdType,
    pub registry: Option<RegistryConfig>,
    /// The subject for all topics of the route. With `None`, each topic has its own, such as
    /// `TOPIC-value`.
    pub subject: Option<String>,
    /// The version of the subject. `None` is the latest.
    pub version: Option<u32>,
    /// The compiled schema from a local file, if one is configured.
    pub file: Option<Arc<AvroSchema>>,
    /// Whether a topic that has no subject of its own in the registry uses the *shared schema*,
    /// which is the one that the subjects of the route's other topics have in common.
    pub is_shared: bool,
    /// Whether events are sent although their subject has an encryption rule, which the relay
    /// cannot apply.
    pub ignores_encryption_rules: bool,
    /// The compiled schemas. Without a local file, this is `None` until they are loaded from the
    /// registry.
    pub subjects: Option<Arc<Subjects>>,
}

impl AvroConfig {
    /// Whether loading this configuration again could yield other schemas, because the registry has
    /// gained a version or a subject. [`Self::loads_new_versions`] is narrower: it says whether
    /// a running relay adopts new versions by itself.
    pub(super) fn follows_registry(&self) -> bool {
        let has_subject_per_topic = self.subject.is_none();
        let uses_latest_version = self.version.is_none() && self.file.is_none();
        self.registry.is_some() && (has_subject_per_topic || uses_latest_version)
    }

    /// Whether the bytes of a key, and thus its partition, can change when its topic moves from the
    /// shared schema to its own subject.
    ///
    /// That happens if the key's prefix has Apicurio's global ID, which differs between subjects
    /// even if their schemas are equal. Confluent's IDs and Apicurio's content IDs are the same
    /// for equal schemas.
    pub(super) fn has_unstable_key(&self) -> bool {
        let may_use_shared_schema = self.is_shared && self.subject.is_none();
        let has_id_in_prefix = matches!(self.framing, Framing::Confluent | Framing::Apicurio);
        let uses_apicurio_api = self.registry.as_ref().is_some_and(|it| it.group.is_some());
        let uses_global_id = uses_apicurio_api && self.id_type == IdType::Global;
        self.part == RecordPart::Key && may_use_shared_schema && has_id_in_prefix && uses_global_id
    }

    /// Whether the running relay loads new versions of the subject automatically. It never does for
    /// keys, which a new version would move to other partitions, or without a framing, because
    /// consumers could not tell versions apart.
    pub fn loads_new_versions(&self) -> bool {
        self.registry.is_some()
            && self.part == RecordPart::Value
            && self.framing != Framing::None
            && self.version.is_none()
            && self.file.is_none()
    }

    /// Whether an encryption rule in the registry keeps events from being sent. Only Confluent's
    /// API has such rules, and consumers find them through the record's schema ID.
    pub fn enforces_encryption_rules(&self) -> bool {
        let uses_confluent_api = self.registry.as_ref().is_some_and(|it| it.group.is_none());
        uses_confluent_api && self.framing != Framing::None && !self.ignores_encryption_rules
    }

    /// Decodes Avro `data` to JSON with the topic's schema that has this `id`, or with its first
    /// loaded schema if there is no ID. Returns `None` if the schema is not loaded or the data
    /// does not match it.
    pub fn decode(&self, topic: &str, id: Option<u32>, data: &[u8]) -> Option<String> {
        let versions = self.subjects.as_ref()?.of_topic(topic).versions();
        let version = versions.iter().find(|version| id.is_none_or(|id| id == version.id))?;
        version.avro()?.decode(data)
    }
}

pub(super) fn parse_json_schema(field: &Field<'_>) -> Result<JsonSchemaConfig, ConfigError> {
    let fields = field.map_with_keys(&[
        "file",
        "references",
        "registry",
        "group",
        "subject",
        "version",
        "check_formats",
    ])?;
    let checks_formats = fields.read_or("check_formats", "true", |field| {
        field.choice(&[("true", true), ("false", false)])
    })?;
    let schema = compile_local_schema(
        &fields,
        |texts| JsonSchema::compile(texts, checks_formats),
        JsonSchema::warning,
    )?;
    let registered = match (parse_registry(&fields)?, &schema) {
        (Some(registry), None) => Some((
            registry,
            fields.need("subject")?.non_empty_text()?,
            fields.read("version", parse_version)?.flatten(),
        )),
        (None, Some(_)) => {
            reject_keys(&fields, &["subject", "version"], "requires `registry`")?;
            None
        }
        _ => return Err(field.invalid("needs either `file` or `registry`")),
    };
    let subjects =
        schema.map(|schema| local_subject(Schema::Json(schema), UNUSED_SCHEMA_ID, Framing::None));
    Ok(JsonSchemaConfig { registered, checks_formats, subjects })
}

/// Parses `avro`, and returns the encodings of the key and the value, in that order, as far as they
/// are configured. `target` and `message` are the route's other settings, with which they must be
/// compatible.
pub(super) fn parse_avro(
    field: &Field<'_>,
    target: &TargetConfig,
    message: &MessageConfig,
) -> Result<Vec<AvroConfig>, ConfigError> {
    let fields = field.map_with_keys(&[
        "registry",
        "group",
        "framing",
        "id_type",
        "key",
        "value",
        "ignore_encryption_rules",
    ])?;
    let ignores_encryption_rules = fields.read("ignore_encryption_rules", |field| {
        field.choice(&[("true", true), ("false", false)])
    })?;
    let registry = parse_registry(&fields)?;
    // `topic` is the template of the Kafka topic, or `None` for another kind of destination.
    // `TargetConfig::Topic` also represents HTTP paths and the like, which are told apart by
    // having no partitions.
    let topic = match target {
        TargetConfig::Topic { topic, rules, .. } if rules.has_partitions => Some(topic),
        _ => None,
    };
    let (framing, id_type) = parse_framing(&fields, registry.as_ref())?;
    if framing == Framing::ApicurioHeaders && topic.is_none() {
        return Err(
            field.invalid("needs `framing: apicurio`, because only Kafka has binary headers")
        );
    }

    let mut parts = Vec::new();
    for part in [RecordPart::Key, RecordPart::Value] {
        let Some(field) = fields.get(part.name()) else { continue };
        if let Some(reason) = find_avro_conflict(part, target, message) {
            return Err(field.invalid(reason));
        }
        let part_fields =
            field.map_with_keys(&["subject", "version", "file", "references", "id", "shared"])?;

        // Depending on the registry, the sink and the framing, one of these optional settings is
        // required. Each arm gives the name of that setting, and the end of the error
        // message to show if it is missing.
        let required_setting = match (&registry, part) {
            (Some(_), _) if topic.is_none() => {
                Some(("subject", "because this sink has no Kafka topics"))
            }
            (Some(_), RecordPart::Key) => {
                Some(("version", "because a new version can move keys to other partitions"))
            }
            (None, _) if part_fields.get("file").is_none() => {
                Some(("file", "or a `registry` beside it"))
            }
            (None, _) if framing != Framing::None => {
                Some(("id", "or a `registry` or `framing: none` beside it"))
            }
            _ => None,
        };
        if let Some((key, why)) = required_setting
            && part_fields.get(key).is_none()
        {
            return Err(field.invalid(&format!("needs `{key}`, {why}")));
        }
        match registry {
            Some(_) => reject_keys(&part_fields, &["id"], "cannot be combined with `registry`")?,
            None => {
                reject_keys(
                    &part_fields,
                    &["subject", "version", "shared"],
                    "requires `registry`",
                )?;
            }
        }

        let file = compile_local_schema(&part_fields, AvroSchema::compile, AvroSchema::warning)?;
        let id = part_fields.read("id", |field| {
            field.parse_text("must be a schema ID", |text| text.parse().ok())
        })?;
        let is_shared = part_fields
            .read("shared", |field| field.choice(&[("true", true), ("false", false)]))?;
        // If the topic's name is constant, its subject is already known.
        let subject_of_topic = || {
            let topic_name = topic?.literal()?;
            Some(part.subject_of_topic(&topic_name))
        };
        parts.push(AvroConfig {
            part,
            framing,
            id_type,
            registry: registry.clone(),
            ignores_encryption_rules: ignores_encryption_rules.unwrap_or(false),
            is_shared: is_shared.unwrap_or(false),
            subject: part_fields.read("subject", Field::non_empty_text)?.or_else(subject_of_topic),
            version: part_fields.read("version", parse_version)?.flatten(),
            subjects: file.clone().map(|schema| {
                local_subject(Schema::Avro(schema), id.unwrap_or(UNUSED_SCHEMA_ID), framing)
            }),
            file,
        });
    }
    if parts.is_empty() { Err(field.invalid("needs `key` or `value`")) } else { Ok(parts) }
}

/// Returns the reason why the route's other settings rule out Avro for this key or value, if they
/// do.
fn find_avro_conflict(
    part: RecordPart,
    target: &TargetConfig,
    message: &MessageConfig,
) -> Option<&'static str> {
    Some(match (part, message.converters.for_part(part)) {
        (RecordPart::Key, _) if !matches!(target, TargetConfig::Topic { key: Some(_), .. }) => {
            "requires a route with a message key"
        }
        (RecordPart::Value, _) if message.is_structured_cloudevent() => {
            "cannot be combined with `cloudevents: {mode: structured}`"
        }
        (_, Some(Converter::JsonWithSchema)) => {
            "cannot be combined with the converter `json_with_schema`"
        }
        // Kafka Connect's JSON converter writes precise decimals in Base64, which the Avro encoder
        // could mistake for decimal digits.
        (_, Some(Converter::Json)) if message.converters.types.decimals == Decimals::Precise => {
            "needs `decimals: string` in `converters`"
        }
        _ => return None,
    })
}

/// Parses `framing` and `id_type`, and rejects the combinations that would label records with the
/// wrong kind of ID.
fn parse_framing(
    fields: &Fields<'_>,
    registry: Option<&RegistryConfig>,
) -> Result<(Framing, IdType), ConfigError> {
    let framings = [
        ("confluent", Framing::Confluent),
        ("apicurio", Framing::Apicurio),
        ("apicurio_headers", Framing::ApicurioHeaders),
        ("none", Framing::None),
    ];
    let uses_apicurio_api = registry.is_some_and(|registry| registry.group.is_some());
    let uses_confluent_api = registry.is_some() && !uses_apicurio_api;
    let default = if uses_apicurio_api { "apicurio_headers" } else { "confluent" };
    let framing = fields.read_or("framing", default, |field| field.choice(&framings))?;
    let id_type = fields.read("id_type", |field| {
        field.choice(&[("global", IdType::Global), ("content", IdType::Content)])
    })?;

    let has_apicurio_framing = matches!(framing, Framing::Apicurio | Framing::ApicurioHeaders);
    if uses_confluent_api && (has_apicurio_framing || id_type.is_some()) {
        return Err(fields
            .need("registry")?
            .invalid("must end in `/apis/registry/v2` for Apicurio's framings and `id_type`"));
    }
    if uses_apicurio_api && framing == Framing::Confluent && id_type.is_none() {
        return Err(fields.field.invalid(
            "needs `id_type: content` or `id_type: global`, whichever the consumers look up",
        ));
    }
    Ok((framing, id_type.unwrap_or(IdType::Global)))
}

/// Parses `registry` and `group`. The URL tells whether the API is Apicurio's. Returns `None`
/// without a registry.
fn parse_registry(fields: &Fields<'_>) -> Result<Option<RegistryConfig>, ConfigError> {
    let example_url = "http://registry:8081";
    let parsed = fields.read("registry", |field| parse_endpoint(field, example_url))?;
    let endpoint = match (parsed, fields.get("registry")) {
        (Some(endpoint), _) => endpoint,
        // The URL is invalid or unresolved, but an inspection continues. It gets a dummy URL, which
        // looks like Apicurio's if the other settings require Apicurio. Those settings would
        // otherwise be reported as errors too.
        (None, Some(_)) => {
            let framing_name = fields.get("framing").and_then(|field| field.unexpanded_text().ok());
            let is_apicurio = fields.get("group").is_some()
                || fields.get("id_type").is_some()
                || framing_name.is_some_and(|name| name.starts_with("apicurio"));
            let url = if is_apicurio { "http://unset/apis/registry/v2" } else { "http://unset" };
            let dummy_field = fields.field.default_field("registry", url)?;
            parse_endpoint(&dummy_field, /* example_url */ url)?
        }
        (None, None) => {
            reject_keys(fields, &["group"], "requires `registry`")?;
            return Ok(None);
        }
    };

    let group = if endpoint.url.expose().contains("/apis/registry/v2") {
        Some(fields.read_or("group", "default", Field::non_empty_text)?)
    } else {
        reject_keys(fields, &["group"], "requires a `registry` that ends in `/apis/registry/v2`")?;
        None
    };
    Ok(Some(RegistryConfig { endpoint, group }))
}

/// Reads the schema files that the keys `file` and `references` name, and compiles them. Returns
/// `None` without `file`.
fn compile_local_schema<S>(
    fields: &Fields<'_>,
    compile: impl FnOnce(&SchemaTexts) -> Result<S, String>,
    warning_of: fn(&S) -> Option<&str>,
) -> Result<Option<Arc<S>>, ConfigError> {
    let Some(file) = fields.get("file") else {
        reject_keys(fields, &["references"], "requires `file`")?;
        return Ok(None);
    };
    let unusable = |reason| file.invalid(&format!("is not a usable schema: {reason}"));
    let mut texts = SchemaTexts::default();
    let references = fields.get("references").map_or_default(Field::one_or_more);
    for field in [file].into_iter().chain(references) {
        let path = field.non_empty_text()?;
        let text = field
            .context
            .read_and_watch_file(field.resolve_path(&path), &path)
            .map_err(|reason| ConfigError::invalid(field.location, reason))?;
        texts.add(&path, &text).map_err(unusable)?;
    }
    let schema = compile(&texts).map_err(unusable)?;
    if let Some(warning) = warning_of(&schema) {
        let path = file.non_empty_text()?;
        log::warn!("the schema `{path}` is costly: {warning}");
    }
    Ok(Some(schema.into()))
}

/// Wraps a schema from a file as an unnamed subject with one version, so that it is used like a
/// registered schema.
fn local_subject(schema: Schema, id: u32, framing: Framing) -> Arc<Subjects> {
    let version = SchemaVersion::new(schema, id, framing);
    let loads_new_versions = false;
    let subject_name = "";
    Subjects::single(subject_name, [version].into(), loads_new_versions).into()
}

/// Fails with `requirement` at the first of `keys` that is present.
fn reject_keys(fields: &Fields<'_>, keys: &[&str], requirement: &str) -> Result<(), ConfigError> {
    match keys.iter().find_map(|key| fields.get(key)) {
        Some(field) => Err(field.invalid(requirement)),
        None => Ok(()),
    }
}
