//! Renders a route's templates, such as `orders.${tenant}`, into destination names, keys and header
//! values. A template is a sequence of *parts*, each of which is literal text or a placeholder.

use bytes::Bytes;
use pgoutbox_config::{Escape, Filter, NameRules, TemplatePart, TemplateText};
use pgoutbox_outbox::Shape;

use super::error::RoutingError;
use super::row::{Row, ValueSource};

/// A template with its placeholders resolved for one shape.
#[derive(Debug)]
pub(super) struct Template {
    /// Where the text of each part comes from.
    sources: Vec<ValueSource>,
    /// For each of `sources`, whether it is the template's own text. [`Template::render_escaped`]
    /// escapes only the others.
    is_literal: Vec<bool>,
}

impl Template {
    /// Resolves the placeholders of `text` to the columns of `shape`.
    pub(super) fn bind(text: &TemplateText, shape: &Shape) -> Self {
        Self {
            sources: text
                .parts
                .iter()
                .map(|part| ValueSource::from_template_part(part, shape))
                .collect(),
            is_literal: text
                .parts
                .iter()
                .map(|part| matches!(part, TemplatePart::Literal(_)))
                .collect(),
        }
    }

    /// Returns the text for `row`. As in an SQL concatenation, the result is NULL (`None`) if any
    /// part is NULL. A template with a single placeholder shares the row's buffer where
    /// possible.
    pub(super) fn evaluate(&self, row: &Row<'_>) -> Result<Option<Bytes>, RoutingError> {
        if let [source] = &*self.sources {
            return row.shared_bytes(source);
        }
        let mut text = Vec::new();
        // The `""` is the argument `needed_by`. It only words the error for a NULL, and that error
        // is discarded here.
        match self.render(row, "", &mut text) {
            Ok(()) => Ok(Some(Bytes::from(text))),
            Err(RoutingError::NullColumn { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Appends the text for `row`, and fails if a part is NULL. `needed_by` says in that error what
    /// the text is for, such as `topic`.
    pub(super) fn render(
        &self,
        row: &Row<'_>,
        needed_by: &'static str,
        into: &mut Vec<u8>,
    ) -> Result<(), RoutingError> {
        for source in &self.sources {
            if !row.append_unless_null(source, into)? {
                return Err(RoutingError::NullColumn {
                    column: row.source_name(source),
                    needed_by,
                });
            }
        }
        Ok(())
    }

    /// Appends a destination name like [`Template::render`], but passes each placeholder's value
    /// through `escape`. An HTTP path needs this, so that a `/` in a column does not start a
    /// new segment.
    ///
    /// `escape` takes the text rendered so far and the value, and returns `None` if the value is
    /// not allowed at that point. `rules` describes the sink's valid names, and is used here
    /// only to word the errors.
    pub(super) fn render_escaped(
        &self,
        row: &Row<'_>,
        rules: &'static NameRules,
        escape: Escape,
        into: &mut Vec<u8>,
    ) -> Result<(), RoutingError> {
        let mut name = Vec::new();
        for (source, is_literal) in self.sources.iter().zip(&self.is_literal) {
            let start = name.len();
            if !row.append_unless_null(source, &mut name)? {
                let destination_kind = rules.word;
                return Err(RoutingError::NullColumn {
                    column: row.source_name(source),
                    needed_by: destination_kind,
                });
            }
            if !is_literal {
                let (before, value) = name.split_at(start);
                let escaped = escape(before, value).ok_or_else(|| {
                    RoutingError::illegal_name(rules, &String::from_utf8_lossy(&name))
                })?;
                name.splice(start.., escaped.bytes());
            }
        }
        into.append(&mut name);
        Ok(())
    }

    /// Returns the source of the template's part, if it has exactly one part.
    pub(super) fn single_source(&self) -> Option<&ValueSource> {
        if let [source] = &*self.sources { Some(source) } else { None }
    }

    /// Returns the last filter, if the template is a single placeholder with filters.
    pub(super) fn last_filter(&self) -> Option<Filter> {
        let Some(ValueSource::Filtered(_, filters)) = self.single_source() else { return None };
        filters.last().copied()
    }

    /// Returns whether the template refers to a column that the shape does not have.
    pub(super) fn lacks_a_column(&self) -> bool {
        self.sources.iter().any(ValueSource::is_missing)
    }
}
