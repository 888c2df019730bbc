//! The types of query parameters, which an unnamed statement must declare.

use bytes::BytesMut;
use tokio_postgres::types::{ToSql, Type};

/// The types of parameters in our SQL, the usual ones first.
const TYPES: [Type; 7] =
    [Type::TEXT, Type::INT8, Type::INT4, Type::BOOL, Type::TEXT_ARRAY, Type::INT8_ARRAY, Type::OID];

/// Each parameter with the first type that it can be written as.
pub(super) fn typed<'a>(
    parameters: &[&'a (dyn ToSql + Sync)],
) -> Vec<(&'a (dyn ToSql + Sync), Type)> {
    let fits = |parameter: &dyn ToSql, kind: &Type| {
        parameter.to_sql_checked(kind, &mut BytesMut::new()).is_ok()
    };
    let type_of = |parameter: &(dyn ToSql + Sync)| {
        TYPES.into_iter().find(|kind| fits(parameter, kind)).unwrap_or(Type::UNKNOWN)
    };
    parameters.iter().map(|parameter| (*parameter, type_of(*parameter))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_has_the_type_that_our_sql_expects() {
        let (text, none): (String, Option<&str>) = ("a".to_owned(), None);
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
        let types: Vec<_> = typed(&parameters).into_iter().map(|(_, kind)| kind).collect();
        let text = Type::TEXT;
        let texts = Type::TEXT_ARRAY;
        let int8 = Type::INT8;
        let expected = [
            text.clone(),
            text,
            texts.clone(),
            int8,
            Type::INT4,
            Type::OID,
            Type::BOOL,
            Type::INT8_ARRAY,
            texts,
        ];
        assert_eq!(types, expected);
    }
}
