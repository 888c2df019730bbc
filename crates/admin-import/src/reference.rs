//! Translates option values for `pgoutbox import`, and keeps secrets out of the generated
//! configuration.
//!
//! A reference can have the syntax of Kafka's config providers, Debezium Server, Compose or a
//! shell, and becomes pgoutbox's `${env:…}` or `${file:…}`. If that is impossible, the whole value
//! is replaced by the fallback environment variable that the parameter `variable` names, with a
//! note that tells the user to set it.

/// A value for the generated configuration.
#[derive(Debug)]
pub(super) struct ImportedValue {
    pub(super) text: String,
    /// The comments to write above the value.
    pub(super) notes: Vec<String>,
}

enum ValuePart<'a> {
    Text(&'a str),
    /// The text within `${…}`, or the name in a bare `$NAME`.
    Reference(&'a str),
}

/// Translates the references in `value`, and copies its other text.
pub(super) fn translate_value(value: &str, variable: &str) -> ImportedValue {
    // Literal text can contain an escaped or unclosed `${`. pgoutbox would take that for the start
    // of a reference, so the value falls back to `variable`.
    translate_with(value, variable, |text| (!text.contains("${")).then(|| text.to_owned()))
}

/// Translates `value` for use in a route's template, in which a literal dollar sign is doubled.
pub(super) fn translate_for_template(value: &str, variable: &str) -> ImportedValue {
    translate_with(value, variable, |text| Some(text.replace('$', "$$")))
}

/// Translates `value` for use in a URL. Literal text is percent-encoded (RFC 3986, section 2.1),
/// except `unescaped_chars`.
pub(super) fn translate_for_url(
    value: &str,
    variable: &str,
    unescaped_chars: &str,
) -> ImportedValue {
    let encode = |byte: u8| {
        let is_unreserved = byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        if is_unreserved || unescaped_chars.as_bytes().contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    translate_with(value, variable, |text| Some(text.bytes().map(encode).collect()))
}

/// Returns a reference that replaces the secret `value`. A value that is exactly one `${…}` is
/// translated without its default. Literal text is never copied.
pub(super) fn secret_reference(value: &str, variable: &str) -> ImportedValue {
    let note = match split_value(value)[..] {
        // The whole value is one reference. It must have braces, because a bare `$NAME` could be
        // the password itself.
        [ValuePart::Text(""), ValuePart::Reference(reference), ValuePart::Text("")]
            if value.starts_with("${") =>
        {
            match parse_reference(reference) {
                Some((name, _)) => {
                    return ImportedValue { text: format!("${{{name}}}"), notes: Vec::new() };
                }
                // The note of this arm quotes the reference, which is safe only for Kafka's
                // `provider:path:key`, with its two colons. A reference with one colon could be
                // `name:default`, and a nested one could have a default too. Such a default is the
                // secret itself.
                None if reference.matches(':').count() == 2 && !reference.contains('$') => {
                    unresolvable_reference_note(reference, variable)
                }
                None => secret_not_copied_note(variable),
            }
        }
        _ => secret_not_copied_note(variable),
    };
    fall_back_to_variable(variable, note)
}

/// Replaces each reference in `value` with its default. Returns `None` if a reference has no
/// default or is malformed, or if the value has an unrendered `{{ name }}`.
pub(super) fn substitute_defaults(value: &str) -> Option<String> {
    let text = |part| match part {
        ValuePart::Text(text) => {
            Some(text).filter(|text| !text.contains("${") && !is_template(text))
        }
        ValuePart::Reference(reference) => {
            let (_target, default) = parse_reference(reference)?;
            default
        }
    };
    split_value(value).into_iter().map(text).collect()
}

/// Translates the text within a `${…}` to a complete pgoutbox reference. Returns `None` if there is
/// no equivalent.
pub(super) fn translate_reference(reference: &str) -> Option<String> {
    Some(match parse_reference(reference)? {
        (name, Some(default)) => format!("${{{name}:-{default}}}"),
        (name, None) => format!("${{{name}}}"),
    })
}

/// Derives an environment variable's name from an option: `KAFKA` and `linger.ms` give
/// `KAFKA_LINGER_MS`.
pub(super) fn variable_for(prefix: &str, option: &str) -> String {
    let option = option.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    format!("{prefix}_{}", option.to_ascii_uppercase())
}

/// Translates the references in `value`. Literal text and defaults pass through `escape`, which
/// returns `None` for text that cannot be written.
fn translate_with(
    value: &str,
    variable: &str,
    escape: impl Fn(&str) -> Option<String>,
) -> ImportedValue {
    let mut output = String::new();
    for part in split_value(value) {
        let text = match part {
            ValuePart::Text(text) if is_template(text) => None,
            ValuePart::Text(text) => escape(text),
            ValuePart::Reference(reference) => match parse_reference(reference) {
                Some((name, None)) => Some(format!("${{{name}}}")),
                Some((name, Some(default))) => {
                    escape(default).map(|default| format!("${{{name}:-{default}}}"))
                }
                None => {
                    return fall_back_to_variable(
                        variable,
                        unresolvable_reference_note(reference, variable),
                    );
                }
            },
        };
        let Some(text) = text else {
            return fall_back_to_variable(
                variable,
                format!("The value cannot be written here: set `{variable}`."),
            );
        };
        output.push_str(&text);
    }
    ImportedValue { text: output, notes: Vec::new() }
}

/// Splits `value` into literal texts and references. The first and the last part are texts, which
/// may be empty. `$${` and `\${` are Debezium Server's notations for a literal `${`.
fn split_value(value: &str) -> Vec<ValuePart<'_>> {
    let mut parts = Vec::new();
    let mut rest = value;
    // This many bytes at the start of `rest` are known to be literal text.
    let mut literal_bytes = 0;
    // After a `${` that is never closed, no further references are parsed.
    let mut has_unclosed_brace = false;
    while let Some(offset) = rest.get(literal_bytes..).and_then(|tail| tail.find('$')) {
        let (before, from_dollar) = rest.split_at(literal_bytes + offset);
        let after_dollar = from_dollar.get(1..).unwrap_or_default();
        let opens_brace = after_dollar.starts_with('{');
        if opens_brace && let Some(before_escape) = before.strip_suffix(['$', '\\']) {
            // The escape character is dropped, and the dollar sign begins the next text.
            parts.push(ValuePart::Text(before_escape));
            rest = from_dollar;
            literal_bytes = 1;
        } else if !has_unclosed_brace && let Some((reference, tail)) = split_reference(after_dollar)
        {
            parts.extend([ValuePart::Text(before), ValuePart::Reference(reference)]);
            rest = tail;
            literal_bytes = 0;
        } else {
            if opens_brace {
                has_unclosed_brace = true;
            }
            // This dollar sign is literal text, so the search continues after it.
            literal_bytes = before.len() + 1;
        }
    }
    parts.push(ValuePart::Text(rest));
    parts
}

/// Splits the `text` after a dollar sign into a reference and the remaining text. The reference is
/// either in braces, which may nest, or is the bare `NAME` of envsubst and Compose, with at least
/// two characters.
fn split_reference(text: &str) -> Option<(&str, &str)> {
    let Some(inner) = text.strip_prefix('{') else {
        let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
        return Some(text.split_at(end))
            .filter(|(name, _)| name.len() > 1 && is_variable_name(name));
    };
    let mut open_braces = 1_usize;
    inner.split_once(|c| {
        match c {
            '{' => open_braces += 1,
            '}' => open_braces = open_braces.saturating_sub(1),
            _ => {}
        }
        open_braces == 0
    })
}

/// Returns pgoutbox's target for a reference, `env:NAME` or `file:PATH`, and its default value, if
/// any. Returns `None` if pgoutbox has no equivalent.
///
/// Debezium Server writes `NAME:default`, and shells write `NAME:-default` or `NAME:?message`.
/// Kafka's config providers use `provider:path:key` and `provider:key`. Users name their providers
/// freely, so only the usual names are recognized.
fn parse_reference(reference: &str) -> Option<(String, Option<&str>)> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let first_word_end = reference.find(|c| !is_name_char(c)).unwrap_or(reference.len());
    let (first_word, modifier) = reference.split_at(first_word_end);
    let after_colon = modifier.strip_prefix(':');
    if is_variable_name(first_word) {
        let default = match after_colon.unwrap_or(modifier) {
            "" => None,
            // `NAME:?message` has no default. A default that contains another reference is dropped.
            text if text.starts_with('?') || text.contains('$') => None,
            // This is a shell's `NAME:-default` or `NAME:=default`, in which the colon is optional.
            text if text.starts_with(['-', '=']) => text.get(1..),
            // This is Debezium Server's `NAME:default`.
            text if after_colon.is_some() => Some(text),
            _ => return None,
        };
        // A default with a `}` is dropped, because that character would end pgoutbox's reference
        // early.
        return Some((format!("env:{first_word}"), default.filter(|text| !text.contains('}'))));
    }

    // A first word that is not an uppercase variable name is the name of a config provider.
    let provider = first_word;
    let arguments = after_colon.filter(|text| !text.contains(['$', '}']))?;
    if provider.ends_with("env") || provider.starts_with("env") {
        let (path_and_key, default) = match arguments.split_once(":-") {
            Some((path_and_key, default)) => (path_and_key, Some(default)),
            None => (arguments, None),
        };
        let name = path_and_key
            .rsplit(':')
            .next()
            .filter(|key| !key.is_empty() && key.chars().all(is_name_char))?;
        return Some((format!("env:{name}"), default));
    }

    // Kafka's DirectoryConfigProvider reads a whole file, as pgoutbox does.
    if !provider.starts_with("dir") {
        return None;
    }
    let (folder, file) = arguments.rsplit_once(':')?;
    Some((format!("file:{}/{file}", folder.trim_end_matches('/')), None))
}

fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_uppercase() || c == '_')
        && name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
}

/// Whether `text` has an unrendered `{{ name }}`, as Helm, Ansible and REST clients write it.
fn is_template(text: &str) -> bool {
    text.contains("{{")
}

fn fall_back_to_variable(variable: &str, note: String) -> ImportedValue {
    ImportedValue { text: format!("${{env:{variable}}}"), notes: vec![note] }
}

fn unresolvable_reference_note(reference: &str, variable: &str) -> String {
    let why = match reference.split_once(':') {
        Some(("file", _)) => {
            "refers to one entry in a file, but pgoutbox's `${file:PATH}` reads a whole file"
        }
        Some(_) => "can be resolved only by Kafka Connect",
        None => return format!("The value is not in the connector's file: set `{variable}`."),
    };
    format!(
        "`${{{reference}}}` {why}: set `{variable}`, or use a file that contains only this value."
    )
}

fn secret_not_copied_note(variable: &str) -> String {
    format!("The connector's secret was not copied: set `{variable}`.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_translated_or_replaced_by_the_fallback_variable() {
        for (value, expected) in [
            ("${A_1}", "${env:A_1}"),
            ("x.$HOST:1", "x.${env:HOST}:1"),
            ("${A:b:1}", "${env:A:-b:1}"),
            ("${A:-b}", "${env:A:-b}"),
            ("${A-b}", "${env:A:-b}"),
            ("${A:?is required}", "${env:A}"),
            ("${A:${B:c}}d", "${env:A}d"),
            ("${env:a:-b}", "${env:a:-b}"),
            ("${dir:/run/:user}", "${file:/run/user}"),
            ("$ConnectionString", "$ConnectionString"),
            // The remaining values cannot be translated, and so become the fallback variable `V`.
            ("a-${vault:b:c}", "${env:V}"),
            ("{{ .Values.host }}", "${env:V}"),
            ("a${b", "${env:V}"),
            ("$${A}", "${env:V}"),
        ] {
            assert_eq!(translate_value(value, "V").text, expected, "{value}");
        }
    }

    #[test]
    fn literal_text_is_escaped_for_templates_and_urls() {
        assert_eq!(translate_for_template("$${id}.${A}.a$", "V").text, "$${id}.${env:A}.a$$");
        let unescaped_chars = "";
        assert_eq!(translate_for_url("a/${A:/}", "V", unescaped_chars).text, "a%2F${env:A:-%2F}");
    }

    #[test]
    fn no_part_of_a_secret_is_copied() {
        for value in ["hush", "${A:hush}", "${a.b:hush}", "hush${A}", "$HUSH", "${A:${B:hush}}"] {
            let output = format!("{:?}", secret_reference(value, "V"));
            assert!(!output.to_lowercase().contains("hush"), "{output}");
        }
    }
}
