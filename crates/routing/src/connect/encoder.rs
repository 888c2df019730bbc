//! Encodes a message's key, value or header as the route's Kafka Connect converter would.
//!
//! An [`Encoder`]'s input is a [`Template`] or, with a converter, a [`Field`]. A message value can
//! also be an *envelope*: a JSON object that the route's `value` setting builds from several
//! templates.

use bytes::Bytes;
use pgoutbox_config::{Converter, ConvertersConfig, JsonConfig, TemplateText};
use pgoutbox_outbox::Shape;

use super::field::Field;
use super::java::write_string;
use crate::error::RoutingError;
use crate::json::require_utf8;
use crate::row::Row;
use crate::template::Template;

/// Encodes one key, value or header for the rows of one shape.
#[derive(Debug)]
pub(crate) enum Encoder {
    /// No converter is configured, so the rendered template is sent as it is.
    Plain(Template),
    /// The field or envelope is sent in the converter's format.
    Converted(Converter, ConverterInput),
}

/// The input of a converter. This wrapper only keeps [`FieldTree`] private to the module.
#[derive(Debug)]
pub(crate) struct ConverterInput(FieldTree);

/// What a converter encodes: a single field, or a possibly nested object of fields.
#[derive(Debug)]
enum FieldTree {
    /// A single template with its Kafka Connect type.
    Field(Box<Field>),
    /// An envelope or an object within it. It has the named members, and the template for its
    /// schema's name, if any.
    Struct(Vec<(String, Self)>, Option<Template>),
}

impl Encoder {
    /// Creates the encoder of a key or header from the template `text`. `converter` is the
    /// converter of this part of the message, and `config` has the options that all converters
    /// share, such as how decimals are encoded.
    pub(crate) fn bind(
        text: &TemplateText,
        converter: Option<Converter>,
        config: &ConvertersConfig,
        shape: &Shape,
    ) -> Self {
        let field = || ConverterInput(FieldTree::Field(Field::bind(text, shape, config).into()));
        match converter {
            Some(converter) => Self::Converted(converter, field()),
            None => Self::Plain(Template::bind(text, shape)),
        }
    }

    /// Creates the encoder of a message value. Returns `None` if no converter is configured for
    /// values, or if the value is an envelope and the converter does not write JSON.
    /// StringConverter has no usable format for an envelope.
    pub(crate) fn bind_value(
        value: &JsonConfig,
        config: &ConvertersConfig,
        shape: &Shape,
    ) -> Option<Self> {
        let is_single_field = matches!(value, JsonConfig::Value(_));
        let converter = config.value.filter(|it| it.is_json() || is_single_field)?;
        let schema_name =
            config.schema_name.as_ref().map(|schema_name| Template::bind(schema_name, shape));
        Some(Self::Converted(
            converter,
            ConverterInput(FieldTree::bind(value, schema_name, config, shape)),
        ))
    }

    /// If `is_enabled` and the input is a single binary column, makes the encoder send its bytes
    /// unchanged instead of in Base64. `is_enabled` comes from the setting `raw_bytes`, which
    /// imitates Debezium's `BinaryDataConverter`.
    pub(crate) fn with_raw_bytes(mut self, is_enabled: bool) -> Self {
        if let Self::Converted(converter, ConverterInput(FieldTree::Field(field))) = &mut self
            && is_enabled
            && field.is_bytes()
        {
            // Unlike Java's StringConverter, `Converter::String` leaves binary data unchanged, so
            // it serves as a pass-through.
            *converter = Converter::String;
        }
        self
    }

    /// Encodes the key, value or header of `row`. `Ok(None)` stands for null.
    pub(crate) fn encode(&self, row: &Row<'_>) -> Result<Option<Bytes>, RoutingError> {
        match self {
            Self::Plain(template) => template.evaluate(row),
            Self::Converted(converter, ConverterInput(FieldTree::Field(field)))
                if !converter.is_json() =>
            {
                field.with_datum(row, |datum| {
                    let text = datum?.into_text(*converter);
                    Some(Bytes::from(text.into_owned()))
                })
            }
            Self::Converted(Converter::JsonWithSchema, ConverterInput(content)) => {
                let mut json = String::new();
                let mut document = r#"{"schema":{"#.to_owned();
                content.write(row, &mut json, Some(&mut document))?;
                document.extend([r#"},"payload":"#, &json, "}"]);
                Ok(Some(document.into()))
            }
            // The remaining case is JSON without a schema.
            Self::Converted(_, ConverterInput(content)) => {
                let mut json = String::new();
                content.write(row, &mut json, /* schema */ None)?;
                Ok(Some(json.into()))
            }
        }
    }
}

impl FieldTree {
    /// Resolves the templates in `value` for `shape`. Only the outermost object gets `schema_name`.
    fn bind(
        value: &JsonConfig,
        schema_name: Option<Template>,
        config: &ConvertersConfig,
        shape: &Shape,
    ) -> Self {
        match value {
            JsonConfig::Value(text) => {
                let field = Field::bind(text, shape, config);
                Self::Field(field.with_expansion(config.expand_payload, shape).into())
            }
            JsonConfig::Object(members) => {
                let bind_member = |(name, value): &(String, JsonConfig)| {
                    let no_schema_name = None;
                    (name.clone(), Self::bind(value, no_schema_name, config, shape))
                };
                // A member is omitted if the shape lacks its column.
                let is_missing =
                    |member: &Self| matches!(member, Self::Field(field) if field.lacks_a_column());
                let members =
                    members.iter().map(bind_member).filter(|(_, member)| !is_missing(member));
                Self::Struct(members.collect(), schema_name)
            }
        }
    }

    /// Appends the value to `json`. If `schema` is given, appends the value's schema to it, without
    /// the enclosing braces.
    fn write(
        &self,
        row: &Row<'_>,
        json: &mut String,
        mut schema: Option<&mut String>,
    ) -> Result<(), RoutingError> {
        let (members, schema_name) = match self {
            Self::Field(field) => return field.write(row, json, schema),
            Self::Struct(members, schema_name) => (members, schema_name),
        };

        json.push('{');
        if let Some(schema) = &mut schema {
            schema.push_str(r#""type":"struct","fields":["#);
        }
        for (index, (name, member)) in members.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            json.push_str(comma);
            write_string(name, json);
            json.push(':');
            if let Some(schema) = &mut schema {
                schema.extend([comma, "{"]);
            }
            member.write(row, json, schema.as_deref_mut())?;
            if let Some(schema) = &mut schema {
                schema.push_str(r#","field":"#);
                write_string(name, schema);
                schema.push('}');
            }
        }
        json.push('}');

        let Some(schema) = schema else { return Ok(()) };
        schema.push_str(r#"],"optional":false"#);
        if let Some(template) = schema_name
            && let Some(name) = template.evaluate(row)?
        {
            schema.push_str(r#","name":"#);
            write_string(require_utf8(&name)?, schema);
        }
        Ok(())
    }
}
