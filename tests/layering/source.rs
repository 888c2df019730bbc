//! Splits the files of `src` into tokens, and resolves the Rust paths in them, for the layering
//! tests.
//!
//! Comments and whitespace are dropped. Paths are written with `/` instead of `::`, so that they
//! compare with file names.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// Every file under `src`, sorted by path.
pub static ALL_SOURCES: LazyLock<Vec<Source>> = LazyLock::new(read_all);

/// The files under `src` without their unit tests and test-only modules.
pub static PRODUCTION_SOURCES: LazyLock<Vec<Source>> =
    LazyLock::new(|| without_tests(&ALL_SOURCES));

/// An identifier, a literal, `::` or one punctuation character.
#[derive(Clone)]
pub struct Token {
    pub line: usize,
    pub text: String,
}

/// One tokenized source file.
pub struct Source {
    /// The file's path relative to `src`, without `.rs`.
    pub path: String,
    pub tokens: Vec<Token>,
}

impl Source {
    pub fn new(path: &str, mut text: &str) -> Self {
        let mut tokens = Vec::new();
        let mut line = 1;
        while !text.is_empty() {
            let (token, rest) = text.split_at(token_length(text));
            if !(token.trim().is_empty() || token.starts_with("//") || token.starts_with("/*")) {
                tokens.push(Token { line, text: token.to_owned() });
            }
            line += token.matches('\n').count();
            text = rest;
        }
        Self { path: path.to_owned(), tokens }
    }

    /// Returns the text of the token at `index`, or an empty string past the end.
    pub fn token_text(&self, index: usize) -> &str {
        self.tokens.get(index).map_or("", |token| &token.text)
    }

    /// Whether the space-separated tokens of `pattern` start at this index.
    pub fn matches(&self, index: usize, pattern: &str) -> bool {
        pattern.split(' ').zip(index..).all(|(text, index)| self.token_text(index) == text)
    }

    /// Formats a message about the token at `index`, with its file and line.
    pub fn violation(&self, index: usize, what: &str) -> String {
        format!("{}.rs:{}: {what}", self.path, self.tokens[index].line)
    }

    /// The modules that this file declares with `mod name;`, in order.
    pub fn modules(&self) -> Vec<&str> {
        (0..self.tokens.len()).filter_map(|index| self.module_at(index)).collect()
    }

    /// Returns the module's name if a declaration `mod name;` starts at `index`.
    fn module_at(&self, index: usize) -> Option<&str> {
        (self.token_text(index) == "mod" && self.token_text(index + 2) == ";")
            .then(|| self.token_text(index + 1))
    }

    /// Returns every path, such as `std/io` or `crate/sink/Lane`, with its token index. Lists in
    /// braces, `self` and `super` are resolved.
    pub fn paths(&self) -> Vec<(usize, String)> {
        let mut paths = Vec::new();
        let mut index = 0;
        // The name and end index of each enclosing `mod name { … }`, outermost first.
        let mut inline_modules = Vec::new();
        while index < self.tokens.len() {
            inline_modules.retain(|(_, end)| index < *end);
            if self.token_text(index) == "mod" && self.token_text(index + 2) == "{" {
                inline_modules.push((self.token_text(index + 1), self.item_end(index)));
            }

            let starts_path = self.token_text(index + 1) == "::"
                && self.token_text(index) != "use"
                && self.token_text(index).starts_with(is_identifier_char);
            if !starts_path {
                index += 1;
                continue;
            }

            // A relative path starts at the current module.
            let mut base = Vec::new();
            if ["self", "super"].contains(&self.token_text(index)) {
                base.push("crate");
                base.extend(
                    self.path.split('/').chain(inline_modules.iter().map(|(name, _)| *name)),
                );
            }
            index = self.expand_use_tree(index, base, &mut paths);
        }
        paths
    }

    /// Appends the paths of the use tree at this index, and returns the index after it.
    fn expand_use_tree<'a>(
        &'a self,
        mut index: usize,
        mut prefix: Vec<&'a str>,
        paths: &mut Vec<(usize, String)>,
    ) -> usize {
        match self.token_text(index) {
            "{" => {
                index += 1;
                loop {
                    index = match self.token_text(index) {
                        // The empty text stands for the end of the file.
                        "}" | "" => return index + 1,
                        "," => index + 1,
                        // Skip the keyword and the alias.
                        "as" => index + 2,
                        _ => self.expand_use_tree(index, prefix.clone(), paths),
                    };
                }
            }
            "self" => {}
            "super" => {
                prefix.pop();
            }
            name => prefix.push(name),
        }
        if self.token_text(index + 1) == "::" {
            return self.expand_use_tree(index + 2, prefix, paths);
        }
        paths.push((index, prefix.join("/")));
        index + 1
    }

    /// Returns the index of the first token after the item or field that starts at `start`. An item
    /// ends with its own `}`, `;` or `,`, or else just before the closing bracket of whatever
    /// encloses it.
    fn item_end(&self, start: usize) -> usize {
        let mut depth = 0;
        for index in start..self.tokens.len() {
            match self.token_text(index) {
                "{" | "(" | "[" => depth += 1,
                "}" | ")" | "]" if depth == 0 => return index,
                "}" | ")" | "]" => depth -= 1,
                _ => {}
            }
            if depth == 0 && ["}", ";", ","].contains(&self.token_text(index)) {
                return index + 1;
            }
        }
        self.tokens.len()
    }
}

