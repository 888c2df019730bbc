//! A template of the configuration, bound to rows of one shape.

use bytes::Bytes;

use super::obstacle::Obstacle;
use super::row::{Row, ValueSource};
use crate::config::{Escape, Filter, NameRules, TemplatePart, TemplateText};
use crate::outbox::Shape;

/// A template for rows of one shape: where each part comes from.
#[derive(Debug)]
pub(super) struct Template {
    sources: Vec<ValueSource>,
    /// One for each source.
    is_literal: Vec<bool>,
}

impl Template {
    pub(super) fn bind(text: &TemplateText, shape: &Shape) -> Self {
        Self {
            sources: text.parts.iter().map(|part| ValueSource::of_part(part, shape)).collect(),
            is_literal: text
                .parts
                .iter()
                .map(|part| matches!(part, TemplatePart::Literal(_)))
                .collect(),
        }
    }

    /// The text for `row`, without a copy if it is one value of the row. As in SQL, a NULL in it makes
    /// it NULL.
    pub(super) fn share(&self, row: &Row<'_>) -> Result<Option<Bytes>, Obstacle> {
        if let [source] = &*self.sources {
            return row.share(source);
        }
        let mut text = Vec::new();
        match self.render(row, "", &mut text) {
            Ok(()) => Ok(Some(Bytes::from(text))),
            Err(Obstacle::Null { .. }) => Ok(None),
            Err(obstacle) => Err(obstacle),
        }
    }

    /// Appends the text for `row`; [`Obstacle::Null`], with what `wants` it, if a part is NULL.
    pub(super) fn render(
        &self,
        row: &Row<'_>,
        wants: &'static str,
        into: &mut Vec<u8>,
    ) -> Result<(), Obstacle> {
        for source in &self.sources {
            if !row.write(source, into)? {
                return Err(Obstacle::Null { column: row.name(source), wants });
            }
        }
        Ok(())
    }

    /// The same, with `escape` applied to every placeholder's value.
    pub(super) fn render_escaped(
        &self,
        row: &Row<'_>,
        rules: &'static NameRules,
        escape: Escape,
        into: &mut Vec<u8>,
    ) -> Result<(), Obstacle> {
        let mut name = Vec::new();
        for (source, is_literal) in self.sources.iter().zip(&self.is_literal) {
            let start = name.len();
            if !row.write(source, &mut name)? {
                return Err(Obstacle::Null { column: row.name(source), wants: rules.word });
            }
            if !is_literal {
                let (before, value) = name.split_at(start);
                let escaped = escape(before, value).ok_or_else(|| {
                    Obstacle::illegal_name(rules, &String::from_utf8_lossy(&name))
                })?;
                name.splice(start.., escaped.bytes());
            }
        }
        into.append(&mut name);
        Ok(())
    }

    /// Its only part, if it has exactly one.
    pub(super) fn only(&self) -> Option<&ValueSource> {
        if let [source] = &*self.sources { Some(source) } else { None }
    }

    /// The last filter of its only part.
    pub(super) fn last_filter(&self) -> Option<Filter> {
        let Some(ValueSource::Filtered(_, filters)) = self.only() else { return None };
        filters.last().copied()
    }

    /// Whether rows of the shape lack a column that it names.
    pub(super) fn lacks_a_column(&self) -> bool {
        self.sources.iter().any(ValueSource::is_missing)
    }
}
