//! Converts the EventRouter's `route.topic.regex` and `route.topic.replacement` to a route's topic,
//! for `pgoutbox import`.
//!
//! Debezium matches the regular expression against the *routing column*, which pgoutbox treats as
//! the aggregate type. The replacement refers to the capture groups in Java's syntax. A RegexRouter
//! transform can then rename the result.
//!
//! A placeholder that names no capture group may be a reference to a variable, such as `${STAGE}`.

use pgoutbox_config::{ConfigError, compile_regex};
use pgoutbox_outbox::Role;

use super::event_router::EventRouter;
use super::reference;
use super::regex_router::RegexRouter;
use super::yaml::{Mapping, Node};

const DEFAULT_REPLACEMENT: &str = "outbox.event.${routedByValue}";

/// The topic of the imported route. For RabbitMQ, it serves as the exchange or the routing key.
#[derive(Debug)]
pub(super) struct ImportedTopic {
    /// The value of the route's `topic`, or `None` if pgoutbox's default gives the same names.
    pub(super) name: Option<Node>,
    /// Whether the name contains the aggregate type, or a part of it.
    pub(super) includes_aggregate_type: bool,
    /// Whether different values of the routing column always give different names.
    pub(super) is_unique_per_aggregate_type: bool,
    /// Whether `name` also applies the connector's RegexRouter.
    pub(super) applies_regex_router: bool,
}

enum ReplacementPart {
    Text(String),
    /// The name or number after a dollar sign. It refers to the capture group of that name or
    /// number, or else to a variable.
    Placeholder(String),
}

/// Returns the route's topic that gives the same names as `router`. Fails if the regular expression
/// or its replacement is invalid.
pub(super) fn topic(router: &EventRouter<'_>) -> Result<ImportedTopic, ConfigError> {
    let regex = router.get("route.topic.regex");
    let replacement = router.get("route.topic.replacement");
    let parts =
        parse_replacement(replacement.map_or(DEFAULT_REPLACEMENT, |setting| &setting.value));
    let groups = match regex {
        Some(setting) => {
            capture_groups(&setting.value).map_err(|reason| setting.invalid(&reason))?
        }
        // These are the groups of the default, `(?<routedByValue>.*)`.
        None => vec!["0".to_owned(), "1".to_owned(), "routedByValue".to_owned()],
    };
    let is_group = |name: &String| groups.contains(name);
    let aggregate_type_template = router.role_template(Role::AggregateType);

    for part in &parts {
        if let (ReplacementPart::Placeholder(name), Some(setting)) = (part, replacement)
            && !is_group(name)
            && reference::translate_reference(name).is_none()
        {
            let known: Vec<&str> = groups.iter().map(String::as_str).collect();
            return Err(setting.unknown_name_error("group", name, &known));
        }
    }
    // `{{` starts an expression that a tool such as Helm has yet to render, so the actual
    // replacement is unknown.
    if let Some(setting) = replacement.filter(|setting| setting.value.contains("{{")) {
        let problem = format!("is a template: pass its value with `--set {}=VALUE`", setting.name);
        return Err(setting.invalid(&problem));
    }

    let includes_aggregate_type = parts
        .iter()
        .any(|part| matches!(part, ReplacementPart::Placeholder(name) if is_group(name)));
    let nontrivial_regex = regex.filter(|setting| !captures_whole_value(&setting.value));
    let name = match nontrivial_regex {
        // Every group holds the whole aggregate type, so the route needs no regular expression.
        None => render_replacement(&parts, &groups, &|_| aggregate_type_template.clone()),
        Some(setting) => {
            let mut name = Mapping::default();
            name.set("regex", setting.value.as_str());
            name.set("replace", render_replacement(&parts, &groups, &group_reference));
            return Ok(ImportedTopic {
                name: Some(name.into()),
                includes_aggregate_type,
                is_unique_per_aggregate_type: false,
                applies_regex_router: false,
            });
        }
    };

    if let Some(regex_router) = &router.regex_router
        && let Some(renamed) = apply_regex_router(&name, regex_router)
    {
        return Ok(ImportedTopic {
            name: Some(renamed.into()),
            includes_aggregate_type,
            is_unique_per_aggregate_type: false,
            applies_regex_router: true,
        });
    }
    let is_default = name == format!("outbox.event.{aggregate_type_template}");
    Ok(ImportedTopic {
        name: (!is_default).then(|| name.into()),
        includes_aggregate_type,
        is_unique_per_aggregate_type: includes_aggregate_type,
        applies_regex_router: false,
    })
}

