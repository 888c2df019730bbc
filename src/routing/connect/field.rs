//! A template as a typed Kafka Connect field.

use std::borrow::Cow;

use super::datum::Datum;
use super::types::ConnectType;
use super::{default, expand};
use crate::config::{ConvertersConfig, Expansion, Filter, TemplateText};
use crate::outbox::{Declaration, Role, Shape, types};
use crate::routing::json::utf8;
use crate::routing::obstacle::Obstacle;
use crate::routing::row::{Row, ValueSource};
use crate::routing::template::Template;

/// A single placeholder has its column's type. Any other template is an optional string.
#[derive(Debug)]
pub(super) struct Field {
    template: Template,
    kind: ConnectType,
    /// Replaces NULL; in PostgreSQL's text format.
    default: Option<String>,
    /// The members of its schema.
    schema: String,
    /// Set if it is JSON to be expanded, with the name of its schema.
    expansion: Option<(Expansion, String)>,
}

impl Field {
    pub(super) fn bind(text: &TemplateText, shape: &Shape, config: &ConvertersConfig) -> Self {
        let template = Template::bind(text, shape);
        let undeclared = Declaration::default();
        let (type_oid, declared) = match template.only() {
            Some(ValueSource::Column { index, type_oid }) => {
                (*type_oid, shape.declarations.get(*index).unwrap_or(&undeclared))
            }
            _ => match template.last_filter() {
                Some(Filter::EpochMs | Filter::EpochUs) => (types::INT8, &undeclared),
                _ => (types::TEXT, &undeclared),
            },
        };
        let kind = ConnectType::of(type_oid, declared, config.types);
        let default = declared.default.as_ref().and_then(|it| default::value(it, &kind));
        let default = default.filter(|text| Datum::parse(&kind, text).is_some());
        let mut schema = kind.schema(!declared.is_required);
        if let Some(datum) = default.as_ref().and_then(|text| Datum::parse(&kind, text)) {
            schema.push_str(r#","default":"#);
            datum.write_json(&mut schema);
        }
        Self { template, kind, default, schema, expansion: None }
    }

    /// Expands the field if it is the payload or has the `json` filter.
    pub(super) fn expanding(self, expansion: Option<Expansion>, shape: &Shape) -> Self {
        let payload = ValueSource::of(Role::Payload.name(), shape).column();
        let column = self.template.only().and_then(ValueSource::column);
        let column = column.filter(|_| column == payload).and_then(|it| shape.columns.get(it));
        let is_json = self.template.last_filter() == Some(Filter::Json);
        let name = column.map(|it| &*it.name).or(is_json.then_some(Role::Payload.name()));
        Self { expansion: expansion.zip(name.map(str::to_owned)), ..self }
    }

    pub(super) fn is_bytes(&self) -> bool {
        self.kind == ConnectType::Bytes
    }

    pub(super) fn lacks_a_column(&self) -> bool {
        self.template.lacks_a_column()
    }

    /// Passes the row's value to `take`; `None` is NULL.
    pub(super) fn with_datum<T>(
        &self,
        row: &Row<'_>,
        take: impl FnOnce(Option<Datum<'_>>) -> T,
    ) -> Result<T, Obstacle> {
        let source = self.template.only();
        let value = match source {
            Some(source) if self.kind == ConnectType::Bytes => {
                return Ok(take(row.content(source)?.map(Datum::Bytes)));
            }
            Some(ValueSource::Column { index, type_oid }) if *type_oid != types::PAIRS => {
                row.column(*index)?.map(Cow::Borrowed)
            }
            _ => self.template.share(row)?.map(|text| Cow::Owned(text.into())),
        };
        let text = value.as_deref().map(utf8).transpose()?.or(self.default.as_deref());
        let Some(text) = text else { return Ok(take(None)) };
        let refused = || Obstacle::Unconverted(source.map(|it| row.name(it)).unwrap_or_default());
        Ok(take(Some(Datum::parse(&self.kind, text).ok_or_else(refused)?)))
    }

    /// Appends the value to `json`, and the members of its schema to `schema`.
    pub(super) fn write(
        &self,
        row: &Row<'_>,
        json: &mut String,
        schema: Option<&mut String>,
    ) -> Result<(), Obstacle> {
        self.with_datum(row, |datum| {
            if let (Some(Datum::Text(text)), Some((expansion, name))) = (&datum, &self.expansion)
                && let Some(inferred) = expand::write(text, *expansion, json)
            {
                return schema.into_iter().for_each(|into| inferred.write_schema(name, into));
            }
            match datum {
                Some(datum) => datum.write_json(json),
                None => json.push_str("null"),
            }
            schema.into_iter().for_each(|into| into.push_str(&self.schema));
        })
    }
}