/// Whether `path` is `module` or lies inside it.
pub fn is_within(path: &str, module: &str) -> bool {
    path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Removes `#[cfg(test)]` items, and the files of the modules that they declare.
fn without_tests(sources: &[Source]) -> Vec<Source> {
    let mut kept = Vec::new();
    let mut test_modules = Vec::new();
    for source in sources {
        let mut tokens = Vec::new();
        let mut index = 0;
        while let Some(token) = source.tokens.get(index) {
            if source.matches(index, "# [ cfg ( test )")
                || source.matches(index, "# [ cfg ( all ( test")
            {
                index = source.item_end(index);
                // If the item is `mod name;`, these are its last three tokens.
                if let Some(name) = source.module_at(index - 3) {
                    test_modules.push(format!("{}/{name}", source.path));
                }
            } else {
                tokens.push(token.clone());
                index += 1;
            }
        }
        kept.push(Source { path: source.path.clone(), tokens });
    }
    kept.retain(|source| !test_modules.iter().any(|module| is_within(&source.path, module)));
    kept
}

fn is_identifier_char(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Returns the length in bytes of the token, comment or whitespace character at the start of
/// `text`.
fn token_length(text: &str) -> usize {
    // Returns the length up to and including the first `end` at or after the offset `from`.
    let length_through = |from: usize, end: &str| {
        text[from..].find(end).map_or(text.len(), |offset| from + offset + end.len())
    };
    // A raw string ends with a quote and as many hashes as it began with.
    if let Some(raw) = text.strip_prefix('r').or_else(|| text.strip_prefix("br"))
        && let Some(body) = raw.trim_start_matches('#').strip_prefix('"')
    {
        let hash_count = raw.len() - raw.trim_start_matches('#').len();
        let end = format!("\"{}", "#".repeat(hash_count));
        let body_start = text.len() - body.len();
        return length_through(body_start, &end);
    }

    let mut characters = text.chars();
    match (characters.next().unwrap(), characters.next(), characters.next()) {
        ('/', Some('/'), _) => length_through(2, "\n"),
        ('/', Some('*'), _) => length_through(2, "*/"),
        (':', Some(':'), _) => 2,
        // These are character literals, with and without an escape. A lifetime matches neither.
        // With an escape, the search skips the opening quote, the backslash and the escaped
        // character, which may itself be a quote.
        ('\'', Some('\\'), _) => length_through(3, "'"),
        ('\'', _, Some('\'')) => length_through(1, "'"),
        ('"', ..) => {
            let bytes = text.as_bytes();
            let mut offset = 1;
            while bytes[offset] != b'"' {
                offset += if bytes[offset] == b'\\' { 2 } else { 1 };
            }
            offset + 1
        }
        (first, ..) if is_identifier_char(first) => {
            text.find(|it| !is_identifier_char(it)).unwrap_or(text.len())
        }
        (first, ..) => first.len_utf8(),
    }
}

fn read_all() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut folders = vec![root.clone()];
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
            if let Some(name) = name.strip_suffix(".rs") {
                found.push(Source::new(name, &fs::read_to_string(&path).unwrap()));
            } else if path.is_dir() {
                folders.push(path);
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

#[test]
fn comments_and_literals_contain_no_paths() {
    let text = r##"/* a::b */ f::<'a>('"', '\'', "\" c::d //", r#"" e::f"#, g::h) // i::j"##;
    let paths: Vec<_> =
        Source::new("low", text).paths().into_iter().map(|(_, path)| path).collect();
    // The turbofish counts as a path, which is harmless.
    assert_eq!(paths, ["f/<", "g/h"]);
}

#[test]
fn only_test_code_is_removed() {
    let text = "#[cfg(test)] mod fake; mod real; #[cfg(test)] mod tests { fn f() {} } mod last;";
    let kept = without_tests(&[
        Source::new("low", text),
        Source::new("low/fake/part", ""),
        Source::new("low/real", ""),
    ]);
    assert_eq!(kept.iter().map(|it| &it.path).collect::<Vec<_>>(), ["low", "low/real"]);
    assert_eq!(kept[0].modules(), vec!["real", "last"]);
    // Only the two declarations remain, with three tokens each.
    assert_eq!(kept[0].tokens.len(), 6);
}
