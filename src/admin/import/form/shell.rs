//! Splits a shell script into words without running it, so that `pgoutbox import` can search them
//! for connectors.
//!
//! Quotes, escapes and here-documents follow POSIX. A variable that the script has set exactly once
//! is replaced by its value, and any other variable becomes a reference, `${env:NAME}`. Expansions
//! that cannot be evaluated, such as command substitutions, become a placeholder.

use std::collections::{BTreeSet, HashMap};

/// The limit on the total size of all expansions in one script.
pub(super) const MAX_EXPANDED_BYTES: usize = 4 << 20;

/// How deeply command substitutions may be nested.
const MAX_DEPTH: usize = 16;

/// Stands for a value that only running the script would give.
pub(super) const UNKNOWN_VALUE: &str = "${shell}";

/// A word, or the body of a here-document.
#[derive(Debug)]
pub(super) struct Word {
    pub(super) text: String,
    pub(super) line: u32,
    /// Identifies the command or pipeline that the word belongs to.
    pub(super) pipeline_id: usize,
    /// The names of the variables that were replaced in this word by values from the script.
    pub(super) substituted_variables: BTreeSet<String>,
}

/// Splits `script`, which begins on `line` of its file. Returns `None` if it exceeds `max_words` or
/// another limit.
pub(super) fn words(script: &str, line: u32, max_words: usize) -> Option<Vec<Word>> {
    let mut lexer = Lexer { rest: script, line, max_words, ..Lexer::default() };
    lexer.read_commands();
    (!lexer.exceeds_limits()).then_some(lexer.words)
}

#[derive(Default)]
struct Lexer<'a> {
    /// The unread text, which begins on `line`.
    rest: &'a str,
    line: u32,
    pipeline_id: usize,
    words: Vec<Word>,
    max_words: usize,
    /// The here-documents that begin on the next line, each as its delimiter and its pipeline ID.
    pending_here_documents: Vec<(&'a str, usize)>,
    /// The variables that the script has set, by name. The value is `None` if it is unknown or was
    /// set more than once.
    variables: HashMap<String, Option<String>>,
    /// The names of the variables that were substituted in the current word.
    substituted_variables: BTreeSet<String>,
    expanded_bytes: usize,
    /// How many command substitutions are open.
    depth: usize,
}

impl<'a> Lexer<'a> {
    fn exceeds_limits(&self) -> bool {
        self.expanded_bytes > MAX_EXPANDED_BYTES
            || self.depth > MAX_DEPTH
            || self.words.len() + self.pending_here_documents.len() > self.max_words
    }

    /// Reads to the end of the script, or of the current `$(…)`.
    fn read_commands(&mut self) {
        let mut open_parentheses = 0_usize;
        while let Some(c) = self.rest.chars().next()
            && !self.exceeds_limits()
        {
            // A line continuation is skipped, and the text of a here-string (`<<<`) is an ordinary
            // word.
            if self.eat("\\\n") || self.eat("<<<") {
                continue;
            } else if self.eat("<<-") || self.eat("<<") {
                self.take_while(|c| c == ' ');
                let delimiter = self.take_while(|c| !ends_word(c));
                self.pending_here_documents.push((delimiter, self.pipeline_id));
            } else if c == '#' {
                self.take_while(|c| c != '\n');
            } else if ends_word(c) {
                self.next();
                if matches!(c, '\n' | ';' | '&') {
                    self.pipeline_id += 1;
                }
                match c {
                    '\n' => self.read_here_documents(),
                    '(' => open_parentheses += 1,
                    ')' if open_parentheses == 0 && self.depth > 0 => return,
                    ')' => open_parentheses = open_parentheses.saturating_sub(1),
                    _ => {}
                }
            } else {
                self.read_word();
            }
        }
    }

