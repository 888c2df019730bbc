//! A column's default as Debezium reports it. It appears in the schema, and replaces NULL.

use super::types::ConnectType;

/// The value of a default expression, in PostgreSQL's text format. `None` if Debezium has none for it.
///
/// Debezium does not evaluate a function call such as `now()`, and takes the zero value of the type instead.
pub(super) fn value(expression: &str, kind: &ConnectType) -> Option<String> {
    if expression.starts_with("NULL") || *kind == ConnectType::Bytes {
        return None;
    }
    if let Some((literal, _)) = expression.strip_prefix('\'').and_then(|it| it.rsplit_once('\'')) {
        return Some(literal.replace("''", "'"));
    }
    if matches!(expression, "true" | "false") || expression.parse::<f64>().is_ok() {
        return Some(expression.to_owned());
    }
    let zero = match kind {
        ConnectType::String | ConnectType::Enum(_) => "",
        ConnectType::Uuid => "00000000-0000-0000-0000-000000000000",
        ConnectType::Json => "{}",
        ConnectType::Boolean => "false",
        ConnectType::ZonedTimestamp(_) => "1970-01-01 00:00:00+00",
        ConnectType::Timestamp(_) => "1970-01-01 00:00:00",
        ConnectType::Date(_) => "1970-01-01",
        ConnectType::Time(_) => "00:00:00",
        _ => "0",
    };
    Some(zero.to_owned())
}