/// Returns the topic setting that applies `router` to the template `from`, or `None` if a route
/// cannot express it.
fn apply_regex_router(from: &str, router: &RegexRouter<'_>) -> Option<Mapping> {
    let groups = capture_groups(router.regex).ok()?;
    let parts = parse_replacement(router.replacement);
    let is_unknown = |part: &ReplacementPart| match part {
        ReplacementPart::Placeholder(name) => {
            !groups.contains(name) && reference::translate_reference(name).is_none()
        }
        ReplacementPart::Text(_) => false,
    };
    let mut name = Mapping::of("from", from);
    name.set("regex", router.regex);
    name.set("replace", render_replacement(&parts, &groups, &group_reference));
    (!parts.iter().any(is_unknown)).then_some(name)
}

/// Formats a reference to a capture group in Java's syntax: `$1` or `${name}`.
fn group_reference(group: &str) -> String {
    match group.starts_with(|c: char| c.is_ascii_digit()) {
        true => format!("${group}"),
        false => format!("${{{group}}}"),
    }
}

/// Whether `regex` captures the whole value in its only group, as the default does.
fn captures_whole_value(regex: &str) -> bool {
    let regex = regex.trim_start_matches('^').trim_end_matches('$');
    let group = regex.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    // Remove the `?<name>` of a named group.
    let group =
        group.map(|group| match group.strip_prefix("?<").and_then(|named| named.split_once('>')) {
            Some((_, pattern)) => pattern,
            None => group,
        });
    matches!(group, Some(".*" | ".+"))
}

/// Returns the numbers and the names of the capture groups, or the reason why `regex` is invalid.
fn capture_groups(regex: &str) -> Result<Vec<String>, String> {
    let [_anchored, regex] = compile_regex(regex)?;
    let names = regex.capture_names().flatten().map(str::to_owned);
    Ok((0..regex.captures_len()).map(|number| number.to_string()).chain(names).collect())
}

/// Splits a replacement into text and placeholders, `$1` or `${name}`. It also accepts `$${name}`
/// and `\${name}`, the escaped forms that Debezium Server requires.
fn parse_replacement(replacement: &str) -> Vec<ReplacementPart> {
    let mut parts = Vec::new();
    let mut text = String::new();
    let mut rest = replacement;
    while let Some(at) = rest.find('$') {
        let (before, from_dollar) = rest.split_at(at);
        // Drop the escapes: any backslash before the dollar sign, and any repetition of that sign.
        text.push_str(before.trim_end_matches('\\'));
        let after = from_dollar.trim_start_matches('$');
        // Without braces, a placeholder is either a one-digit group number, or a variable such as
        // `$NAME` for envsubst or Compose.
        let unbraced_length = match after.starts_with(|c: char| c.is_ascii_digit()) {
            true => 1,
            false => {
                after.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(after.len())
            }
        };
        let braced = after.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let (group, tail) = braced.unwrap_or_else(|| after.split_at(unbraced_length));
        if !group.is_empty() {
            parts.extend([
                ReplacementPart::Text(std::mem::take(&mut text)),
                ReplacementPart::Placeholder(group.to_owned()),
            ]);
        }
        rest = tail;
    }
    text.push_str(rest);
    parts.push(ReplacementPart::Text(text));
    parts
}

/// Joins `parts` into a route template. `format_group` renders each placeholder that is one of the
/// capture `groups`, and the others become variable references.
fn render_replacement(
    parts: &[ReplacementPart],
    groups: &[String],
    format_group: &dyn Fn(&str) -> String,
) -> String {
    let text = |part: &ReplacementPart| match part {
        ReplacementPart::Text(text) => text.clone(),
        ReplacementPart::Placeholder(name) if groups.contains(name) => format_group(name),
        ReplacementPart::Placeholder(name) => {
            reference::translate_reference(name).unwrap_or_default()
        }
    };
    parts.iter().map(text).collect()
}
