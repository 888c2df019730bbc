//! JSON Schema validation with `boon`, whose own messages would quote the payload.

use std::fmt;

use boon::{
    CompileError, Compiler, ErrorKind, InstanceToken, SchemaIndex, Schemas, SchemeUrlLoader,
    ValidationError,
};
use serde_json::Value;

use super::{MAX_DEPTH, SchemaTexts, Violation};

/// The base of relative names. No loader serves this scheme.
const BASE: &str = "schema:///";

pub struct JsonSchema {
    schemas: Schemas,
    root: SchemaIndex,
}

impl JsonSchema {
    pub fn compile(texts: &SchemaTexts) -> Result<Self, String> {
        let (mut schemas, mut compiler, mut root) =
            (Schemas::new(), Compiler::new(), None::<String>);
        // The default loader reads any file.
        compiler.use_loader(Box::new(SchemeUrlLoader::new()));
        compiler.enable_format_assertions();
        let documents = texts.parsed()?;
        let root_id = documents.first().and_then(|(_, it)| absolute_id(it)?.rsplit_once('/'));
        for (name, document) in &documents {
            let url = if name.contains(':') {
                (*name).to_owned()
            } else {
                format!("{BASE}{}", name.trim_start_matches('/'))
            };
            // A relative `$ref` resolves against the `$id` of the schema that contains it.
            let sibling =
                root_id.filter(|_| root.is_some()).map(|(base, _)| format!("{base}/{name}"));
            for url in [Some(url.as_str()), absolute_id(document), sibling.as_deref()]
                .into_iter()
                .flatten()
            {
                compiler.add_resource(url, document.clone()).map_err(|it| explain(&it))?;
            }
            root.get_or_insert(url);
        }
        let root =
            compiler.compile(&root.unwrap_or_default(), &mut schemas).map_err(|it| explain(&it))?;
        Ok(Self { schemas, root })
    }

    pub fn validate(&self, json: &[u8]) -> Result<(), Violation> {
        let text = str::from_utf8(json).map_err(|_| Violation::not_json())?;
        let value = serde_json::from_str(text).map_err(|_| match serde_json::from_str::<serde::de::IgnoredAny>(text) {
            Ok(_) => Violation::new(format!("is nested more than {MAX_DEPTH} levels deep, or has a number or escape that is out of range")),
            Err(_) => Violation::not_json(),
        })?;
        if depth(&value) > MAX_DEPTH {
            return Err(Violation::too_deep());
        }
        self.schemas.validate(&value, self.root).map_err(|error| violation(&error))
    }
}

impl fmt::Debug for JsonSchema {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JsonSchema")
    }
}

fn absolute_id(document: &Value) -> Option<&str> {
    document.get("$id").or(document.get("id"))?.as_str().filter(|id| id.contains(':'))
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

fn explain(error: &CompileError) -> String {
    let text = match error {
        CompileError::LoadUrlError { url, .. } | CompileError::UnsupportedUrlScheme { url } => {
            format!(
                "it refers to `{url}`, which is not among its `references`; pgoutbox never fetches a `$ref`"
            )
        }
        other => Vec::from_iter(format!("{other:#}").split_whitespace().take(60)).join(" "),
    };
    text.replace(BASE, "")
}

/// The first rule that failed.
fn violation(error: &ValidationError<'_, '_>) -> Violation {
    let found = match (&error.kind, error.causes.first()) {
        (
            ErrorKind::Group
            | ErrorKind::Schema { .. }
            | ErrorKind::Reference { .. }
            | ErrorKind::AllOf,
            Some(cause),
        ) => return violation(cause),
        (ErrorKind::Required { want }, _) => {
            Violation::new("fails `required`").in_member(want.first().unwrap_or(&""))
        }
        (ErrorKind::AdditionalProperties { got }, _) => {
            Violation::new("fails `additionalProperties`")
                .in_member(got.first().map_or("", |it| it))
        }
        (kind, _) => {
            let rule = kind.keyword_path().map_or("false", |it| it.keyword);
            Violation::new(format!(
                "fails `{rule}` of `{}`",
                error.schema_url.trim_start_matches(BASE)
            ))
        }
    };
    error.instance_location.tokens.iter().rev().fold(found, |found, token| match token {
        InstanceToken::Prop(name) => found.in_member(name),
        InstanceToken::Item(index) => found.in_item(*index),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compile(documents: &[(&str, &str)]) -> Result<JsonSchema, String> {
        let mut texts = SchemaTexts::default();
        documents.iter().try_for_each(|(name, text)| texts.add(name, text))?;
        JsonSchema::compile(&texts)
    }

    #[test]
    fn a_violation_names_the_path_and_the_rule_but_not_the_value() {
        let order = r#"{"required": ["to"], "additionalProperties": false, "properties": {"to": {"items": {"$ref": "mail.json"}}}}"#;
        let schema =
            compile(&[("s/order.json", order), ("s/mail.json", r#"{"format": "email"}"#)]).unwrap();
        schema.validate(br#"{"to": ["a@example.com"]}"#).unwrap();
        for (payload, reason) in [
            (
                r#"{"to": ["a@example.com", "secret"]}"#,
                "`$.to[1]` fails `format` of `s/mail.json#`",
            ),
            ("{}", "`$.to` fails `required`"),
            (r#"{"to": [], "a\nb": "secret"}"#, r#"`$["a\nb"]` fails `additionalProperties`"#),
            ("secret", "`$` is not valid JSON"),
        ] {
            assert_eq!(schema.validate(payload.as_bytes()).unwrap_err().to_string(), reason);
        }
    }

    #[test]
    fn a_reference_resolves_only_to_a_listed_document() {
        let file = concat!(
            "file://",
            env!("CARGO_MANIFEST_DIR"),
            "/src/config/json_schema/pgoutbox.schema.json"
        );
        for url in [file, "http://127.0.0.1:1/a.json", "../a.json"] {
            let error = compile(&[("a", &format!(r#"{{"$ref": "{url}"}}"#))]).unwrap_err();
            assert!(error.contains("never fetches"), "{error}");
        }
        let root = ("a", r#"{"$id": "https://example.com/s/a", "$ref": "b"}"#);
        for other in [
            ("b", r#"{"type": "null"}"#),
            ("x", r#"{"$id": "https://example.com/s/b", "type": "null"}"#),
        ] {
            assert!(compile(&[root, other]).unwrap().validate(b"1").is_err());
        }
    }

    #[test]
    fn nesting_and_size_are_limited() {
        let schema = compile(&[("a", r##"{"items": {"$ref": "#"}}"##)]).unwrap();
        let nested = |depth| schema.validate(("[".repeat(depth) + &"]".repeat(depth)).as_bytes());
        nested(64).unwrap();
        for depth in [65, 100_000] {
            assert!(nested(depth).unwrap_err().to_string().contains("64 levels"));
        }
        assert!(compile(&[("a", &" ".repeat(2 << 20))]).unwrap_err().contains("1 MiB"));
    }
}
