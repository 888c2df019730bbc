//! Builds a JSON Schema validator from a root schema and the documents that are listed as its
//! references.
//!
//! A `$ref` resolves only to one of these documents. No other URL or file is ever read.

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;

use jsonschema::{
    PatternCache, PatternOptions, Retrieve, Uri, ValidationError, ValidationOptions, formats,
};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde_json::{Value, json};

use super::metered::MeteredJson;
use super::pattern_memory::PatternMemory;
use super::{JsonSchema, pattern};
use crate::SchemaTexts;

/// The artificial base URL that turns a document's relative name into the absolute URL that the
/// validator needs.
const BASE_URL: &str = "schema:///";
/// The characters that must be percent-encoded in a URI.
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
/// A custom keyword that always fails to compile. A `$ref` to an unlisted document resolves to a
/// stub with only this keyword. The `$ref` is thus an error if the schema uses it, but harmless in
/// an unused definition.
const UNLISTED_DOCUMENT_KEYWORD: &str = "pgoutbox.unlisted";
/// The backtrack limit for matching one member name against a pattern of `patternProperties`.
pub(super) const MAX_BACKTRACKS_PER_NAME: usize = 1000;
/// How much of a compile error is shown, since it can quote a large part of the schema.
const MAX_ERROR_WORDS: usize = 60;

type Options = ValidationOptions<'static, Arc<dyn Retrieve>, MeteredJson>;

type FormatCheck = fn(&str) -> bool;
/// The checks that replace the validator's own for these values of `format`. The validator ignores
/// a format if the schema's draft predates it, and rejects some common durations and host names.
const FORMATS: [(&str, FormatCheck); 10] = [
    ("duration", is_duration),
    ("hostname", |name| formats::is_valid_hostname_rfc1034(name.strip_suffix('.').unwrap_or(name))),
    ("idn-hostname", formats::is_valid_idn_hostname),
    ("iri", formats::is_valid_iri),
    ("iri-reference", formats::is_valid_iri_reference),
    ("json-pointer", formats::is_valid_json_pointer),
    ("relative-json-pointer", formats::is_valid_relative_json_pointer),
    ("uri-reference", formats::is_valid_uri_reference),
    ("uri-template", formats::is_valid_uri_template),
    ("uuid", formats::is_valid_uuid),
];

/// The documents that a `$ref` can resolve to, by their percent-decoded URL.
#[derive(Clone)]
struct Documents(Arc<HashMap<String, Value>>);

impl Retrieve for Documents {
    fn retrieve(&self, uri: &Uri<String>) -> Result<Value, Box<dyn Error + Send + Sync>> {
        let url = percent_decoded(uri.as_str());
        Ok(self.0.get(&url).cloned().unwrap_or_else(|| json!({UNLISTED_DOCUMENT_KEYWORD: url})))
    }
}

/// Compiles a schema. `checks_formats` says whether the keyword `format` is enforced.
pub(super) fn compile(texts: &SchemaTexts, checks_formats: bool) -> Result<JsonSchema, String> {
    // A JSON Schema needs no preprocessing, so `str::to_owned` passes each text on unchanged.
    let parsed = texts.parse_all(str::to_owned)?;
    let (root_name, root) = parsed.first().ok_or("it is empty")?;
    let documents = index_documents(&parsed);
    let base = document_url(root_name);
    let options = validation_options(checks_formats)
        .with_retriever(documents)
        .with_base_uri(utf8_percent_encode(&base, NOT_IN_URI).to_string());

    let memory = Arc::new(Mutex::new(PatternMemory::default()));
    count_patterns(options.clone(), root, &memory);
    memory.lock().check_limit()?;
    let options = with_limited_patterns(options, Arc::clone(&memory));

    // Try the linear-time regex engine first. If a pattern has lookaround or backreferences, that
    // fails, and the backtracking engine is used. The choice affects only `patternProperties`,
    // because the keyword `pattern` is replaced.
    let linear = options.clone().with_pattern_options(PatternOptions::regex()).build(root);
    let backtracks_in_names = linear.is_err();
    let backtracking = PatternOptions::fancy_regex().backtrack_limit(MAX_BACKTRACKS_PER_NAME);
    let validator = linear
        .or_else(|_| options.with_pattern_options(backtracking).build(root))
        .map_err(|error| describe_compile_error(&error))?;
    let warning = memory.lock().warning();
    Ok(JsonSchema { validator, backtracks_in_names, warning })
}

/// Adds the patterns that the schema uses to `memory`, without compiling them. It misses those in
/// the subschemas of the keywords that it replaces, which are counted when they are compiled.
fn count_patterns(mut options: Options, root: &Value, memory: &Arc<Mutex<PatternMemory>>) {
    for keyword in ["pattern", "patternProperties"] {
        let memory = Arc::clone(memory);
        options = options.with_keyword(keyword, move |_, value, _| {
            let names = value.as_object().into_iter().flat_map(|patterns| patterns.keys());
            for pattern in names.map(String::as_str).chain(value.as_str()) {
                memory.lock().add(pattern).map_err(ValidationError::schema)?;
            }
            Ok(pattern::placeholder())
        });
    }
    // These keywords would compile the patterns of a `patternProperties` next to them.
    for keyword in ["additionalProperties", "unevaluatedProperties"] {
        options = options.with_keyword(keyword, |_, _, _| Ok(pattern::placeholder()));
    }
    // An invalid schema fails again when it is really compiled.
    drop(options.build(root));
}

