//! A template of the configuration, bound to rows of one shape.

use bytes::Bytes;

use super::obstacle::Obstacle;
use super::row::{Row, ValueSource};
use crate::config::{Filter, TemplateText};
use crate::outbox::Shape;

/// A template for rows of one shape: where each part comes from.
#[derive(Debug)]
pub(super) struct Template(Vec<ValueSource>);

impl Template {
    pub(super) fn bind(text: &TemplateText, shape: &Shape) -> Self {
        Self(text.parts.iter().map(|part| ValueSource::of_part(part, shape)).collect())
    }

    /// The text for `row`, without a copy if it is one value of the row. As in SQL, a NULL in it makes
    /// it NULL.
    pub(super) fn share(&self, row: &Row<'_>) -> Result<Option<Bytes>, Obstacle> {
        if let [source] = &*self.0 {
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
        for source in &self.0 {
            if !row.write(source, into)? {
                return Err(Obstacle::Null { column: row.name(source), wants });
            }
        }
        Ok(())
    }

    /// Its only part, if it has exactly one.
    pub(super) fn only(&self) -> Option<&ValueSource> {
        if let [source] = &*self.0 { Some(source) } else { None }
    }

    /// The last filter of its only part.
    pub(super) fn last_filter(&self) -> Option<Filter> {
        let Some(ValueSource::Filtered(_, filters)) = self.only() else { return None };
        filters.last().copied()
    }

    /// Whether rows of the shape lack a column that it names.
    pub(super) fn lacks_a_column(&self) -> bool {
        self.0.iter().any(ValueSource::is_missing)
    }
}
