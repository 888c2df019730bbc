//! From the file's text to a tree of fields, each of which knows where it stands.
//!
//! The tree is built from the YAML parser's events, not by deserializing: a scalar stays the text that
//! was written (`password: 0123` keeps its zero), and a reader can complain about any key or value at
//! its own place.

use std::collections::HashMap;

use serde_saphyr::granit_parser::{
    self, Event, Marker, Parser, ScalarStyle, ScanError, Span, StrInput,
};

use super::expand::Expander;
use super::field::{Field, Yaml, join};
use super::{ConfigError, Location};

/// The most values in one file, counting aliases each time: far more than any real file has, and few
/// enough to stop a file made of aliases of aliases.
const MAX_VALUES: usize = 100_000;

/// The most bytes of text that the tree may have beyond the size of the file, counting aliases each time. The path of
/// each value counts too, since it repeats the keys above it.
const MAX_BYTES: usize = 32 << 20;

/// Reads one document.
pub(super) fn parse<'a>(
    text: &'a str,
    expander: &'a Expander<'a>,
) -> Result<Field<'a>, ConfigError> {
    let root = Builder::new(text, expander, false).documents()?.pop();
    Ok(root.unwrap_or_else(|| Field::empty(expander)))
}

/// Reads another program's file, which may have several documents, tags and repeated keys.
pub(super) fn parse_foreign<'a>(
    text: &'a str,
    expander: &'a Expander<'a>,
) -> Result<Vec<Field<'a>>, ConfigError> {
    Builder::new(text, expander, true).documents()
}

struct Builder<'a> {
    text: &'a str,
    expander: &'a Expander<'a>,
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Field<'a>>,
    total: Size,
    is_foreign: bool,
}

impl<'a> Builder<'a> {
    fn new(text: &'a str, expander: &'a Expander<'a>, is_foreign: bool) -> Self {
        let options = granit_parser::options! { emit_comments: false };
        let parser = Parser::new_from_str_with_options(text, options);
        Self { text, expander, parser, anchors: HashMap::new(), total: Size::default(), is_foreign }
    }

