//! A column's default as Debezium reports it. It appears in the schema, and replaces NULL.

use super::types::ConnectType;

/// The value of a default expression, in PostgreSQL's text format. `None` if Debezium has none for it.
///
/// Debezium evaluates nothing. For a function call such as `now()` it takes the zero value of the type. For any other
/// expression it takes the first quoted literal, or else the whole text, which the caller discards unless it fits the type.
pub(super) fn value(expression: &str, kind: &ConnectType) -> Option<String> {
    if expression.starts_with("NULL") || *kind == ConnectType::Bytes {
        return None;
    }
    if let Some((literal, _)) = expression.strip_prefix('\'').and_then(|it| it.rsplit_once('\'')) {
        return Some(literal.replace("''", "'"));
    }
    let text = expression.split('\'').nth(1).unwrap_or(expression);
    match kind {
        ConnectType::Enum(_) => None,
        _ if is_call(expression) => Some(zero(kind).to_owned()),
        ConnectType::Boolean => Some((text == "true").to_string()),
        ConnectType::Uuid if text.len() != zero(kind).len() => None,
        _ => Some(text.to_owned()),
    }
}

/// Whether it begins with a function call, within at most one parenthesis, or is the current date or time.
fn is_call(expression: &str) -> bool {
    const NOW: [&str; 5] =
        ["CURRENT_TIMESTAMP", "CURRENT_TIME", "CURRENT_DATE", "LOCALTIME", "LOCALTIMESTAMP"];
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.');
    let call = expression.strip_prefix('(').unwrap_or(expression).split_once('(');
    NOW.contains(&expression)
        || call.is_some_and(|(name, _)| !name.is_empty() && name.chars().all(is_name))
}

fn zero(kind: &ConnectType) -> &'static str {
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
    use crate::routing::connect::datum::Datum;

    #[test]
    fn only_a_leading_function_call_counts_as_zero() {
        let number = ConnectType::Integer(64);
        let text = ConnectType::String;
        for (expression, kind, expected) in [
            ("txid_current()", &number, Some("0")),
            ("(txid_current() + 1)", &number, Some("0")),
            ("((EXTRACT(epoch FROM now()) * (1000)::numeric))::bigint", &number, None),
            ("(1 + 2)", &number, None),
            ("7", &number, Some("7")),
            ("(gen_random_uuid())::text", &text, Some("")),
            ("('a'::text || md5('b'::text))", &text, Some("a")),
        ] {
            let found = value(expression, kind).filter(|it| Datum::parse(kind, it).is_some());
            assert_eq!(found.as_deref(), expected, "{expression}");
        }
    }
}
