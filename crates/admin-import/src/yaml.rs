//! Writes the YAML of generated configuration files, such as that of `pgoutbox import`.
//!
//! Short maps and lists stay on one line, and entries can have comments. Keys and values are quoted
//! where necessary, so that any text is read back unchanged.

use pgoutbox_primitives::terminal::{escape, is_unprintable};
use serde_json::json;

/// The width at which comments wrap. A single long word or value can exceed it.
const MAX_LINE_CHARS: usize = 100;

/// The room that is left for the key when deciding whether a map or list fits on one line.
const KEY_ALLOWANCE_CHARS: usize = 20;

/// A map with more entries than this is written with one entry per line.
const MAX_INLINE_ENTRIES: usize = 3;

/// Where a scalar is written, which determines the characters that need quotes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScalarContext {
    /// The scalar is outside any brackets.
    Block,
    /// The scalar is within `[…]` or `{…}`.
    Flow,
}

#[derive(Clone, Debug)]
pub enum Node {
    Null,
    Text(String),
    List(Vec<Node>),
    Map(Mapping),
}

/// A YAML map that keeps its entries in order.
#[derive(Clone, Debug, Default)]
pub struct Mapping(Vec<Entry>);

#[derive(Clone, Debug)]
struct Entry {
    /// The comments to write above the entry.
    notes: Vec<String>,
    key: String,
    value: Node,
    /// The entry is only a suggestion: a `#` precedes its key. Its value must fit on one line.
    is_commented_out: bool,
}

impl Entry {
    fn new(notes: Vec<String>, key: &str, value: Node) -> Self {
        Self { notes, key: key.to_owned(), value, is_commented_out: false }
    }
}

impl Mapping {
    /// Appends an entry. It does not replace an earlier one with the same key.
    pub fn set(&mut self, key: &str, value: impl Into<Node>) {
        self.set_with_comments(Vec::new(), key, value);
    }

    /// Appends an entry, with `notes` as comments above it.
    pub fn set_with_comments(&mut self, notes: Vec<String>, key: &str, value: impl Into<Node>) {
        self.0.push(Entry::new(notes, key, value.into()));
    }

