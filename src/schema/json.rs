//! JSON Schema validation with `boon`, whose own messages would quote the payload.

mod budget;
mod multiple;

use std::fmt;

use boon::{
    CompileError, Compiler, ErrorKind, InstanceToken, SchemaIndex, Schemas, SchemeUrlLoader,
    ValidationError,
};
use serde_json::{Map, Value, json};

use self::multiple::Divisors;
use super::{MAX_DEPTH, SchemaTexts, Violation};

/// The base of relative names. No loader serves this scheme.
const BASE: &str = "schema:///";
/// The steps for a verdict, and for a violation's path, which keeps the errors of every step in memory. Both grow with the payload.
const VERDICT_STEPS: usize = 250_000;
const PATH_STEPS: usize = 5_000;

pub struct JsonSchema {
    schemas: Schemas,
    root: SchemaIndex,
    /// The root as a condition, where `boon` stops at the first error and records none.
    verdict: SchemaIndex,
    divisors: Divisors,
}

impl JsonSchema {
    pub fn compile(texts: &SchemaTexts) -> Result<Self, String> {
        let (mut schemas, mut compiler, mut root) =
            (Schemas::new(), Compiler::new(), None::<String>);
        // The default loader reads any file.
        compiler.use_loader(Box::new(SchemeUrlLoader::new()));
        compiler.enable_format_assertions();
        for format in [budget::STEP].into_iter().chain(multiple::FORMATS) {
            compiler.register_format(format);
        }
        let (mut documents, mut divisors) = (texts.parsed()?, Divisors::default());
        for (_, document) in &mut documents {
            each_subschema(document, &mut |subschema| {
                budget::instrument(subschema);
                divisors.instrument(subschema);
            });
        }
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
        let (url, condition) = (root.unwrap_or_default(), "verdict:///");
        let root = compiler.compile(&url, &mut schemas).map_err(|it| explain(&it))?;
        compiler
            .add_resource(condition, json!({"if": {"$ref": url}, "else": false}))
            .map_err(|it| explain(&it))?;
        let verdict = compiler.compile(condition, &mut schemas).map_err(|it| explain(&it))?;
        Ok(Self { schemas, root, verdict, divisors })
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
        self.divisors.activate();
        let steps = VERDICT_STEPS + json.len();
        if budget::within(steps, || self.schemas.validate(&value, self.verdict).is_ok())
            .ok_or_else(|| Violation::inconclusive(steps))?
        {
            return Ok(());
        }
        let error = budget::within(PATH_STEPS + json.len() / 4, || {
            self.schemas.validate(&value, self.root).err()
        });
        Err(error.flatten().map_or_else(
            || Violation::new("fails a recursive `oneOf`, `anyOf` or `allOf`"),
            |it| violation(&it),
        ))
    }
}

impl fmt::Debug for JsonSchema {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JsonSchema")
    }
}

/// It also visits maps such as `properties`, whose members are objects or booleans even if they are named like a keyword.
fn each_subschema(schema: &mut Value, visit: &mut impl FnMut(&mut Map<String, Value>)) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(|it| each_subschema(it, visit)),
        Value::Object(members) => {
            let is_data = |name: &str| matches!(name, "const" | "enum");
            for (_, member) in members.iter_mut().filter(|it| !is_data(it.0)) {
                each_subschema(member, visit);
            }
            visit(members);
        }
        _ => {}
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
        // `boon` has no other error for a valid pattern that is too large to compile.
        CompileError::Bug(cause) if cause.is::<regex::Error>() => format!(
            "a `pattern` is too large: replace its counted repetition, such as `{{1,255}}`, with `+` and `maxLength` ({cause})"
        ),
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
        (ErrorKind::Format { want, .. }, _) if want.starts_with(multiple::PREFIX) => {
            let url = error.schema_url.trim_start_matches(BASE);
            let url = url.rsplit_once("/allOf/").map_or(url, |it| it.0);
            Violation::new(format!("fails `multipleOf` of `{url}`"))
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
    fn a_recursive_union_is_limited_in_steps() {
        let branch = |op| json!({"properties": {"arg": {"$ref": "#"}, "op": {"const": op}}});
        let tree = json!({"oneOf": [branch(0), branch(1), branch(2)]}).to_string();
        let schema = compile(&[("a", &tree)]).unwrap();
        let nested = |depth, leaf| {
            let payload = (0..depth).fold(json!({"op": leaf}), |it, _| json!({"arg": it, "op": 2}));
            schema.validate(payload.to_string().as_bytes())
        };
        assert!(nested(20, 0).unwrap_err().is_inconclusive);
        nested(8, 0).unwrap();
        for (depth, reason) in [(1, "fails `oneOf` of `a#`"), (8, "fails a recursive `oneOf`")] {
            let error = nested(depth, 3).unwrap_err();
            assert!(!error.is_inconclusive && error.to_string().contains(reason), "{error}");
        }

        let data = r#"{"oneOf": []}"#;
        let constant = compile(&[("a", &format!(r#"{{"const": {data}}}"#))]).unwrap();
        constant.validate(data.as_bytes()).unwrap();
    }

    #[test]
    fn multiples_are_decimal() {
        let of = |divisor: &str| {
            compile(&[("a", &format!(r#"{{"format": "double", "multipleOf": {divisor}}}"#))])
        };
        let (cents, nickels) = (of("0.01").unwrap(), of("0.05").unwrap());
        for (n, zeros) in (0..2000).zip((0..20).cycle()) {
            let price = format!("-{}.{:02}{}", n / 100, n % 100, "0".repeat(zeros));
            assert!(cents.validate(price.as_bytes()).is_ok(), "{price}");
            assert_eq!(nickels.validate(price.as_bytes()).is_ok(), n % 5 == 0, "{price}");
        }
        let error = cents.validate(b"19.991").unwrap_err().to_string();
        assert_eq!(error, "`$` fails `multipleOf` of `a#`");
        let even = of("2").unwrap();
        let verdicts =
            ["9007199254740993", "1e300", r#""a""#].map(|it| even.validate(it.as_bytes()).is_ok());
        assert_eq!(verdicts, [false, true, true]);
        assert!(of("0").is_err());
    }

    #[test]
    fn an_oversized_pattern_has_a_fix() {
        let error = compile(&[("a", r#"{"pattern": "^\\p{L}{1,255}$"}"#)]).unwrap_err();
        assert!(error.contains("`maxLength`"), "{error}");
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
