//! References to secrets and variables: from those of Kafka's config providers, Debezium Server, Compose and
//! shells to `${env:…}` and `${file:…}`.

/// A value as our file may have it, and what has to be known about it.
#[derive(Debug)]
pub(super) struct Ours {
    pub(super) text: String,
    pub(super) notes: Vec<String>,
}

enum ValuePart<'a> {
    Text(&'a str),
    /// What stands within `${…}`.
    Reference(&'a str),
}

/// `value`, or `variable` in its place if it has a reference without a counterpart.
pub(super) fn plain(value: &str, variable: &str) -> Ours {
    // A `${` that is left is a malformed reference, which is better replaced than copied.
    translated(value, variable, |text| (!text.contains("${")).then(|| text.to_owned()))
}

/// The same for a route's template, in which a literal dollar sign is doubled.
pub(super) fn template(value: &str, variable: &str) -> Ours {
    translated(value, variable, |text| Some(text.replace('$', "$$")))
}

/// The same for a part of a URL, percent-encoded (RFC 3986, section 2.1) but for the characters in `kept`.
pub(super) fn in_url(value: &str, variable: &str, kept: &str) -> Ours {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        false if !kept.as_bytes().contains(&byte) => format!("%{byte:02X}"),
        _ => char::from(byte).to_string(),
    };
    translated(value, variable, |text| Some(text.bytes().map(encode).collect()))
}

/// The same for a secret, of which nothing that stands in the file goes over.
pub(super) fn secret(value: &str, variable: &str) -> Ours {
    let note = match parts(value)[..] {
        [ValuePart::Text(""), ValuePart::Reference(reference), ValuePart::Text("")]
            if value.starts_with("${") =>
        {
            match counterpart(reference) {
                Some((name, _)) => return Ours { text: format!("${{{name}}}"), notes: Vec::new() },
                // With one colon, it may be a name and its default.
                None if reference.matches(':').count() == 2 && !reference.contains('$') => {
                    impossible(reference, variable)
                }
                None => not_copied(variable),
            }
        }
        _ => not_copied(variable),
    };
    instead(variable, note)
}

/// `value` with each variable's default; `None` if it has a reference without one.
pub(super) fn defaults(value: &str) -> Option<String> {
    let text = |part| match part {
        ValuePart::Text(text) => {
            Some(text).filter(|text| !text.contains("${") && !is_template(text))
        }
        ValuePart::Reference(reference) => counterpart(reference)?.1,
    };
    parts(value).into_iter().map(text).collect()
}

/// Our notation for what stands within `${…}`.
pub(super) fn ours(reference: &str) -> Option<String> {
    Some(match counterpart(reference)? {
        (name, Some(default)) => format!("${{{name}:-{default}}}"),
        (name, None) => format!("${{{name}}}"),
    })
}

/// The variable for an option: `KAFKA_LINGER_MS` for `KAFKA` and `linger.ms`.
pub(super) fn variable_for(prefix: &str, option: &str) -> String {
    let option = option.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    format!("{prefix}_{}", option.to_ascii_uppercase())
}

fn translated(value: &str, variable: &str, literal: impl Fn(&str) -> Option<String>) -> Ours {
    let mut ours = String::new();
    for part in parts(value) {
        let text = match part {
            ValuePart::Text(text) => literal(text).filter(|_| !is_template(text)),
            ValuePart::Reference(reference) => match counterpart(reference) {
                Some((name, None)) => Some(format!("${{{name}}}")),
                Some((name, Some(default))) => {
                    literal(default).map(|default| format!("${{{name}:-{default}}}"))
                }
                None => return instead(variable, impossible(reference, variable)),
            },
        };
        let Some(text) = text else {
            return instead(
                variable,
                format!("The value cannot be written here: set `{variable}`."),
            );
        };
        ours.push_str(&text);
    }
    Ours { text: ours, notes: Vec::new() }
}

