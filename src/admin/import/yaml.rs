//! Writes YAML as a person would: short maps on one line, comments above what they are about.

use serde_json::json;

use crate::primitives::terminal::{escape, is_unprintable};

/// No line is longer, but for a single long value.
const WIDTH: usize = 100;

/// A map of more entries is written line by line.
const MOST_INLINE: usize = 3;

#[derive(Clone, Debug)]
pub enum Node {
    Null,
    Text(String),
    List(Vec<Node>),
    Map(Mapping),
}

#[derive(Clone, Debug, Default)]
pub struct Mapping(Vec<Entry>);

#[derive(Clone, Debug)]
struct Entry {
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
    pub fn set(&mut self, key: &str, value: impl Into<Node>) {
        self.noted(Vec::new(), key, value);
    }

    /// With comments above it.
    pub fn noted(&mut self, notes: Vec<String>, key: &str, value: impl Into<Node>) {
        self.0.push(Entry::new(notes, key, value.into()));
    }

    /// In front of what is there.
    pub fn first(&mut self, key: &str, value: impl Into<Node>) {
        self.0.insert(0, Entry::new(Vec::new(), key, value.into()));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A map of one entry.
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

/// An entry of `tables`, given as a name or a map, followed by a `retention` that is commented out.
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
    write_map(&mut out, map, 0, "");
    out
}

/// `text` as comment lines; a `\n` in it ends a line, and what follows a dash stays behind it.
pub fn comment(indent: usize, text: &str) -> String {
    let mut out = String::new();
    for paragraph in text.split('\n') {
        let hang = if paragraph.starts_with("- ") { "  " } else { "" };
        let mut line = format!("{:indent$}#", "");
        // A carriage return would end the line, too.
        let is_blank = |c: char| c == ' ' || is_unprintable(c);
        for word in paragraph.split(is_blank).filter(|word| !word.is_empty()) {
            if line.chars().count() + 1 + word.chars().count() > WIDTH {
                out.push_str(&line);
                out.push('\n');
                line = format!("{:indent$}#{hang}", "");
            }
            line.push(' ');
            line.push_str(word);
        }
        out.push_str(&line);
        out.push('\n');
    }
    out
}

/// `lead` stands in front of the first key: the dash of a list.
fn write_map(out: &mut String, map: &Mapping, indent: usize, lead: &str) {
    for (index, entry) in map.0.iter().enumerate() {
        let lead = if index == 0 { lead } else { "" };
        let start = indent - lead.len();
        for note in &entry.notes {
            out.push_str(&comment(start, note));
        }
        let hash = if entry.is_commented_out { "#" } else { "" };
        out.push_str(&format!("{:start$}{lead}{hash}{}:", "", scalar(&entry.key, false)));
        write_value(out, &entry.value, indent);
    }
}

/// What follows a key that stands at `indent`.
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

fn fits(value: &Node, line: &str, indent: usize) -> bool {
    matches!(value, Node::Null | Node::Text(_)) || indent + line.len() < WIDTH - 20
}

/// The value on one line, if it is short enough for that.
fn inline(value: &Node) -> Option<String> {
    match value {
        Node::Null => Some("null".to_owned()),
        Node::Text(text) => Some(scalar(text, false)),
        Node::List(items) => {
            let items: Option<Vec<String>> = items.iter().map(in_flow).collect();
            Some(format!("[{}]", items?.join(", ")))
        }
        Node::Map(Mapping(entries)) if entries.len() > MOST_INLINE => None,
        Node::Map(Mapping(entries)) => {
            let entry = |entry: &Entry| {
                let value = in_flow(&entry.value).filter(|_| entry.notes.is_empty())?;
                Some(format!("{}: {value}", scalar(&entry.key, true)))
            };
            let entries: Option<Vec<String>> = entries.iter().map(entry).collect();
            Some(format!("{{{}}}", entries?.join(", ")))
        }
    }
}

/// A single value within `[…]` or `{…}`.
fn in_flow(value: &Node) -> Option<String> {
    match value {
        Node::Null => Some("null".to_owned()),
        Node::Text(text) => Some(scalar(text, true)),
        Node::List(_) | Node::Map(_) => None,
    }
}

/// `text` with quotes where YAML would take it for something else.
fn scalar(text: &str, in_flow: bool) -> String {
    if is_plain(text, in_flow) {
        text.to_owned()
    } else if text.contains(is_unprintable) {
        // JSON's escapes are YAML's, too.
        escape(&json!(text).to_string()).into_owned()
    } else if text.contains(['"', '\\']) {
        format!("'{}'", text.replace('\'', "''"))
    } else {
        format!("\"{text}\"")
    }
}

fn is_plain(text: &str, in_flow: bool) -> bool {
    let begins = |c: char| c.is_alphanumeric() || matches!(c, '/' | '.' | '_' | '$');
    let means_more = text.contains(": ") || text.contains(" #") || text.ends_with([':', ' ']);
    let is_word = matches!(text, "null" | "Null" | "NULL" | "true" | "false");
    let ends_flow = in_flow && text.contains([',', '[', ']', '{', '}']);
    let is_special = means_more || is_word || ends_flow || text.contains(is_unprintable);
    // Three dots end a document.
    text.starts_with(begins) && !text.starts_with("...") && !is_special
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::config::scalars;
    use crate::primitives::awkward;

    #[test]
    fn quotes_stand_only_where_they_are_needed() {
        for (text, alone, within) in [
            ("public.outbox", "public.outbox", "public.outbox"),
            ("${env:X}", "${env:X}", "\"${env:X}\""),
            ("*.outbox", "\"*.outbox\"", "\"*.outbox\""),
            ("public.\"Out\"", "public.\"Out\"", "public.\"Out\""),
            ("\"${id}\"", "'\"${id}\"'", "'\"${id}\"'"),
            ("null", "\"null\"", "\"null\""),
            ("", "\"\"", "\"\""),
            ("a: b", "\"a: b\"", "\"a: b\""),
            ("it's\\", "it's\\", "it's\\"),
            ("a\u{1b}\n", "\"a\\u001b\\n\"", "\"a\\u001b\\n\""),
        ] {
            assert_eq!((&*scalar(text, false), &*scalar(text, true)), (alone, within));
        }
    }

    #[test]
    fn what_ends_a_line_does_not_end_a_comment() {
        assert_eq!(comment(0, "unknown: a\rtopic: b"), "# unknown: a topic: b\n");
    }

    #[test]
    fn a_comment_stands_above_its_key_and_before_the_dash() {
        let mut route = Mapping::default();
        route.noted(vec!["why".to_owned()], "topic", "a");
        route.set("key", "b");
        let mut file = Mapping::default();
        file.set("routes", vec![route.into()]);
        assert_eq!(render(&file), "routes:\n  # why\n  - topic: a\n    key: b\n");
    }

    proptest! {
        #![proptest_config(awkward::seeded(2048))]

        #[test]
        fn keys_and_values_are_read_back_unchanged(text in awkward::text(), note in awkward::text()) {
            let mut file = Mapping::default();
            file.noted(vec![note], &text, &*text);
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
