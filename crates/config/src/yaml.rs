//! Parses YAML text into a tree of [`Field`]s, from which the rest of `config` reads the settings.
//!
//! The tree is built from the YAML parser's events, not by deserializing. A scalar therefore stays
//! the text that was written (`password: 0123` keeps its zero), and an error can point at any key
//! or value.

use std::collections::HashMap;

use serde_saphyr::granit_parser::{
    self, Event, Marker, Parser, ScalarStyle, ScanError, Span, StrInput,
};

use super::expand::ParseContext;
use super::field::{Field, Yaml, join_path};
use super::{ConfigError, Location};

/// The maximum number of values in one file, where each use of an alias counts as a full copy. It
/// is far more than any real file has, but stops a file whose aliases of aliases expand
/// exponentially.
const MAX_VALUES: usize = 100_000;

/// By how many bytes the text in the tree may exceed the size of the file. The tree can be larger
/// because each use of an alias is a full copy, and because each value stores its path, which
/// repeats all keys above it.
const MAX_EXPANSION_BYTES: usize = 32 << 20;

/// Parses one of pgoutbox's own files, which may have only one document.
pub(super) fn parse<'a>(
    text: &'a str,
    context: &'a ParseContext<'a>,
) -> Result<Field<'a>, ConfigError> {
    parse_file(text, /* file */ 0, context)
}

/// Parses like [`parse`], but gives each location and error the [`Location::file`] `file`.
pub(super) fn parse_file<'a>(
    text: &'a str,
    file: usize,
    context: &'a ParseContext<'a>,
) -> Result<Field<'a>, ConfigError> {
    let is_foreign = false;
    let builder = Builder { file, ..Builder::new(text, context, is_foreign) };
    let mut roots = builder.documents().map_err(|mut error| {
        error.location.file = file;
        error
    })?;
    Ok(roots.pop().unwrap_or_else(|| Field::empty(context)))
}

/// Reads another program's file, which may have several documents, tags and repeated keys.
pub(super) fn parse_foreign<'a>(
    text: &'a str,
    context: &'a ParseContext<'a>,
) -> Result<Vec<Field<'a>>, ConfigError> {
    let is_foreign = true;
    Builder::new(text, context, is_foreign).documents()
}

/// Builds the tree from the parser's events, and limits its size.
struct Builder<'a> {
    text: &'a str,
    /// The [`Location::file`] of the text.
    file: usize,
    context: &'a ParseContext<'a>,
    parser: Parser<'a, StrInput<'a>>,
    /// The anchored values so far, by the parser's anchor ID.
    anchors: HashMap<usize, Field<'a>>,
    /// The size of everything that has been built so far.
    total: Size,
    /// The file belongs to another program, so several documents, tags and repeated keys are
    /// allowed.
    is_foreign: bool,
}

impl<'a> Builder<'a> {
    fn new(text: &'a str, context: &'a ParseContext<'a>, is_foreign: bool) -> Self {
        let options = granit_parser::options! { emit_comments: false };
        let parser = Parser::new_from_str_with_options(text, options);
        let anchors = HashMap::new();
        Self { text, file: 0, context, parser, anchors, total: Size::default(), is_foreign }
    }

    fn start_of(&self, span: &Span) -> Location {
        Location { file: self.file, ..location(&span.start) }
    }