/// Texts and references in turn. `$${` and `\${` are Debezium Server's notations for a literal `${`.
fn parts(value: &str) -> Vec<ValuePart<'_>> {
    let mut parts = Vec::new();
    let mut rest = value;
    let mut searched = 0;
    let mut is_closed = true;
    while let Some(at) = rest.get(searched..).and_then(|tail| tail.find('$')) {
        let (before, from) = rest.split_at(searched + at);
        let after = from.get(1..).unwrap_or_default();
        let escaped = before.strip_suffix(['$', '\\']).filter(|_| after.starts_with('{'));
        if let Some(before) = escaped {
            parts.push(ValuePart::Text(before));
            rest = from;
            searched = 1;
        } else if let Some((reference, tail)) = is_closed.then(|| reference(after)).flatten() {
            parts.extend([ValuePart::Text(before), ValuePart::Reference(reference)]);
            rest = tail;
            searched = 0;
        } else {
            is_closed &= !after.starts_with('{');
            searched = before.len() + 1;
        }
    }
    parts.push(ValuePart::Text(rest));
    parts
}

/// What follows a dollar sign, as a reference and the rest: `{…}`, or the bare `NAME` of envsubst and Compose.
fn reference(text: &str) -> Option<(&str, &str)> {
    let Some(inner) = text.strip_prefix('{') else {
        let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
        return Some(text.split_at(end)).filter(|(name, _)| name.len() > 1 && is_variable(name));
    };
    let mut open = 1_usize;
    inner.split_once(|c| {
        open = (open + usize::from(c == '{')).saturating_sub(usize::from(c == '}'));
        open == 0
    })
}

/// `env:NAME` or `file:PATH`, and the default.
///
/// `NAME:default` is of Debezium Server, `NAME:-default` and `NAME:?message` are of shells, and the others are
/// `provider:path:key` and `provider:key`. The names of providers are the user's choice; these are the usual ones.
fn counterpart(reference: &str) -> Option<(String, Option<&str>)> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let (first, modifier) =
        reference.split_at(reference.find(|c| !is_name(c)).unwrap_or(reference.len()));
    let rest = modifier.strip_prefix(':');
    if is_variable(first) {
        let default = match rest.unwrap_or(modifier) {
            "" => None,
            text if text.starts_with('?') || text.contains('$') => None,
            text if text.starts_with(['-', '=']) => text.get(1..),
            text => Some(rest.map(|_| text)?),
        };
        return Some((format!("env:{first}"), default.filter(|text| !text.contains('}'))));
    }
    let rest = rest.filter(|rest| !rest.contains(['$', '}']))?;
    if first.ends_with("env") || first.starts_with("env") {
        let (name, default) = rest.split_once(":-").map_or((rest, None), |(a, b)| (a, Some(b)));
        let name =
            name.rsplit(':').next().filter(|it| !it.is_empty() && it.chars().all(is_name))?;
        return Some((format!("env:{name}"), default));
    }
    let (folder, file) = rest.rsplit_once(':').filter(|_| first.starts_with("dir"))?;
    Some((format!("file:{}/{file}", folder.trim_end_matches('/')), None))
}

fn is_variable(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_uppercase() || c == '_')
        && name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
}

/// Helm, Ansible and REST clients write `{{ name }}`.
fn is_template(text: &str) -> bool {
    text.contains("{{")
}

fn instead(variable: &str, note: String) -> Ours {
    Ours { text: format!("${{env:{variable}}}"), notes: vec![note] }
}

fn impossible(reference: &str, variable: &str) -> String {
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

fn not_copied(variable: &str) -> String {
    format!("The connector's secret was not copied: set `{variable}`.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_notation_of_a_variable_becomes_ours() {
        for (value, ours) in [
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
            ("a-${vault:b:c}", "${env:V}"),
            ("{{ .Values.host }}", "${env:V}"),
            ("a${b", "${env:V}"),
            ("$${A}", "${env:V}"),
        ] {
            assert_eq!(plain(value, "V").text, ours, "{value}");
        }
    }

    #[test]
    fn literal_text_is_escaped_for_its_place() {
        assert_eq!(template("$${id}.${A}.a$", "V").text, "$${id}.${env:A}.a$$");
        assert_eq!(in_url("a/${A:/}", "V", "").text, "a%2F${env:A:-%2F}");
    }

    #[test]
    fn no_part_of_a_secret_is_copied() {
        for value in ["hush", "${A:hush}", "${a.b:hush}", "hush${A}", "$HUSH", "${A:${B:hush}}"] {
            let ours = format!("{:?}", secret(value, "V"));
            assert!(!ours.to_lowercase().contains("hush"), "{ours}");
        }
    }
}
