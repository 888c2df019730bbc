//! Splits a shell script into words, without running it.
//!
//! Quotes, escapes and here-documents follow POSIX. A variable that the script has set exactly once is replaced
//! by its value. Any other expansion becomes a reference, `${env:NAME}`.

use std::collections::{BTreeSet, HashMap};

/// The most bytes that variables may expand to in one script.
pub(super) const MAX_EXPANDED: usize = 4 << 20;

/// The most command substitutions within each other.
const MAX_DEPTH: usize = 16;

/// Stands for a value that only running the script would give.
pub(super) const UNKNOWN: &str = "${shell}";

/// A word, or the body of a here-document.
#[derive(Debug)]
pub(super) struct Word {
    pub(super) text: String,
    pub(super) line: u32,
    /// The same for all words of a pipeline.
    pub(super) command: usize,
    /// The variables whose values in the script it contains.
    pub(super) variables: BTreeSet<String>,
}

/// `None` if the script exceeds a limit, or has more than `most` words.
pub(super) fn words(script: &str, line: u32, most: usize) -> Option<Vec<Word>> {
    let mut lexer = Lexer { rest: script, line, most, ..Lexer::default() };
    lexer.commands();
    (!lexer.is_exhausted()).then_some(lexer.words)
}

#[derive(Default)]
struct Lexer<'a> {
    rest: &'a str,
    line: u32,
    command: usize,
    words: Vec<Word>,
    most: usize,
    /// The delimiters of here-documents that begin on the next line, and their commands.
    pending: Vec<(&'a str, usize)>,
    /// `None` for a variable with several values, or an unknown one.
    variables: HashMap<String, Option<String>>,
    used: BTreeSet<String>,
    expanded: usize,
    depth: usize,
}

impl<'a> Lexer<'a> {
    fn is_exhausted(&self) -> bool {
        self.expanded > MAX_EXPANDED
            || self.depth > MAX_DEPTH
            || self.words.len() + self.pending.len() > self.most
    }

    /// Reads to the end of the script, or of the current `$(…)`.
    fn commands(&mut self) {
        let mut open = 0_usize;
        while let Some(c) = self.rest.chars().next().filter(|_| !self.is_exhausted()) {
            if self.eat("\\\n") || self.eat("<<<") {
                continue;
            } else if self.eat("<<-") || self.eat("<<") {
                self.take(|c| c == ' ');
                let delimiter = self.take(|c| !ends_word(c));
                self.pending.push((delimiter, self.command));
            } else if c == '#' {
                self.take(|c| c != '\n');
            } else if ends_word(c) {
                self.next();
                self.command += usize::from(matches!(c, '\n' | ';' | '&'));
                match c {
                    '\n' => self.here_documents(),
                    '(' => open += 1,
                    ')' if open == 0 && self.depth > 0 => return,
                    ')' => open = open.saturating_sub(1),
                    _ => {}
                }
            } else {
                self.word();
            }
        }
    }

    fn word(&mut self) {
        let line = self.line;
        let start = self.rest;
        let mut text = String::new();
        while self.rest.starts_with(|c| !ends_word(c)) {
            match self.next() {
                Some('\'') => {
                    text.push_str(self.take(|c| c != '\''));
                    self.next();
                }
                Some('"') => self.expanding(&mut text, Some('"')),
                Some('\\') => text.extend(self.next().filter(|c| *c != '\n')),
                Some('$') if self.eat("'") => self.ansi_c(&mut text),
                Some(c @ ('$' | '`')) => self.expansion(&mut text, c),
                c => text.extend(c),
            }
        }
        let name = start.split(|c| !is_name(c)).next().unwrap_or_default();
        if start.strip_prefix(name).is_some_and(|rest| rest.starts_with(['=', '+'])) {
            let value = text.strip_prefix(name).and_then(|rest| rest.strip_prefix('='));
            let value = value.filter(|it| !it.contains(UNKNOWN)).map(str::to_owned);
            self.variables.entry(name.to_owned()).and_modify(|it| *it = None).or_insert(value);
        }
        self.push(text, line, self.command);
    }

    fn push(&mut self, text: String, line: u32, command: usize) {
        self.words.push(Word { text, line, command, variables: std::mem::take(&mut self.used) });
    }