/// Replaces the keyword `pattern` with an implementation whose work and memory are limited.
fn with_limited_patterns(options: Options, memory: Arc<Mutex<PatternMemory>>) -> Options {
    let cache = PatternCache::new();
    options.with_keyword("pattern", move |_, value, _| {
        memory.lock().add(value.as_str().unwrap_or_default()).map_err(ValidationError::schema)?;
        pattern::compile(value, &cache)
    })
}

/// Removes the percent-encoding and [`BASE_URL`], so that a message shows documents by their
/// configured names.
pub(super) fn readable_location(url: &str) -> String {
    percent_decoded(url).replace(BASE_URL, "")
}

/// Returns the validator's options. They turn off the checks of `contentMediaType` and
/// `contentEncoding`.
fn validation_options(checks_formats: bool) -> Options {
    let mut options = jsonschema::options_for()
        .should_validate_formats(checks_formats)
        .with_keyword(UNLISTED_DOCUMENT_KEYWORD, |_, url, _| {
            Err(ValidationError::schema(format!(
                "it refers to `{}`, which is not among its `references`; pgoutbox never fetches a `$ref`",
                url.as_str().unwrap_or_default()
            )))
        })
        .without_content_media_type_support("application/json");
    for encoding in ["base16", "base32", "base32hex", "base64", "base64url"] {
        options = options.without_content_encoding_support(encoding);
    }
    for (name, check) in FORMATS {
        options = options.with_format(name, check);
    }
    options
}

/// Checks the format `duration`. Unlike RFC 3339, ISO 8601 and Java may omit a zero between two
/// units, as in `PT1H2S`, which is accepted here.
fn is_duration(text: &str) -> bool {
    // Insert `0M` for missing months between years and days, and for missing minutes between hours
    // and seconds.
    let mut with_zeros = text.to_owned();
    for (larger_unit, smaller_unit) in [('Y', 'D'), ('H', 'S')] {
        if let Some((head, tail)) = with_zeros.split_once(larger_unit)
            && tail.trim_start_matches(|c: char| c.is_ascii_digit()).starts_with(smaller_unit)
        {
            with_zeros = format!("{head}{larger_unit}0M{tail}");
        }
    }
    formats::is_valid_duration(&with_zeros)
}

/// Indexes each named document under up to three URLs: its name, its `$id`, and its name relative
/// to the `$id` of the root schema, which is the first document.
fn index_documents(parsed: &[(&str, Value)]) -> Documents {
    let root_folder = parsed.first().and_then(|(_, root)| absolute_id(root)?.rsplit_once('/'));
    let mut by_url = HashMap::new();
    for (name, document) in parsed {
        // If the root has the `$id` `https://host/folder/a`, its `"$ref": "b"` asks for
        // `https://host/folder/b`. The document named `b` must therefore be found under that URL
        // too.
        let sibling = root_folder.map(|(folder, _)| format!("{folder}/{name}"));
        let urls = [Some(document_url(name)), absolute_id(document).map(str::to_owned), sibling];
        for url in urls.into_iter().flatten() {
            // The validator normalizes a URL before it asks for the document, so the keys are
            // normalized by the same parser. That parser needs percent-encoded input.
            let url = utf8_percent_encode(url.trim_end_matches('#'), NOT_IN_URI).to_string();
            let normalized = jsonschema::uri::from_str(&url).map_or(url, Uri::into_string);
            by_url.entry(percent_decoded(&normalized)).or_insert_with(|| document.clone());
        }
    }
    Documents(by_url.into())
}

/// Returns the URL for a document's name. A name with a colon has a scheme, and so already is a
/// URL.
fn document_url(name: &str) -> String {
    if name.contains(':') {
        name.to_owned()
    } else {
        format!("{BASE_URL}{}", name.trim_start_matches('/'))
    }
}

fn percent_decoded(url: &str) -> String {
    percent_decode_str(url).decode_utf8_lossy().into_owned()
}

/// Returns the document's `$id`, which draft 4 calls `id`, if it is an absolute URL.
fn absolute_id(document: &Value) -> Option<&str> {
    document.get("$id").or(document.get("id"))?.as_str().filter(|id| id.contains(':'))
}

fn describe_compile_error(error: &ValidationError<'_>) -> String {
    let message = error.to_string();
    let words = Vec::from_iter(message.split_whitespace().take(MAX_ERROR_WORDS));
    let text = readable_location(&words.join(" "));
    match error.instance_path().as_str() {
        "" => text,
        path => format!("at `{path}`: {text}"),
    }
}
