//! Gives a route's template a Kafka Connect type, default and schema, and reads its typed value
//! from each row. The encoder builds keys, values and headers from such fields.

use std::borrow::Cow;

use pgoutbox_config::{ConvertersConfig, Expansion, Filter, TemplateText};
use pgoutbox_outbox::{Declaration, Role, Shape, types};

use super::datum::Datum;
use super::types::ConnectType;
use super::{default, expand};
use crate::error::RoutingError;
use crate::json::require_utf8;
use crate::row::{Row, ValueSource};
use crate::template::Template;

/// A template with its Kafka Connect type, for the rows of one shape.
///
/// A template that is just one column has that column's type. A placeholder that ends with the
/// filter `epoch_ms` or `epoch_us` is an optional `int64`. Any other template is an optional
/// string.
#[derive(Debug)]
pub(super) struct Field {
    template: Template,
    kind: ConnectType,
    /// The column's default in PostgreSQL's text format, which is sent in place of NULL.
    default: Option<String>,
    /// The field's schema in JSON, without the enclosing braces.
    schema: String,
    /// This is set if a JSON object in this field is *expanded*: sent as a struct and not as a
    /// string. It has the options for that, and the name of the struct's schema.
    expansion: Option<(Expansion, String)>,
}

impl Field {
    /// Resolves the template `text` for `shape`, and derives the field's type, default and schema.
    pub(super) fn bind(text: &TemplateText, shape: &Shape, config: &ConvertersConfig) -> Self {
        let template = Template::bind(text, shape);
        // Without details from the catalog, a field is nullable and has no default.
        let undeclared = Declaration::default();
        let (type_oid, declaration) = match template.single_source() {
            Some(ValueSource::Column { index, type_oid }) => {
                (*type_oid, shape.declarations.get(*index).unwrap_or(&undeclared))
            }
            _ => match template.last_filter() {
                Some(Filter::EpochMs | Filter::EpochUs) => (types::INT8, &undeclared),
                _ => (types::TEXT, &undeclared),
            },
        };
        let kind = ConnectType::for_column(type_oid, declaration, config.types);

        // The default is extracted from its SQL expression without evaluating it, so it may be
        // invalid for the type.
        let default =
            declaration.default.as_ref().and_then(|it| default::from_expression(it, &kind));
        let default = default.filter(|text| Datum::parse(&kind, text).is_some());

        let is_optional = !declaration.is_required;
        let mut schema = kind.schema(is_optional);
        if let Some(datum) = default.as_ref().and_then(|text| Datum::parse(&kind, text)) {
            schema.push_str(r#","default":"#);
            datum.write_json(&mut schema);
        }
        Self { template, kind, default, schema, expansion: None }
    }

    /// Makes the field send a JSON object as a struct instead of a string, if the route asks for
    /// that by giving `expansion`.
    ///
    /// Only two kinds of field are expanded. For the payload column, the struct's schema has the
    /// column's configured name. For a placeholder that ends with the filter `json`, the schema
    /// is named `payload`.
    pub(super) fn with_expansion(self, expansion: Option<Expansion>, shape: &Shape) -> Self {
        let payload_index = ValueSource::resolve(Role::Payload.name(), shape).column_index();
        let column_index = self.template.single_source().and_then(ValueSource::column_index);
        let schema_name = if let Some(index) = column_index
            && column_index == payload_index
            && let Some(column) = shape.columns.get(index)
        {
            Some(shape.bindings.alias_of(index).unwrap_or(&column.name))
        } else if self.template.last_filter() == Some(Filter::Json) {
            Some(Role::Payload.name())
        } else {
            None
        };
        Self { expansion: expansion.zip(schema_name.map(str::to_owned)), ..self }
    }

    pub(super) fn is_bytes(&self) -> bool {
        self.kind == ConnectType::Bytes
    }

    /// Returns whether the template refers to a column that the shape does not have.
    pub(super) fn lacks_a_column(&self) -> bool {
        self.template.lacks_a_column()
    }

    /// Calls `consume` with the field's typed value in `row`, or with `None` for a NULL that has no
    /// default. It takes a callback because the value may borrow from a temporary buffer.
    pub(super) fn with_datum<T>(
        &self,
        row: &Row<'_>,
        consume: impl FnOnce(Option<Datum<'_>>) -> T,
    ) -> Result<T, RoutingError> {
        let source = self.template.single_source();
        let value = match source {
            Some(source) if self.kind == ConnectType::Bytes => {
                return Ok(consume(row.message_bytes(source)?.map(Datum::Bytes)));
            }
            // `Datum::parse` expects PostgreSQL's own text, which `raw_column` returns without any
            // reformatting. The encoding of pairs is binary, so they are left to the next arm,
            // where the template renders them as JSON.
            Some(ValueSource::Column { index, type_oid }) if *type_oid != types::PAIRS => {
                row.raw_column(*index)?.map(Cow::Borrowed)
            }
            _ => self.template.evaluate(row)?.map(|text| Cow::Owned(text.into())),
        };

        let text = value.as_deref().map(require_utf8).transpose()?;
        let Some(text) = text.or(self.default.as_deref()) else { return Ok(consume(None)) };
        let Some(datum) = Datum::parse(&self.kind, text) else {
            let column_name = source.map_or_default(|source| row.source_name(source));
            return Err(RoutingError::UnrepresentableValue(column_name));
        };
        Ok(consume(Some(datum)))
    }

    /// Appends the value to `json`. If `schema` is given, appends the value's schema to it, without
    /// the enclosing braces.
    pub(super) fn write(
        &self,
        row: &Row<'_>,
        json: &mut String,
        schema: Option<&mut String>,
    ) -> Result<(), RoutingError> {
        self.with_datum(row, |datum| {
            // An expanded value has a schema that is inferred from its JSON. If it cannot be
            // expanded, it stays a string.
            if let Some(Datum::Text(text)) = &datum
                && let Some((expansion, schema_name)) = &self.expansion
                && let Some(inferred) = expand::write(text, *expansion, json)
            {
                if let Some(schema) = schema {
                    inferred.write_schema(schema_name, schema);
                }
                return;
            }

            match datum {
                Some(datum) => datum.write_json(json),
                None => json.push_str("null"),
            }
            if let Some(schema) = schema {
                schema.push_str(&self.schema);
            }
        })
    }
}