    fn documents(mut self) -> Result<Vec<Field<'a>>, ConfigError> {
        let mut roots = Vec::new();
        loop {
            let (event, span) = self.next()?;
            match event {
                Event::StreamEnd => break,
                Event::StreamStart | Event::DocumentStart(..) | Event::DocumentEnd => {}
                _ if !roots.is_empty() && !self.is_foreign => {
                    return Err(wrong(&span, "the file must contain only one YAML document"));
                }
                event => roots.push(self.field(event, &span, String::new(), None)?),
            }
        }
        Ok(roots)
    }

    fn next(&mut self) -> Result<(Event<'a>, Span), ConfigError> {
        let end = Ok((Event::StreamEnd, Span::default()));
        self.parser.next_event().unwrap_or(end).map_err(|error| self.syntax(&error))
    }

    /// The field that begins with `event`; `key` is the location of its key, if it has one.
    fn field(
        &mut self,
        event: Event<'a>,
        span: &Span,
        path: String,
        key: Option<Location>,
    ) -> Result<Field<'a>, ConfigError> {
        self.total.add(Size { values: 1, bytes: path.len() }, self.text, span)?;
        if let Some(tag) = event.tag().filter(|tag| !tag.is_yaml_core_schema() && !self.is_foreign)
        {
            let message = format!("unsupported YAML tag `{}`", tag.original());
            let tag_start = span.tag_start.unwrap_or(span.start);
            return Err(ConfigError::invalid(location(&tag_start), message));
        }
        let anchor = event.anchor_id();
        let yaml = match event {
            Event::Alias(id) => {
                let Some(anchored) = self.anchors.get(&id) else {
                    return Err(wrong(span, "recursive YAML alias"));
                };
                self.total.add(Size::of(anchored, path.len()), self.text, span)?;
                let mut field = anchored.clone();
                field.set_path(path);
                return Ok(Field { key_location: key.unwrap_or(field.location), ..field });
            }
            Event::Scalar(text, style, _, tag) => {
                self.total.add(Size { values: 0, bytes: text.len() }, self.text, span)?;
                let plain = style == ScalarStyle::Plain && tag.is_none();
                match &*text {
                    "" | "~" | "null" | "Null" | "NULL" if plain => Yaml::Null,
                    _ => Yaml::Scalar { verbatim: self.verbatim(&text, span), text: text.into() },
                }
            }
            Event::SequenceStart(..) => Yaml::List(self.list(&path)?),
            Event::MappingStart(..) => Yaml::Map(self.map(&path)?),
            _ => return Err(wrong(span, "a value is missing here")),
        };
        let location = location(&span.start);
        let expander = self.expander;
        let field = Field { path, key_location: key.unwrap_or(location), location, yaml, expander };
        if let Some(anchor) = anchor {
            // It is kept a second time, with all that is in it.
            self.total.add(Size::of(&field, 0), self.text, span)?;
            self.anchors.insert(anchor, field.clone());
        }
        Ok(field)
    }

    fn list(&mut self, path: &str) -> Result<Vec<Field<'a>>, ConfigError> {
        let mut items = Vec::new();
        loop {
            let (event, span) = self.next()?;
            if event == Event::SequenceEnd {
                return Ok(items);
            }
            let path = format!("{path}[{}]", items.len());
            items.push(self.field(event, &span, path, None)?);
        }
    }

    fn map(&mut self, path: &str) -> Result<Vec<(String, Field<'a>)>, ConfigError> {
        let mut entries: Vec<(String, Field<'a>)> = Vec::new();
        let mut lines = HashMap::new();
        loop {
            let (event, span) = self.next()?;
            let (key, location) = match event {
                Event::MappingEnd => return Ok(entries),
                Event::Scalar(key, ..) => (key.into_owned(), location(&span.start)),
                _ => return Err(wrong(&span, "a key must be a plain name")),
            };
            if let Some(line) = lines.insert(key.clone(), location.line)
                && !self.is_foreign
            {
                let message = format!("duplicate key `{key}`, first defined on line {line}");
                return Err(ConfigError::invalid(location, message));
            }
            let (event, span) = self.next()?;
            let value = self.field(event, &span, join(path, &key), Some(location))?;
            entries.push((key, value));
        }
    }

    /// Where `text` begins, if it stands in the file as it is, on one line.
    fn verbatim(&self, text: &str, span: &Span) -> Option<Location> {
        let source = self.text.get(span.start.byte_offset()?..)?;
        let unquoted = source.strip_prefix(['"', '\'']);
        let quote = u32::from(unquoted.is_some());
        let stands = unquoted.unwrap_or(source).starts_with(text) && !text.contains('\n');
        let Location { line, column } = location(&span.start);
        stands.then_some(Location { line, column: column.saturating_add(quote) })
    }

    fn syntax(&self, error: &ScanError) -> ConfigError {
        let mut message = format!("not valid YAML: {}", error.info());
        // The usual mistake: YAML ends a bare `${…}` at the brace inside `{…}` and `[…]`.
        let line = error.marker().line().checked_sub(1).and_then(|n| self.text.lines().nth(n));
        if line.is_some_and(|line| line.contains("${")) {
            message.push_str(" (inside `[…]` and `{…}`, put `\"…\"` around `${…}`)");
        }
        // Web pages and word processors insert these; the parser may notice only on the next line.
        let mut near =
            (1..).zip(self.text.lines()).skip(error.marker().line().saturating_sub(2)).take(2);
        if let Some((number, _)) = near.find(|(_, line)| line.contains('\u{a0}')) {
            message.push_str(&format!(" (line {number} has a no-break space, U+00A0)"));
        }
        ConfigError::invalid(location(error.marker()), message)
    }
}