    /// Reads the whole text, and returns the root field of each document.
    fn documents(mut self) -> Result<Vec<Field<'a>>, ConfigError> {
        let mut roots = Vec::new();
        loop {
            let (event, span) = self.next_event()?;
            match event {
                Event::StreamEnd { .. } => break,
                Event::StreamStart { .. }
                | Event::DocumentStart { .. }
                | Event::DocumentEnd { .. } => {}
                _ if !roots.is_empty() && !self.is_foreign => {
                    return Err(error_at(&span, "the file must contain only one YAML document"));
                }
                event => {
                    let root_path = String::new();
                    roots.push(self.read_field(event, &span, root_path, /* key */ None)?);
                }
            }
        }
        Ok(roots)
    }

    fn next_event(&mut self) -> Result<(Event<'a>, Span), ConfigError> {
        match self.parser.next_event() {
            Some(next) => next.map_err(|error| self.syntax_error(&error)),
            None => Err(error_at(&Span::default(), "the file ends unexpectedly")),
        }
    }

    /// Reads the field that begins with `event`. `key` is the location of its key, if it is the
    /// value of a map entry.
    fn read_field(
        &mut self,
        event: Event<'a>,
        span: &Span,
        path: String,
        key: Option<Location>,
    ) -> Result<Field<'a>, ConfigError> {
        self.total.add(Size { values: 1, bytes: path.len() }, self.text, span)?;
        if let Some(tag) = event.tag()
            && !tag.is_yaml_core_schema()
            && !self.is_foreign
        {
            let message = format!("unsupported YAML tag `{}`", tag.original());
            let tag_start = span.tag_start.unwrap_or(span.start);
            return Err(ConfigError::invalid(location(&tag_start), message));
        }

        let anchor = event.anchor_id();
        let yaml = match event {
            Event::Alias { anchor_id: id, .. } => {
                let Some(anchored) = self.anchors.get(&id) else {
                    return Err(error_at(span, "recursive YAML alias"));
                };
                self.total.add(Size::of(anchored, path.len()), self.text, span)?;
                let mut field = anchored.clone();
                field.set_path(path);
                return Ok(Field { key_location: key.unwrap_or(field.location), ..field });
            }
            Event::Scalar { value: text, style, tag, .. } => {
                // The value itself was counted above, so only its text is added.
                self.total.add(Size { values: 0, bytes: text.len() }, self.text, span)?;
                let is_null = matches!(&*text, "~" | "null" | "Null" | "NULL");
                match (style, tag) {
                    (ScalarStyle::Plain { implicit: true, .. }, None) => Yaml::Blank,
                    (ScalarStyle::Plain { .. }, None) if is_null => Yaml::Null,
                    _ => {
                        let text_start = self.verbatim_location(&text, span);
                        Yaml::Scalar { text_start, text: text.into() }
                    }
                }
            }
            Event::SequenceStart { .. } => Yaml::List(self.read_list(&path)?),
            Event::MappingStart { .. } => Yaml::Map(self.read_map(&path)?),
            _ => return Err(error_at(span, "a value is missing here")),
        };

        let location = self.start_of(span);
        let field = Field {
            path,
            key_location: key.unwrap_or(location),
            location,
            yaml,
            context: self.context,
        };
        if let Some(anchor) = anchor {
            // `anchors` keeps a deep copy with the same paths, which counts toward the size limits
            // too.
            let extra_path_bytes = 0;
            self.total.add(Size::of(&field, extra_path_bytes), self.text, span)?;
            self.anchors.insert(anchor, field.clone());
        }
        Ok(field)
    }

    fn read_list(&mut self, path: &str) -> Result<Vec<Field<'a>>, ConfigError> {
        let mut items = Vec::new();
        loop {
            let (event, span) = self.next_event()?;
            if matches!(event, Event::SequenceEnd { .. }) {
                return Ok(items);
            }
            let path = format!("{path}[{}]", items.len());
            items.push(self.read_field(event, &span, path, /* key */ None)?);
        }
    }

    fn read_map(&mut self, path: &str) -> Result<Vec<(String, Field<'a>)>, ConfigError> {
        let mut entries: Vec<(String, Field<'a>)> = Vec::new();
        let mut line_by_key = HashMap::new();
        loop {
            let (event, span) = self.next_event()?;
            let (key, location) = match event {
                Event::MappingEnd { .. } => return Ok(entries),
                Event::Scalar { value: key, .. } => (key.into_owned(), self.start_of(&span)),
                _ => return Err(error_at(&span, "a key must be a plain name")),
            };
            if let Some(line) = line_by_key.insert(key.clone(), location.line)
                && !self.is_foreign
            {
                let message = format!("duplicate key `{key}`, first defined on line {line}");
                return Err(ConfigError::invalid(location, message));
            }
            let (event, span) = self.next_event()?;
            let value = self.read_field(event, &span, join_path(path, &key), Some(location))?;
            entries.push((key, value));
        }
    }

    /// Returns where a scalar's `text` begins in the file, after any opening quote, so that errors
    /// can point into it. Returns `None` if the scalar uses escapes or spans several lines,
    /// because offsets in `text` then do not correspond to columns.
    fn verbatim_location(&self, text: &str, span: &Span) -> Option<Location> {
        let source = self.text.get(span.start.byte_offset()?..)?;
        let unquoted = source.strip_prefix(['"', '\'']);
        let quote_width: u32 = if unquoted.is_some() { 1 } else { 0 };
        let is_verbatim = unquoted.unwrap_or(source).starts_with(text) && !text.contains('\n');
        let start = self.start_of(span);
        is_verbatim
            .then_some(Location { column: start.column.saturating_add(quote_width), ..start })
    }

    /// Converts the parser's error, and adds hints for two common causes.
    fn syntax_error(&self, error: &ScanError) -> ConfigError {
        let mut message = format!("not valid YAML: {}", error.info());
        // Inside a flow collection, `{…}` or `[…]`, YAML reads the braces of an unquoted `${…}` as
        // syntax. That is the likely cause if the reported line, whose number is one-based,
        // contains `${`.
        let line = error.marker().line().checked_sub(1).and_then(|n| self.text.lines().nth(n));
        if line.is_some_and(|line| line.contains("${")) {
            message.push_str(" (inside `[…]` and `{…}`, put `\"…\"` around `${…}`)");
        }

        // Web pages and word processors insert no-break spaces. The parser may fail only on the
        // next line, so both the reported line and the one before it are searched.
        let numbered_lines = (1..).zip(self.text.lines());
        let reported_line_index = error.marker().line().saturating_sub(1);
        let previous_line_index = reported_line_index.saturating_sub(1);
        let mut nearby_lines = numbered_lines.skip(previous_line_index).take(2);
        if let Some((number, _)) = nearby_lines.find(|(_, line)| line.contains('\u{a0}')) {
            message.push_str(&format!(" (line {number} has a no-break space, U+00A0)"));
        }
        ConfigError::invalid(location(error.marker()), message)
    }
}