    fn here_documents(&mut self) {
        for (quoted, command) in std::mem::take(&mut self.pending) {
            let delimiter = quoted.replace(['\'', '"', '\\'], "");
            let line = self.line;
            let start = self.rest;
            let mut length = 0;
            while !self.rest.is_empty() {
                let is_last = self.take(|c| c != '\n').trim() == delimiter;
                self.next();
                if is_last {
                    break;
                }
                length = start.len() - self.rest.len();
            }
            let body = start.get(..length).unwrap_or_default();
            let mut text = String::new();
            if delimiter == quoted {
                let after = (std::mem::replace(&mut self.rest, body), self.line);
                self.expanding(&mut text, None);
                (self.rest, self.line) = after;
            } else {
                text.push_str(body);
            }
            self.push(text, line, command);
        }
    }

    /// Text between double quotes, or in a here-document, which has no `end`.
    fn expanding(&mut self, text: &mut String, end: Option<char>) {
        while let Some(c) = self.next().filter(|c| Some(*c) != end) {
            let is_escapable = |c: char| matches!(c, '$' | '`' | '\\' | '\n') || Some(c) == end;
            match c {
                '\\' if self.rest.starts_with(is_escapable) => {
                    text.extend(self.next().filter(|c| *c != '\n'));
                }
                '$' | '`' => self.expansion(text, c),
                _ => text.push(c),
            }
        }
    }

    /// Bash's `$'…'`.
    fn ansi_c(&mut self, text: &mut String) {
        while let Some(c) = self.next().filter(|c| *c != '\'') {
            match (c == '\\').then(|| self.next()).flatten() {
                None => text.push(c),
                Some('n') => text.push('\n'),
                Some('t') => text.push('\t'),
                Some('r') => {}
                Some(c @ ('\\' | '\'' | '"')) => text.push(c),
                Some(c) => text.extend(['\\', c]),
            }
        }
    }

    /// What follows `sign`, a dollar sign or a backquote.
    fn expansion(&mut self, text: &mut String, sign: char) {
        let value = if sign == '`' {
            self.take(|c| c != '`');
            self.next();
            UNKNOWN.to_owned()
        } else if self.eat("(") {
            self.depth += 1;
            self.commands();
            self.depth -= usize::from(!self.is_exhausted());
            UNKNOWN.to_owned()
        } else if self.eat("{") {
            let name = self.take(is_name);
            let mut open = 0_usize;
            let modifier = self.take(|c| {
                let goes_on = c != '}' || open > 0;
                open = (open + usize::from(c == '{')).saturating_sub(usize::from(c == '}'));
                goes_on
            });
            self.next();
            self.variable(name, modifier)
        } else if self.rest.starts_with(is_name) {
            let name = self.take(is_name);
            self.variable(name, "")
        } else {
            sign.to_string()
        };
        self.expanded = self.expanded.saturating_add(value.len());
        if !self.is_exhausted() {
            text.push_str(&value);
        }
    }

    /// `${NAME}`, or `${NAME:-default}` and its like.
    fn variable(&mut self, name: &str, modifier: &str) -> String {
        let operator = modifier.strip_prefix(':').unwrap_or(modifier);
        let default = operator.strip_prefix(['-', '=']).map(|it| it.trim_matches(['"', '\'']));
        let keeps_value = modifier.is_empty() || default.is_some() || operator.starts_with('?');
        if self.is_exhausted() || !keeps_value || name.starts_with(|c: char| c.is_ascii_digit()) {
            return UNKNOWN.to_owned();
        }
        if let Some(Some(value)) = self.variables.get(name) {
            self.used.insert(name.to_owned());
            return value.clone();
        }
        match default.filter(|it| !it.contains(['$', '`']) && !self.variables.contains_key(name)) {
            Some(default) => {
                let reference = format!("${{env:{name}:-{default}}}");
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
        self.line = self.line.saturating_add(u32::from(c == '\n'));
        Some(c)
    }

    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        (self.rest, self.line) = (rest, super::line_after(prefix, self.line));
        true
    }

    fn take(&mut self, mut wanted: impl FnMut(char) -> bool) -> &'a str {
        let end = self.rest.find(|c| !wanted(c)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);
        (self.rest, self.line) = (rest, super::line_after(taken, self.line));
        taken
    }
}

fn ends_word(c: char) -> bool {
    c.is_ascii_whitespace() || matches!(c, ';' | '&' | '|' | '<' | '>' | '(' | ')')
}

fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}