/// What a tree of fields holds in memory.
#[derive(Clone, Copy, Default)]
struct Size {
    values: usize,
    bytes: usize,
}

impl Size {
    /// The size of a copy of `field` whose paths are up to `prefix` bytes longer.
    fn of(field: &Field<'_>, prefix: usize) -> Self {
        let own = Self { values: 1, bytes: field.path.len().saturating_add(prefix) };
        let with = |size: Self, inner| size.plus(Self::of(inner, prefix));
        match &field.yaml {
            Yaml::Null => own,
            Yaml::Scalar { text, .. } => own.plus(Self { values: 0, bytes: text.len() }),
            Yaml::List(items) => items.iter().fold(own, with),
            Yaml::Map(entries) => entries.iter().map(|(_, value)| value).fold(own, with),
        }
    }

    fn plus(self, more: Self) -> Self {
        let values = self.values.saturating_add(more.values);
        Self { values, bytes: self.bytes.saturating_add(more.bytes) }
    }

    /// Fails at `span` if the sum exceeds a limit for this `file`.
    fn add(&mut self, more: Self, file: &str, span: &Span) -> Result<(), ConfigError> {
        *self = self.plus(more);
        if self.values > MAX_VALUES {
            return Err(wrong(span, format!("the file has more than {MAX_VALUES} values")));
        }
        if self.bytes.saturating_sub(file.len()) > MAX_BYTES {
            let limit = MAX_BYTES >> 20;
            let message =
                format!("the file's aliases and nested keys expand to more than {limit} MiB");
            return Err(wrong(span, message));
        }
        Ok(())
    }
}

fn wrong(span: &Span, message: impl Into<String>) -> ConfigError {
    ConfigError::invalid(location(&span.start), message)
}

/// The parser counts lines from 1 and columns from 0.
fn location(marker: &Marker) -> Location {
    Location {
        line: u32::try_from(marker.line()).unwrap_or(u32::MAX),
        column: u32::try_from(marker.col()).map_or(u32::MAX, |column| column.saturating_add(1)),
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    fn error(text: &str) -> String {
        Config::parse(text, None, &|name| (name == "X").then(|| "x".repeat(100_000)))
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn expansion_is_limited_in_bytes() {
        let long = "x".repeat(100_000);
        let aliases = "*a,".repeat(1000);
        for text in [
            format!("a: &a {long}\nb: [{aliases}]"),
            format!("a: &a\n  ? {long}\n  : 1\nb: [{aliases}]"),
            format!("? {long}\n: [{}]", "1,".repeat(1000)),
            format!("a: &a [{}]\n? {long}\n: *a", "1,".repeat(1000)),
        ] {
            assert!(error(&text).ends_with("expand to more than 32 MiB"));
        }
        let variables = format!("source: {{postgres: {{url: '{}'}}}}", "${env:X}".repeat(1000));
        assert!(error(&variables).ends_with("expand to more than 64 MiB"));
    }

    #[test]
    fn a_no_break_space_is_named() {
        assert!(
            error("name:\u{a0}a\nsource: b").ends_with("(line 1 has a no-break space, U+00A0)")
        );
    }

    #[test]
    fn thousands_of_routes_and_tables_are_within_the_limits() {
        let mut text = "source:\n  postgres:\n    url: x\n    tables:\n".to_owned();
        text.extend((0..1000).map(|n| format!("      - table: tenant_{n}.outbox\n")));
        text.push_str("routes:\n  - match: {event_type: first}\n    headers: &headers\n");
        text.extend((0..10).map(|n| format!("      header-{n}: {}\n", "x".repeat(200))));
        let route =
            |n| format!("  - {{match: {{event_type: e{n}}}, topic: t{n}, headers: *headers}}\n");
        text.extend((1..2000).map(route));
        assert_eq!(Config::parse(&text, None, &|_| None).unwrap().routes.len(), 2000);
    }
}