/// The number of values in a tree of fields, and the total length of their texts and paths.
#[derive(Clone, Copy, Default)]
struct Size {
    values: usize,
    bytes: usize,
}

impl Size {
    /// Returns the size of a copy of `field` in which each path is `extra_path_bytes` longer, as it
    /// may be when an alias copies the field below another key.
    fn of(field: &Field<'_>, extra_path_bytes: usize) -> Self {
        let own = Self { values: 1, bytes: field.path.len().saturating_add(extra_path_bytes) };
        let add_child = |size: Self, child| size.plus(Self::of(child, extra_path_bytes));
        match &field.yaml {
            Yaml::Blank | Yaml::Null => own,
            Yaml::Scalar { text, .. } => own.plus(Self { values: 0, bytes: text.len() }),
            Yaml::List(items) => items.iter().fold(own, add_child),
            Yaml::Map(entries) => entries.iter().map(|(_, value)| value).fold(own, add_child),
        }
    }

    fn plus(self, more: Self) -> Self {
        let values = self.values.saturating_add(more.values);
        Self { values, bytes: self.bytes.saturating_add(more.bytes) }
    }

    /// Adds `more` to this total, and fails at `span` if that exceeds a limit. The length of
    /// `file_text` does not count toward the byte limit.
    fn add(&mut self, more: Self, file_text: &str, span: &Span) -> Result<(), ConfigError> {
        *self = self.plus(more);
        if self.values > MAX_VALUES {
            return Err(error_at(span, format!("the file has more than {MAX_VALUES} values")));
        }
        if self.bytes.saturating_sub(file_text.len()) > MAX_EXPANSION_BYTES {
            let limit = MAX_EXPANSION_BYTES >> 20;
            let message =
                format!("the file's aliases and nested keys expand to more than {limit} MiB");
            return Err(error_at(span, message));
        }
        Ok(())
    }
}

fn error_at(span: &Span, message: impl Into<String>) -> ConfigError {
    ConfigError::invalid(location(&span.start), message)
}

/// Converts the parser's position to a one-based location. The parser counts lines from 1, but
/// columns from 0.
fn location(marker: &Marker) -> Location {
    Location {
        file: 0,
        line: u32::try_from(marker.line()).unwrap_or(u32::MAX),
        column: u32::try_from(marker.col()).map_or(u32::MAX, |column| column.saturating_add(1)),
    }
}

#[cfg(test)]
mod tests {
    use crate::Config;

    /// Returns the error for `text`, in an environment whose variable `X` has 100,000 bytes.
    fn error(text: &str) -> String {
        Config::parse(
            text,
            /* file */ None,
            &|name| (name == "X").then(|| "x".repeat(100_000)),
        )
        .unwrap_err()
        .to_string()
    }

    #[test]
    fn expansion_is_limited_in_bytes() {
        let long = "x".repeat(100_000);
        let aliases = "*a,".repeat(1000);
        // Each file expands to 1,000 copies of the long text: as an aliased value, as an aliased
        // key (`? key`), in the paths of a list's items, and in the paths of an aliased
        // list's items.
        for text in [
            format!("a: &a {long}\nb: [{aliases}]"),
            format!("a: &a\n  ? {long}\n  : 1\nb: [{aliases}]"),
            format!("? {long}\n: [{}]", "1,".repeat(1000)),
            format!("a: &a [{}]\n? {long}\n: *a", "1,".repeat(1000)),
        ] {
            assert!(error(&text).ends_with("expand to more than 32 MiB"));
        }
        // The text that environment variables add has a separate limit.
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
        let config = Config::parse(&text, /* file */ None, &|_variable| None).unwrap();
        assert_eq!(config.routes.len(), 2000);
    }
}