    fn read_word(&mut self) {
        let line = self.line;
        let start = self.rest;
        let mut text = String::new();
        while self.rest.starts_with(|c| !ends_word(c)) {
            match self.next() {
                Some('\'') => {
                    text.push_str(self.take_while(|c| c != '\''));
                    self.next();
                }
                Some('"') => self.read_expanded_until(&mut text, Some('"')),
                Some('\\') => text.extend(self.next().filter(|c| *c != '\n')),
                Some('$') if self.eat("'") => self.read_ansi_c_string(&mut text),
                Some(c @ ('$' | '`')) => self.read_expansion(&mut text, c),
                c => text.extend(c),
            }
        }

        // If the word is an assignment, record the variable's value. The name is taken from the raw
        // text, `start`, because a quoted name assigns nothing. The value is unknown after
        // `NAME+=…`, after a second assignment, or if any part of it is unknown.
        let name = start.split(|c| !is_name_char(c)).next().unwrap_or_default();
        if start.strip_prefix(name).is_some_and(|rest| rest.starts_with(['=', '+'])) {
            let value = text.strip_prefix(name).and_then(|rest| rest.strip_prefix('='));
            let value = value.filter(|it| !it.contains(UNKNOWN_VALUE)).map(str::to_owned);
            self.variables.entry(name.to_owned()).and_modify(|it| *it = None).or_insert(value);
        }
        self.push_word(text, line, self.pipeline_id);
    }

    fn push_word(&mut self, text: String, line: u32, pipeline_id: usize) {
        self.words.push(Word {
            text,
            line,
            pipeline_id,
            substituted_variables: std::mem::take(&mut self.substituted_variables),
        });
    }

    /// Reads the body of each pending here-document as one word.
    fn read_here_documents(&mut self) {
        for (raw_delimiter, pipeline_id) in std::mem::take(&mut self.pending_here_documents) {
            let delimiter = raw_delimiter.replace(['\'', '"', '\\'], "");
            let line = self.line;
            let start = self.rest;
            // Consume the lines up to and including the one with the delimiter. `length` counts the
            // bytes before that line, which are the body.
            let mut length = 0;
            while !self.rest.is_empty() {
                let is_last = self.take_while(|c| c != '\n').trim() == delimiter;
                self.next();
                if is_last {
                    break;
                }
                length = start.len() - self.rest.len();
            }

            let body = start.get(..length).unwrap_or_default();
            let mut text = String::new();
            // The shell expands the body only if the delimiter is unquoted.
            if delimiter == raw_delimiter {
                // Point the lexer at the body, and then restore its position.
                let saved_rest = std::mem::replace(&mut self.rest, body);
                let saved_line = self.line;
                let closing_quote = None;
                self.read_expanded_until(&mut text, closing_quote);
                self.rest = saved_rest;
                self.line = saved_line;
            } else {
                text.push_str(body);
            }
            self.push_word(text, line, pipeline_id);
        }
    }

    /// Appends the input up to the closing quote `end` to `text`, and applies escapes and
    /// expansions. `end` is `None` for a here-document, which is read to the end of the input.
    fn read_expanded_until(&mut self, text: &mut String, end: Option<char>) {
        while let Some(c) = self.next().filter(|c| Some(*c) != end) {
            let is_escapable = |c: char| matches!(c, '$' | '`' | '\\' | '\n') || Some(c) == end;
            match c {
                '\\' if self.rest.starts_with(is_escapable) => {
                    text.extend(self.next().filter(|c| *c != '\n'));
                }
                '$' | '`' => self.read_expansion(text, c),
                _ => text.push(c),
            }
        }
    }

    /// Appends the rest of a Bash `$'…'` string to `text`, and decodes its escapes. The escape for
    /// a carriage return is dropped.
    fn read_ansi_c_string(&mut self, text: &mut String) {
        while let Some(c) = self.next().filter(|c| *c != '\'') {
            let escaped = if c == '\\' { self.next() } else { None };
            match escaped {
                None => text.push(c),
                Some('n') => text.push('\n'),
                Some('t') => text.push('\t'),
                Some('r') => {}
                Some(c @ ('\\' | '\'' | '"')) => text.push(c),
                Some(c) => text.extend(['\\', c]),
            }
        }
    }