    /// Inserts an entry before all others.
    pub fn prepend(&mut self, key: &str, value: impl Into<Node>) {
        self.0.insert(0, Entry::new(Vec::new(), key, value.into()));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Creates a map with one entry.
    pub fn of(key: &str, value: impl Into<Node>) -> Self {
        let mut map = Self::default();
        map.set(key, value);
        map
    }
}

impl From<String> for Node {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Node {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<Mapping> for Node {
    fn from(map: Mapping) -> Self {
        Self::Map(map)
    }
}

impl From<Vec<Node>> for Node {
    fn from(items: Vec<Node>) -> Self {
        Self::List(items)
    }
}

/// Appends a commented-out `retention` to an entry of `source.postgres.tables`, which is either a
/// name or a map.
pub fn with_suggested_retention(table: Node) -> Node {
    let mut table = match table {
        Node::Map(map) => map,
        name => Mapping::of("table", name),
    };
    let note = "Without `retention`, the relay deletes no rows. See docs/cleaning.md.".to_owned();
    let retention = Entry::new(vec![note], "retention", Mapping::of("keep", "7d").into());
    table.0.push(Entry { is_commented_out: true, ..retention });
    table.into()
}

pub fn render(map: &Mapping) -> String {
    let mut out = String::new();
    let indent = 0;
    let list_marker = "";
    write_map(&mut out, map, indent, list_marker);
    out
}

/// Formats `text` as wrapped comment lines. Each `\n` starts a new line, and a list item (`- …`)
/// gets a hanging indent.
pub fn comment(indent: usize, text: &str) -> String {
    let mut out = String::new();
    for paragraph in text.split('\n') {
        let hanging_indent = if paragraph.starts_with("- ") { "  " } else { "" };
        let mut line = format!("{:indent$}#", "");
        // Unprintable characters become spaces, because a carriage return, for example, would end
        // the comment.
        let is_blank = |c: char| c == ' ' || is_unprintable(c);
        for word in paragraph.split(is_blank).filter(|word| !word.is_empty()) {
            if line.chars().count() + 1 + word.chars().count() > MAX_LINE_CHARS {
                out.push_str(&line);
                out.push('\n');
                line = format!("{:indent$}#{hanging_indent}", "");
            }
            line.push(' ');
            line.push_str(word);
        }
        out.push_str(&line);
        out.push('\n');
    }
    out
}

/// Writes one entry per line, with the keys at column `indent`. `list_marker` is `- ` if the map is
/// a list item, and otherwise empty. It is written within the indentation of the first key.
fn write_map(out: &mut String, map: &Mapping, indent: usize, list_marker: &str) {
    for (index, entry) in map.0.iter().enumerate() {
        let list_marker = if index == 0 { list_marker } else { "" };
        let start = indent - list_marker.len();
        for note in &entry.notes {
            out.push_str(&comment(start, note));
        }
        let hash = if entry.is_commented_out { "#" } else { "" };
        let key = scalar(&entry.key, ScalarContext::Block);
        out.push_str(&format!("{:start$}{list_marker}{hash}{key}:", ""));
        write_value(out, &entry.value, indent);
    }
}

/// Writes the value of a key at column `indent`: on the same line if it fits, and otherwise below
/// it.
fn write_value(out: &mut String, value: &Node, indent: usize) {
    if let Some(line) = inline(value).filter(|line| fits(value, line, indent)) {
        out.push_str(&format!(" {line}\n"));
        return;
    }
    out.push('\n');
    match value {
        Node::Map(map) => write_map(out, map, indent + 2, ""),
        Node::List(items) => {
            for item in items {
                match item {
                    // The dash is indented by two columns, and `- ` takes two more.
                    Node::Map(map) => write_map(out, map, indent + 4, "- "),
                    _ => {
                        let line = inline(item).unwrap_or_default();
                        out.push_str(&format!("{:1$}- {line}\n", "", indent + 2));
                    }
                }
            }
        }
        Node::Null | Node::Text(_) => {}
    }
}

/// Whether `line`, the inline form of `value`, may follow its key. A scalar always does, because it
/// cannot be split.
fn fits(value: &Node, line: &str, indent: usize) -> bool {
    matches!(value, Node::Null | Node::Text(_))
        || indent + line.len() < MAX_LINE_CHARS - KEY_ALLOWANCE_CHARS
}

/// Formats `value` on one line. Returns `None` if it has nested collections, comments or too many
/// map entries.
fn inline(value: &Node) -> Option<String> {
    match value {
        Node::Null => Some("null".to_owned()),
        Node::Text(text) => Some(scalar(text, ScalarContext::Block)),
        Node::List(items) => {
            let items: Option<Vec<String>> = items.iter().map(flow_scalar).collect();
            Some(format!("[{}]", items?.join(", ")))
        }
        Node::Map(Mapping(entries)) if entries.len() > MAX_INLINE_ENTRIES => None,
        Node::Map(Mapping(entries)) => {
            let entry = |entry: &Entry| {
                if !entry.notes.is_empty() {
                    return None;
                }
                let value = flow_scalar(&entry.value)?;
                Some(format!("{}: {value}", scalar(&entry.key, ScalarContext::Flow)))
            };
            let entries: Option<Vec<String>> = entries.iter().map(entry).collect();
            Some(format!("{{{}}}", entries?.join(", ")))
        }
    }
}

/// Formats a scalar for use within `[…]` or `{…}`. Returns `None` for a list or a map.
fn flow_scalar(value: &Node) -> Option<String> {
    match value {
        Node::Null => Some("null".to_owned()),
        Node::Text(text) => Some(scalar(text, ScalarContext::Flow)),
        Node::List(_) | Node::Map(_) => None,
    }
}

/// Formats `text` as a scalar, with quotes if YAML would otherwise misread it.
fn scalar(text: &str, context: ScalarContext) -> String {
    if is_plain(text, context) {
        text.to_owned()
    } else if text.contains(is_unprintable) {
        // A JSON string is also a valid YAML string. `escape` handles the unprintable characters
        // that JSON allows.
        escape(&json!(text).to_string()).into_owned()
    } else if text.contains(['"', '\\']) {
        format!("'{}'", text.replace('\'', "''"))
    } else {
        format!("\"{text}\"")
    }
}

/// Whether `text` can be written without quotes.
fn is_plain(text: &str, context: ScalarContext) -> bool {
    let is_safe_first_char = |c: char| c.is_alphanumeric() || matches!(c, '/' | '.' | '_' | '$');
    let has_yaml_syntax = text.contains(": ") || text.contains(" #") || text.ends_with([':', ' ']);
    let is_keyword = matches!(text, "null" | "Null" | "NULL" | "true" | "false");
    let ends_flow = context == ScalarContext::Flow && text.contains([',', '[', ']', '{', '}']);
    // Other YAML tools would read a number, and drop the leading zeros of an AWS account ID.
    let is_zero_padded =
        text.len() > 1 && text.starts_with('0') && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_special = has_yaml_syntax
        || is_keyword
        || is_zero_padded
        || ends_flow
        || text.contains(is_unprintable);
    // Three dots end a document.
    text.starts_with(is_safe_first_char) && !text.starts_with("...") && !is_special
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::scalars;
    use pgoutbox_primitives::special_text;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn scalars_are_quoted_only_where_necessary() {
        for (text, expected_in_block, expected_in_flow) in [
            ("public.outbox", "public.outbox", "public.outbox"),
            ("${env:X}", "${env:X}", "\"${env:X}\""),
            ("*.outbox", "\"*.outbox\"", "\"*.outbox\""),
            ("public.\"Out\"", "public.\"Out\"", "public.\"Out\""),
            ("\"${id}\"", "'\"${id}\"'", "'\"${id}\"'"),
            ("null", "\"null\"", "\"null\""),
            ("", "\"\"", "\"\""),
            ("0", "0", "0"),
            ("000000000000", "\"000000000000\"", "\"000000000000\""),
            ("a: b", "\"a: b\"", "\"a: b\""),
            ("it's\\", "it's\\", "it's\\"),
            ("a\u{1b}\n", "\"a\\u001b\\n\"", "\"a\\u001b\\n\""),
        ] {
            assert_eq!(scalar(text, ScalarContext::Block), expected_in_block);
            assert_eq!(scalar(text, ScalarContext::Flow), expected_in_flow);
        }
    }

    #[test]
    fn a_carriage_return_does_not_end_a_comment() {
        assert_eq!(comment(0, "unknown: a\rtopic: b"), "# unknown: a topic: b\n");
    }

    #[test]
    fn a_comment_on_the_first_key_of_a_list_item_precedes_the_dash() {
        let mut route = Mapping::default();
        route.set_with_comments(vec!["why".to_owned()], "topic", "a");
        route.set("key", "b");
        let mut file = Mapping::default();
        file.set("routes", vec![route.into()]);
        assert_eq!(render(&file), "routes:\n  # why\n  - topic: a\n    key: b\n");
    }

    proptest! {
        #![proptest_config(special_text::fixed_seed_config(2048))]

        #[test]
        fn keys_and_values_are_read_back_unchanged(text in special_text::text(), note in special_text::text()) {
            let mut file = Mapping::default();
            file.set_with_comments(vec![note], &text, &*text);
            file.set("list", vec![Node::from(&*text)]);
            file.set("map", Mapping::of(&text, &*text));
            let yaml = render(&file);
            prop_assert!(!yaml.contains(|c| c != '\n' && is_unprintable(c)), "{yaml:?}");
            let read = scalars(&yaml).map_err(|error| TestCaseError::fail(format!("{error}: {yaml}")))?;
            let read: Vec<_> = read.into_iter().map(|it| (it.path, it.text)).collect();
            let paths = [text.clone(), "list[0]".to_owned(), format!("map.{text}")];
            prop_assert_eq!(read, paths.map(|path| (path, text.clone())), "{}", yaml);
        }
    }
}
