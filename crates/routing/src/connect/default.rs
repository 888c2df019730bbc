//! Derives a column's default value from its SQL default expression, as Debezium does. The value
//! appears in the field's Kafka Connect schema, and is sent in place of NULL.

use super::types::ConnectType;

/// Returns the value of a default expression in PostgreSQL's text format, or `None` if Debezium
/// would report no default.
///
/// Debezium does not evaluate the expression. For a function call such as `now()`, it takes the
/// type's *zero value*, such as 0, the empty string or the Unix epoch. For any other expression, it
/// takes the first quoted literal, or else the whole text. The result may thus be invalid for the
/// type `kind`, as `(1 + 2)` is for an integer, and the caller must then discard it.
pub(super) fn from_expression(expression: &str, kind: &ConnectType) -> Option<String> {
    // A binary column gets no default, whatever its expression.
    if expression.starts_with("NULL") || *kind == ConnectType::Bytes {
        return None;
    }

    // The usual case is a literal with a cast, such as `'new'::text`.
    if let Some(after_quote) = expression.strip_prefix('\'')
        && let Some((literal, _cast)) = after_quote.rsplit_once('\'')
    {
        return Some(literal.replace("''", "'"));
    }

    let first_literal = expression.split('\'').nth(1);
    let text = first_literal.unwrap_or(expression);
    match kind {
        // An enum gets a default only from a plain literal, which was handled above.
        ConnectType::Enum(_) => None,
        _ if is_function_call(expression) => Some(zero_value(kind).to_owned()),
        ConnectType::Boolean => Some((text == "true").to_string()),
        // The caller's validation treats a UUID as an arbitrary string, and would not discard a
        // malformed one. Text that does not have the length of a UUID is therefore
        // discarded here.
        ConnectType::Uuid if text.len() != zero_value(kind).len() => None,
        _ => Some(text.to_owned()),
    }
}

/// Returns whether `expression` begins with a function call, optionally after one opening
/// parenthesis, or is an SQL keyword for the current date or time.
fn is_function_call(expression: &str) -> bool {
    const CURRENT_TIME_KEYWORDS: [&str; 5] =
        ["CURRENT_TIMESTAMP", "CURRENT_TIME", "CURRENT_DATE", "LOCALTIME", "LOCALTIMESTAMP"];
    let is_identifier_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.');
    let name_and_arguments = expression.strip_prefix('(').unwrap_or(expression).split_once('(');
    CURRENT_TIME_KEYWORDS.contains(&expression)
        || name_and_arguments
            .is_some_and(|(name, _)| !name.is_empty() && name.chars().all(is_identifier_char))
}

/// Returns the placeholder that Debezium uses for a computed default of this type, in PostgreSQL's
/// text format.
fn zero_value(kind: &ConnectType) -> &'static str {
    match kind {
        ConnectType::String => "",
        ConnectType::Uuid => "00000000-0000-0000-0000-000000000000",
        ConnectType::Json => "{}",
        ConnectType::Boolean => "false",
        ConnectType::ZonedTimestamp(_) => "1970-01-01 00:00:00+00",
        ConnectType::Timestamp(_) => "1970-01-01 00:00:00",
        ConnectType::Date(_) => "1970-01-01",
        ConnectType::Time(_) => "00:00:00",
        _ => "0",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::datum::Datum;

    #[test]
    fn only_a_leading_function_call_gives_the_zero_value() {
        let number = ConnectType::Integer(/* bits */ 64);
        let text = ConnectType::String;
        for (expression, kind, expected) in [
            ("txid_current()", &number, Some("0")),
            ("(txid_current() + 1)", &number, Some("0")),
            // These two do not begin with a function call, so their whole text is taken, which is
            // not a valid integer.
            ("((EXTRACT(epoch FROM now()) * (1000)::numeric))::bigint", &number, None),
            ("(1 + 2)", &number, None),
            ("7", &number, Some("7")),
            ("(gen_random_uuid())::text", &text, Some("")),
            ("('a'::text || md5('b'::text))", &text, Some("a")),
        ] {
            // Like the real caller, discard a result that does not parse as the type.
            let found =
                from_expression(expression, kind).filter(|it| Datum::parse(kind, it).is_some());
            assert_eq!(found.as_deref(), expected, "{expression}");
        }
    }
}
