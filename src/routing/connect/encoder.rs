//! Encodes a key, value or header with a converter.

use bytes::Bytes;

use super::field::Field;
use super::java::write_string;
use crate::config::{Converter, ConvertersConfig, JsonConfig, TemplateText};
use crate::outbox::Shape;
use crate::routing::json::utf8;
use crate::routing::obstacle::Obstacle;
use crate::routing::row::Row;
use crate::routing::template::Template;

/// One part of a message, for rows of one shape.
#[derive(Debug)]
pub(in crate::routing) enum Encoder {
    /// In pgoutbox's own format.
    Plain(Template),
    Converted(Converter, Node),
}

#[derive(Debug)]
pub(in crate::routing) struct Node(Tree);

#[derive(Debug)]
enum Tree {
    Field(Box<Field>),
    /// An envelope, with the name of its schema.
    Struct(Vec<(String, Self)>, Option<Template>),
}

impl Encoder {
    /// For a key or a header.
    pub(in crate::routing) fn bind(
        text: &TemplateText,
        converter: Option<Converter>,
        config: &ConvertersConfig,
        shape: &Shape,
    ) -> Self {
        let field = || Node(Tree::Field(Field::bind(text, shape, config).into()));
        match converter {
            Some(converter) => Self::Converted(converter, field()),
            None => Self::Plain(Template::bind(text, shape)),
        }
    }

    /// For a value. `None` if there is no converter for it; StringConverter has no usable format for an envelope.
    pub(in crate::routing) fn bind_value(
        value: &JsonConfig,
        config: &ConvertersConfig,
        shape: &Shape,
    ) -> Option<Self> {
        let is_single = matches!(value, JsonConfig::Value(_));
        let converter = config.value.filter(|it| it.is_json() || is_single)?;
        let name = config.schema_name.as_ref().map(|name| Template::bind(name, shape));
        Some(Self::Converted(converter, Node(Tree::bind(value, name, config, shape))))
    }

    /// If `is_enabled`, a `bytea` bypasses the converter.
    pub(in crate::routing) fn with_raw_bytes(mut self, is_enabled: bool) -> Self {
        if let Self::Converted(converter, Node(Tree::Field(field))) = &mut self
            && is_enabled
            && field.is_bytes()
        {
            *converter = Converter::String;
        }
        self
    }

    /// `None` is a null key, value or header.
    pub(in crate::routing) fn encode(&self, row: &Row<'_>) -> Result<Option<Bytes>, Obstacle> {
        match self {
            Self::Plain(template) => template.share(row),
            Self::Converted(converter, Node(Tree::Field(field))) if !converter.is_json() => field
                .with_datum(row, |datum| {
                    datum.map(|it| it.into_text(*converter).into_owned().into())
                }),
            Self::Converted(Converter::JsonWithSchema, Node(content)) => {
                let mut json = String::new();
                let mut document = r#"{"schema":{"#.to_owned();
                content.write(row, &mut json, Some(&mut document))?;
                document.extend([r#"},"payload":"#, &json, "}"]);
                Ok(Some(document.into()))
            }
            Self::Converted(_, Node(content)) => {
                let mut json = String::new();
                content.write(row, &mut json, None)?;
                Ok(Some(json.into()))
            }
        }
    }
}

impl Tree {
    fn bind(
        value: &JsonConfig,
        name: Option<Template>,
        config: &ConvertersConfig,
        shape: &Shape,
    ) -> Self {
        match value {
            JsonConfig::Value(text) => {
                let field = Field::bind(text, shape, config);
                Self::Field(field.expanding(config.expand_payload, shape).into())
            }
            JsonConfig::Object(members) => {
                let bind = |(name, value): &(String, JsonConfig)| {
                    (name.clone(), Self::bind(value, None, config, shape))
                };
                // A row can be older than a column that only a member shows.
                let is_missing = |it: &Self| matches!(it, Self::Field(it) if it.lacks_a_column());
                let members = members.iter().map(bind).filter(|(_, it)| !is_missing(it));
                Self::Struct(members.collect(), name)
            }
        }
    }

    /// Appends the value to `json`, and the members of its schema to `schema`.
    fn write(
        &self,
        row: &Row<'_>,
        json: &mut String,
        mut schema: Option<&mut String>,
    ) -> Result<(), Obstacle> {
        let (members, name) = match self {
            Self::Field(field) => return field.write(row, json, schema),
            Self::Struct(members, name) => (members, name),
        };
        json.push('{');
        schema.iter_mut().for_each(|it| it.push_str(r#""type":"struct","fields":["#));
        for (index, (name, member)) in members.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            json.push_str(comma);
            write_string(name, json);
            json.push(':');
            schema.iter_mut().for_each(|it| it.extend([comma, "{"]));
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
        if let Some(name) = name.as_ref().map(|name| name.share(row)).transpose()?.flatten() {
            schema.push_str(r#","name":"#);
            write_string(utf8(&name)?, schema);
        }
        Ok(())
    }
}
