//! Extracts a member from a column that holds a JSON object, for placeholders such as
//! `${payload.customer.id}`.

use std::borrow::Cow;
use std::collections::HashMap;

use serde_json::value::RawValue;

/// Returns the JSON text of the member that the names in `path` lead to. A missing member or `null`
/// gives `None`. Fails if `json` is not valid JSON.
///
/// The same members are also extracted in SQL, with PostgreSQL's JSON operators, when a resend
/// queries the table. Both must find the same value, so this function must agree with those
/// operators for every path through nested objects.
pub(super) fn find<'j>(json: &'j [u8], path: &[String]) -> serde_json::Result<Option<&'j str>> {
    let mut value: &RawValue = serde_json::from_slice(json)?;
    for name in path {
        if !value.get().starts_with('{') {
            return Ok(None);
        }
        let members: HashMap<String, &RawValue> = serde_json::from_str(value.get())?;
        let Some(member) = members.get(name) else { return Ok(None) };
        value = member;
    }
    Ok(Some(value.get()).filter(|text| *text != "null"))
}

/// Like [`find`], but unescapes a string.
pub(super) fn extract<'j>(
    json: &'j [u8],
    path: &[String],
) -> serde_json::Result<Option<Cow<'j, [u8]>>> {
    Ok(match find(json, path)? {
        None => None,
        Some(text) if text.starts_with('"') => {
            Some(serde_json::from_str::<String>(text)?.into_bytes().into())
        }
        Some(other) => Some(other.as_bytes().into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_is_unquoted_and_other_values_are_unchanged() {
        let json = br#" {"a": {"s": "x\"y", "n": 1.10, "o": {"k": [1, 2]}, "z": null}}"#;
        let get = |path: &str| {
            let path: Vec<String> = path.split('.').map(str::to_owned).collect();
            extract(json, &path).unwrap().map(|it| String::from_utf8(it.into_owned()).unwrap())
        };
        let found = ["a.s", "a.n", "a.o"].map(|path| get(path).unwrap());
        assert_eq!(found, ["x\"y", "1.10", r#"{"k": [1, 2]}"#]);
        assert_eq!(["a.z", "a.absent", "a.s.deeper"].map(get), [None, None, None]);
        assert!(extract(b"plain text", &["a".to_owned()]).is_err());
    }
}
