//! Builds the validator of a schema from its documents. No other URL or file is ever read.

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;

use jsonschema::{
    PatternOptions, Retrieve, Uri, ValidationError, ValidationOptions, Validator, formats,
};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde_json::{Value, json};

use super::metered::MeteredJson;
use super::pattern;
use crate::schema::SchemaTexts;

/// The base of relative names.
const BASE: &str = "schema:///";
const NOT_IN_URI: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'[')
    .add(b']')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');
/// The only keyword of a document that is not listed. It fails to compile, so only an unused definition may refer to one.
const UNLISTED: &str = "pgoutbox.unlisted";
/// For a match of `patternProperties`.
pub(super) const NAME_BACKTRACKS: usize = 1000;

type FormatCheck = fn(&str) -> bool;
/// The validator would ignore these in the drafts that precede them, or reject common values.
const FORMATS: [(&str, FormatCheck); 10] = [
    ("duration", is_duration),
    ("hostname", |it| formats::is_valid_hostname_rfc1034(it.strip_suffix('.').unwrap_or(it))),
    ("idn-hostname", formats::is_valid_idn_hostname),
    ("iri", formats::is_valid_iri),
    ("iri-reference", formats::is_valid_iri_reference),
    ("json-pointer", formats::is_valid_json_pointer),
    ("relative-json-pointer", formats::is_valid_relative_json_pointer),
    ("uri-reference", formats::is_valid_uri_reference),
    ("uri-template", formats::is_valid_uri_template),
    ("uuid", formats::is_valid_uuid),
];

/// By decoded URL.
#[derive(Clone)]
struct Documents(Arc<HashMap<String, Value>>);

impl Retrieve for Documents {
    fn retrieve(&self, uri: &Uri<String>) -> Result<Value, Box<dyn Error + Send + Sync>> {
        let url = decoded(uri.as_str());
        Ok(self.0.get(&url).cloned().unwrap_or_else(|| json!({UNLISTED: url})))
    }
}

/// Also returns whether matching a member's name may backtrack.
pub(super) fn compile(
    texts: &SchemaTexts,
    checks_formats: bool,
) -> Result<(Validator<MeteredJson>, bool), String> {
    let parsed = texts.parsed(str::to_owned)?;
    let (root_name, root) = parsed.first().ok_or("it is empty")?;
    let documents = documents(&parsed);
    let base = url(root_name);
    let options = || {
        options(checks_formats)
            .with_retriever(documents.clone())
            .with_base_uri(utf8_percent_encode(&base, NOT_IN_URI).to_string())
    };
    let backtracking = PatternOptions::fancy_regex().backtrack_limit(NAME_BACKTRACKS);
    match options().with_pattern_options(PatternOptions::regex()).build(root) {
        Ok(validator) => Ok((validator, false)),
        Err(_) => Ok((
            options().with_pattern_options(backtracking).build(root).map_err(|it| explain(&it))?,
            true,
        )),
    }
}

/// A location in a schema, as its author names it.
pub(super) fn display(url: &str) -> String {
    decoded(url).replace(BASE, "")
}

fn options(checks_formats: bool) -> ValidationOptions<'static, Arc<dyn Retrieve>, MeteredJson> {
    let options = jsonschema::options_for()
        .should_validate_formats(checks_formats)
        .with_keyword("pattern", |_, value, _| pattern::compile(value))
        .with_keyword(UNLISTED, |_, url, _| {
            Err(ValidationError::schema(format!(
                "it refers to `{}`, which is not among its `references`; pgoutbox never fetches a `$ref`",
                url.as_str().unwrap_or_default()
            )))
        })
        .without_content_media_type_support("application/json");
    let encodings = ["base16", "base32", "base32hex", "base64", "base64url"];
    let options =
        encodings.into_iter().fold(options, ValidationOptions::without_content_encoding_support);
    FORMATS.into_iter().fold(options, |it, (name, check)| it.with_format(name, check))
}

/// Unlike RFC 3339, ISO 8601 and Java omit a zero between two units, as in `PT1H2S`.
fn is_duration(text: &str) -> bool {
    let with_zeros =
        [('Y', 'D'), ('H', 'S')].into_iter().fold(text.to_owned(), |text, (from, to)| {
            match text.split_once(from) {
                Some((head, tail))
                    if tail.trim_start_matches(|it: char| it.is_ascii_digit()).starts_with(to) =>
                {
                    format!("{head}{from}0M{tail}")
                }
                _ => text,
            }
        });
    formats::is_valid_duration(&with_zeros)
}

/// Each document is found by its name and by its `$id`.
fn documents(parsed: &[(&str, Value)]) -> Documents {
    let root_folder = parsed.first().and_then(|(_, it)| absolute_id(it)?.rsplit_once('/'));
    let mut all = HashMap::new();
    for (name, document) in parsed {
        // A relative `$ref` resolves against the `$id` of the schema that contains it.
        let sibling = root_folder.map(|(folder, _)| format!("{folder}/{name}"));
        for url in [Some(url(name)), absolute_id(document).map(str::to_owned), sibling]
            .into_iter()
            .flatten()
        {
            let url = utf8_percent_encode(url.trim_end_matches('#'), NOT_IN_URI).to_string();
            let normalized = jsonschema::uri::from_str(&url).map_or(url, Uri::into_string);
            all.entry(decoded(&normalized)).or_insert_with(|| document.clone());
        }
    }
    Documents(all.into())
}

fn url(name: &str) -> String {
    if name.contains(':') {
        name.to_owned()
    } else {
        format!("{BASE}{}", name.trim_start_matches('/'))
    }
}

fn decoded(url: &str) -> String {
    percent_decode_str(url).decode_utf8_lossy().into_owned()
}

fn absolute_id(document: &Value) -> Option<&str> {
    document.get("$id").or(document.get("id"))?.as_str().filter(|id| id.contains(':'))
}

fn explain(error: &ValidationError<'_>) -> String {
    let words = error.to_string();
    let text = display(&Vec::from_iter(words.split_whitespace().take(60)).join(" "));
    match error.instance_path().as_str() {
        "" => text,
        path => format!("at `{path}`: {text}"),
    }
}