    /// Reads the expansion that follows `sign`, a dollar sign or a backquote, and appends its value
    /// to `text`.
    fn read_expansion(&mut self, text: &mut String, sign: char) {
        let value = if sign == '`' {
            self.take_while(|c| c != '`');
            self.next();
            UNKNOWN_VALUE.to_owned()
        } else if self.eat("(") {
            self.depth += 1;
            self.read_commands();
            // If a limit was exceeded, `depth` is not restored. That keeps `exceeds_limits` true,
            // so the enclosing commands stop too.
            if !self.exceeds_limits() {
                self.depth -= 1;
            }
            UNKNOWN_VALUE.to_owned()
        } else if self.eat("{") {
            let name = self.take_while(is_name_char);
            // The modifier extends to the matching closing brace.
            let mut open_braces = 0_usize;
            let modifier = self.take_while(|c| {
                match c {
                    '}' if open_braces == 0 => return false,
                    '}' => open_braces -= 1,
                    '{' => open_braces += 1,
                    _ => {}
                }
                true
            });
            self.next();
            self.expand_variable(name, modifier)
        } else if self.rest.starts_with(is_name_char) {
            let name = self.take_while(is_name_char);
            let modifier = "";
            self.expand_variable(name, modifier)
        } else {
            sign.to_string()
        };

        self.expanded_bytes = self.expanded_bytes.saturating_add(value.len());
        if !self.exceeds_limits() {
            text.push_str(&value);
        }
    }

    /// Returns a variable's value, or a reference to it. `modifier` is the text after the name in
    /// `${NAME:-default}` and similar expansions, and is empty for a plain `$NAME`.
    fn expand_variable(&mut self, name: &str, modifier: &str) -> String {
        let operator = modifier.strip_prefix(':').unwrap_or(modifier);
        let default = operator.strip_prefix(['-', '=']).map(|it| it.trim_matches(['"', '\'']));
        // A default (`-`, `=`) or an error message (`?`) leaves a set variable's value unchanged.
        // Other modifiers, such as `${NAME%suffix}`, transform it, which is not evaluated
        // here. Positional parameters, such as `$1`, are unknown too.
        let keeps_value = modifier.is_empty() || default.is_some() || operator.starts_with('?');
        if self.exceeds_limits() || !keeps_value || name.starts_with(|c: char| c.is_ascii_digit()) {
            return UNKNOWN_VALUE.to_owned();
        }

        if let Some(Some(value)) = self.variables.get(name) {
            self.substituted_variables.insert(name.to_owned());
            return value.clone();
        }
        // A default is kept only if it is literal, and the script does not set the variable itself.
        let usable_default =
            default.filter(|text| !text.contains(['$', '`']) && !self.variables.contains_key(name));
        match usable_default {
            Some(default) => {
                let reference = format!("${{env:{name}:-{default}}}");
                // `${NAME:=default}` also assigns the variable.
                if operator.starts_with('=') {
                    self.variables.insert(name.to_owned(), Some(reference.clone()));
                }
                reference
            }
            None => format!("${{env:{name}}}"),
        }
    }

    fn next(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let c = chars.next()?;
        self.rest = chars.as_str();
        if c == '\n' {
            self.line = self.line.saturating_add(1);
        }
        Some(c)
    }

    /// Consumes `prefix` if the input begins with it, and returns whether it did.
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        self.line = super::line_after(prefix, self.line);
        true
    }

    fn take_while(&mut self, mut wanted: impl FnMut(char) -> bool) -> &'a str {
        let end = self.rest.find(|c| !wanted(c)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);
        self.rest = rest;
        self.line = super::line_after(taken, self.line);
        taken
    }
}

fn ends_word(c: char) -> bool {
    c.is_ascii_whitespace() || matches!(c, ';' | '&' | '|' | '<' | '>' | '(' | ')')
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}
