//! Where the EventRouter sends an event: its `route.topic.regex` and `route.topic.replacement`, which have
//! Java's meaning.

use super::event_router::EventRouter;
use super::reference;
use super::regex_router::RegexRouter;
use super::yaml::{Mapping, Node};
use crate::config::{ConfigError, compile_regex};
use crate::outbox::Role;

const REPLACEMENT: &str = "outbox.event.${routedByValue}";

/// The name of a topic, or of what stands in its place.
#[derive(Debug)]
pub(super) struct TopicOf {
    /// `None` is the default.
    pub(super) name: Option<Node>,
    /// Whether the aggregate type is a part of it.
    pub(super) depends_on_type: bool,
    /// Whether different values of the routing column always give different names.
    pub(super) is_one_per_value: bool,
    /// Whether the name includes the RegexRouter.
    pub(super) is_renamed: bool,
}

/// A part of the replacement.
enum NamePart {
    Text(String),
    Group(String),
}

pub(super) fn topic(router: &EventRouter<'_>) -> Result<TopicOf, ConfigError> {
    let regex = router.get("route.topic.regex");
    let replacement = router.get("route.topic.replacement");
    let parts = parts(replacement.map_or(REPLACEMENT, |setting| &setting.value));
    let groups = match regex {
        Some(setting) => groups(&setting.value).map_err(|reason| setting.invalid(&reason))?,
        None => vec!["0".to_owned(), "1".to_owned(), "routedByValue".to_owned()],
    };
    let is_group = |name: &String| groups.contains(name);
    let source = router.template_of(Role::AggregateType);
    for part in &parts {
        if let (NamePart::Group(name), Some(setting)) = (part, replacement)
            && !is_group(name)
            && reference::ours(name).is_none()
        {
            let known: Vec<&str> = groups.iter().map(String::as_str).collect();
            return Err(setting.unknown("group", name, &known));
        }
    }
    if let Some(setting) = replacement.filter(|setting| setting.value.contains("{{")) {
        let must = format!("is a template: pass its value with `--set {}=VALUE`", setting.name);
        return Err(setting.invalid(&must));
    }
    let depends_on_type =
        parts.iter().any(|part| matches!(part, NamePart::Group(name) if is_group(name)));
    let name = match regex.filter(|setting| !takes_everything(&setting.value)) {
        None => template(&parts, &groups, &|_| source.clone()),
        Some(setting) => {
            let mut name = Mapping::default();
            name.set("regex", setting.value.as_str());
            name.set("replace", template(&parts, &groups, &group_reference));
            return Ok(TopicOf {
                name: Some(name.into()),
                depends_on_type,
                is_one_per_value: false,
                is_renamed: false,
            });
        }
    };
    if let Some(renamed) = router.rename.as_ref().and_then(|it| renamed(&name, it)) {
        return Ok(TopicOf {
            name: Some(renamed.into()),
            depends_on_type,
            is_one_per_value: false,
            is_renamed: true,
        });
    }
    let is_default = name == format!("outbox.event.{source}");
    Ok(TopicOf {
        name: (!is_default).then(|| name.into()),
        depends_on_type,
        is_one_per_value: depends_on_type,
        is_renamed: false,
    })
}

/// `None` if a route cannot express the transform.
fn renamed(from: &str, router: &RegexRouter<'_>) -> Option<Mapping> {
    let groups = groups(router.regex).ok()?;
    let parts = parts(router.replacement);
    let is_unknown = |part: &NamePart| matches!(part, NamePart::Group(name) if !groups.contains(name) && reference::ours(name).is_none());
    let mut name = Mapping::of("from", from);
    name.set("regex", router.regex);
    name.set("replace", template(&parts, &groups, &group_reference));
    (!parts.iter().any(is_unknown)).then_some(name)
}

/// As Java writes it in a replacement.
fn group_reference(group: &str) -> String {
    match group.starts_with(|c: char| c.is_ascii_digit()) {
        true => format!("${group}"),
        false => format!("${{{group}}}"),
    }
}

/// Whether it puts the whole value into its only group, as the default does.
fn takes_everything(regex: &str) -> bool {
    let regex = regex.trim_start_matches('^').trim_end_matches('$');
    let group = regex.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    let group =
        group.map(|group| match group.strip_prefix("?<").and_then(|it| it.split_once('>')) {
            Some((_, pattern)) => pattern,
            None => group,
        });
    matches!(group, Some(".*" | ".+"))
}

/// The groups by number and name.
fn groups(regex: &str) -> Result<Vec<String>, String> {
    let [_, regex] = compile_regex(regex)?;
    let names = regex.capture_names().flatten().map(str::to_owned);
    Ok((0..regex.captures_len()).map(|number| number.to_string()).chain(names).collect())
}

/// Java's `$1` and `${name}`. Debezium Server needs `$${name}`, or a backslash before the dollar.
fn parts(replacement: &str) -> Vec<NamePart> {
    let mut parts = Vec::new();
    let mut text = String::new();
    let mut rest = replacement;
    while let Some(at) = rest.find('$') {
        let (before, from) = rest.split_at(at);
        text.push_str(before.trim_end_matches('\\'));
        let after = from.trim_start_matches('$');
        // One digit is a group; a bare name is a variable of envsubst or Compose.
        let length = match after.starts_with(|c: char| c.is_ascii_digit()) {
            true => 1,
            false => {
                after.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(after.len())
            }
        };
        let braced = after.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let (group, tail) = braced.unwrap_or_else(|| after.split_at(length));
        if !group.is_empty() {
            parts.extend([
                NamePart::Text(std::mem::take(&mut text)),
                NamePart::Group(group.to_owned()),
            ]);
        }
        rest = tail;
    }
    text.push_str(rest);
    parts.push(NamePart::Text(text));
    parts
}

fn template(parts: &[NamePart], groups: &[String], group: &dyn Fn(&str) -> String) -> String {
    let text = |part: &NamePart| match part {
        NamePart::Text(text) => text.clone(),
        NamePart::Group(name) if groups.contains(name) => group(name),
        NamePart::Group(name) => reference::ours(name).unwrap_or_default(),
    };
    parts.iter().map(text).collect()
}
