//! Converts [`StoredEvent`]s to query parameters, and builds the SQL that turns those back into
//! rows.
//!
//! Each column is one parameter of the type `text[]`, with an element for each event. JSON would be
//! simpler, but the server parses it several times. A column that is itself an array is sent as an
//! array literal, because the rows of a two-dimensional array cannot differ in length.

use std::borrow::Cow;

use super::{COLUMNS, StoredEvent};

/// A value in PostgreSQL's input syntax, or `None` for NULL.
type Text<'a> = Option<Cow<'a, str>>;

/// Returns one parameter for each of [`COLUMNS`].
pub fn column_arrays(events: Vec<StoredEvent<'_>>) -> [Vec<Text<'_>>; COLUMNS.len()] {
    let mut arrays = COLUMNS.map(|_| Vec::with_capacity(events.len()));
    for event in events {
        for (array, text) in arrays.iter_mut().zip(column_texts(event)) {
            array.push(text);
        }
    }
    arrays
}

/// Returns a subquery for the rows of [`column_arrays`], whose parameters are numbered from
/// `first_parameter`. `OFFSET 0` makes the server convert each value only once.
pub fn rows_from_arrays_sql(first_parameter: usize) -> String {
    let names = COLUMNS.map(|(name, _)| name).join(", ");
    let typed_values = COLUMNS.map(|(name, kind)| format!("{name}::{kind}")).join(", ");
    let numbers = first_parameter..first_parameter + COLUMNS.len();
    let arrays = Vec::from_iter(numbers.map(|number| format!("${number}::text[]"))).join(", ");
    format!("(SELECT {typed_values} FROM unnest({arrays}) AS texts ({names}) OFFSET 0)")
}

/// Returns the event's values in the order of [`COLUMNS`].
fn column_texts(event: StoredEvent<'_>) -> [Text<'_>; COLUMNS.len()] {
    let refusal = event.refusal;
    [
        Some(displayed(event.commit_lsn)),
        Some(displayed(event.ordinal)),
        Some(event.id),
        Some(Cow::Borrowed(event.state.name())),
        event.sink,
        Some(event.destination),
        event.key.map(array_literal),
        event.aggregate_id,
        event.event_type,
        refusal.code.map(Cow::Owned),
        refusal.reason.map(Cow::Owned),
        refusal.fix.map(Cow::Owned),
        refusal.class.map(Cow::Owned),
        Some(displayed(refusal.attempts)),
        refusal.first_tried_at.map(displayed),
        refusal.last_tried_at.map(displayed),
        Some(displayed(event.committed_at)),
        Some(displayed(event.xid)),
        Some(event.table_schema),
        Some(event.table_name),
        Some(array_literal(event.column_names.into_iter().map(Some))),
        Some(number_array_literal(event.column_types.into_iter().map(Some))),
        Some(array_literal(event.column_values)),
        event.column_lengths.map(number_array_literal),
        Some(displayed(event.is_escaped)),
        Some(displayed(event.size)),
    ]
}

fn displayed<'a>(value: impl ToString) -> Cow<'a, str> {
    Cow::Owned(value.to_string())
}

fn number_array_literal<'a>(numbers: impl IntoIterator<Item = Option<u32>>) -> Cow<'a, str> {
    array_literal(numbers.into_iter().map(|number| number.map(displayed)))
}

/// Formats an array, as in `{"a",NULL}`. Every text is quoted, so that the server keeps its spaces,
/// and does not take the word `NULL` for a missing value.
fn array_literal<'a>(elements: impl IntoIterator<Item = Text<'a>>) -> Cow<'a, str> {
    let mut literal = String::from("{");
    for (index, element) in elements.into_iter().enumerate() {
        if index > 0 {
            literal.push(',');
        }
        match element {
            Some(text) => push_quoted(&mut literal, &text),
            None => literal.push_str("NULL"),
        }
    }
    literal.push('}');
    Cow::Owned(literal)
}

fn push_quoted(literal: &mut String, text: &str) {
    literal.reserve(text.len());
    literal.push('"');
    for character in text.chars() {
        if matches!(character, '"' | '\\') {
            literal.push('\\');
        }
        literal.push(character);
    }
    literal.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_literal_quotes_every_text() {
        let texts = [Some(""), None, Some("NULL"), Some(r#" {"é\", b} "#)];
        let literal = array_literal(texts.map(|text| text.map(Cow::Borrowed)));
        assert_eq!(literal, r#"{"",NULL,"NULL"," {\"é\\\", b} "}"#);
    }

    #[test]
    fn an_array_literal_can_be_empty() {
        assert_eq!(array_literal(Vec::new()), "{}");
    }
}
