//! Infers the PostgreSQL types of query parameters from their Rust values.
//!
//! `SqlSession` sends unnamed statements in one round trip, so it must declare the types instead of
//! asking the server.

use bytes::BytesMut;
use tokio_postgres::types::{ToSql, Type};

/// The parameter types that the relay's queries use. The most frequent ones are tried first.
const TYPES: [Type; 8] = [
    Type::TEXT,
    Type::INT8,
    Type::INT4,
    Type::BOOL,
    Type::TEXT_ARRAY,
    Type::INT8_ARRAY,
    Type::OID,
    Type::BOOL_ARRAY,
];

/// Pairs each parameter with the first of [`TYPES`] that it can be encoded as, or else with
/// `UNKNOWN`.
pub(super) fn with_inferred_types<'a>(
    parameters: &[&'a (dyn ToSql + Sync)],
) -> Vec<(&'a (dyn ToSql + Sync), Type)> {
    let can_encode = |parameter: &dyn ToSql, sql_type: &Type| {
        parameter.to_sql_checked(sql_type, &mut BytesMut::new()).is_ok()
    };
    let type_of = |parameter: &(dyn ToSql + Sync)| {
        TYPES.into_iter().find(|sql_type| can_encode(parameter, sql_type)).unwrap_or(Type::UNKNOWN)
    };
    parameters.iter().map(|parameter| (*parameter, type_of(*parameter))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_has_the_type_that_our_sql_expects() {
        let text = "a".to_owned();
        let none: Option<&str> = None;
        let texts: &[&str] = &["a"];
        let parameters: [&(dyn ToSql + Sync); 9] = [
            &text,
            &none,
            &texts,
            &7_i64,
            &7_i32,
            &7_u32,
            &true,
            &vec![7_i64],
            &vec![text.clone()],
        ];
        let types: Vec<_> =
            with_inferred_types(&parameters).into_iter().map(|(_, sql_type)| sql_type).collect();

        let expected = [
            Type::TEXT,
            Type::TEXT,
            Type::TEXT_ARRAY,
            Type::INT8,
            Type::INT4,
            Type::OID,
            Type::BOOL,
            Type::INT8_ARRAY,
            Type::TEXT_ARRAY,
        ];
        assert_eq!(types, expected);
    }
}
