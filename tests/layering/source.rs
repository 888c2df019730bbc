//! Splits the workspace's files into tokens, and resolves the Rust paths in them, for the layering
//! tests.
//!
//! Comments and whitespace are dropped. Paths are written with `/` instead of `::`, and all our
//! crates form one tree of modules under `pgoutbox`, as they do in log targets. So both
//! `pgoutbox_sink_kafka::pool` and, within that crate, `crate::pool` are
//! `pgoutbox/sink/kafka/pool`.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The root module of each library under `crates`, such as `sink/kafka`.
static LIBRARIES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let entries = fs::read_dir(workspace().join("crates")).unwrap();
    entries.map(|entry| entry.unwrap().file_name().to_str().unwrap().replace('-', "/")).collect()
});

/// Every module of the libraries and the binary, sorted by path.
pub static ALL_SOURCES: LazyLock<Vec<Source>> = LazyLock::new(read_all);

/// [`ALL_SOURCES`] without the unit tests and test-only modules.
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
    /// The module's path below `pgoutbox`, such as `sink/kafka/pool`.
    pub path: String,
    /// The file's name relative to the workspace, for messages.
    pub file: String,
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
        Self { path: path.to_owned(), file: format!("{path}.rs"), tokens }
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
        format!("{}:{}: {what}", self.file, self.tokens[index].line)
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

    /// Returns every path, such as `std/io` or `pgoutbox/sink/Lane`, with the index of its last
    /// token. Lists in braces, the names of our crates, `crate`, `self` and `super` are resolved.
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

            let first = self.token_text(index);
            let is_qualifier = self.token_text(index + 1) == "::"
                && first != "use"
                && first.starts_with(is_identifier_char);
            // A crate can also be named alone, as in `use pgoutbox_net as net`.
            let starts_path = is_qualifier || first.starts_with("pgoutbox_");
            if !starts_path {
                index += 1;
                continue;
            }

            // A relative path starts at the current module.
            let mut base = Vec::new();
            if ["self", "super"].contains(&first) {
                base.push("pgoutbox");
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
            "crate" => {
                prefix.push("pgoutbox");
                prefix.extend(library_of(&self.path).into_iter().flat_map(|root| root.split('/')));
            }
            name if prefix.is_empty() && name.starts_with("pgoutbox_") => {
                prefix.extend(name.split('_'));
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
    pub fn item_end(&self, start: usize) -> usize {
        let mut depth = 0;
        let mut terminators = &["}", ";", ","][..];
        for index in start..self.tokens.len() {
            match self.token_text(index) {
                "{" | "(" | "[" => depth += 1,
                "}" | ")" | "]" if depth == 0 => return index,
                "}" | ")" | "]" => depth -= 1,
                // In the header of these items, a comma only separates generics or bounds.
                "fn" | "impl" | "struct" | "enum" | "trait" | "type"
                    if depth == 0 && self.token_text(index + 1) != "(" =>
                {
                    terminators = &["}", ";"];
                }
                _ => {}
            }
            if depth == 0 && terminators.contains(&self.token_text(index)) {
                return index + 1;
            }
        }
        self.tokens.len()
    }

    /// Returns the tokens of the condition, if a `#[cfg(…)]` starts at `index`.
    fn condition_at(&self, index: usize) -> Option<Vec<&str>> {
        let rest = self.tokens.iter().skip(index + 4).map(|token| token.text.as_str());
        self.matches(index, "# [ cfg (").then(|| rest.take_while(|text| *text != "]").collect())
    }
}

/// Whether `path` is `module` or lies inside it.
pub fn is_within(path: &str, module: &str) -> bool {
    path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the root module of the library that contains the module `path`, or `None` if that
/// belongs to the binary.
pub fn library_of(path: &str) -> Option<&'static str> {
    let roots = LIBRARIES.iter().map(String::as_str);
    roots.filter(|root| is_within(path, root)).max_by_key(|root| root.len())
}

fn without_tests(sources: &[Source]) -> Vec<Source> {
    without_items(sources, |condition| matches!(condition, ["test", ..] | ["all", "(", "test", ..]))
}

/// Removes the items for whose `#[cfg(…)]` condition `is_removed` returns true, and the files of
/// the modules that they declare.
pub fn without_items(sources: &[Source], is_removed: fn(&[&str]) -> bool) -> Vec<Source> {
    let mut kept = Vec::new();
    let mut removed_modules = Vec::new();
    for source in sources {
        let mut tokens = Vec::new();
        let mut index = 0;
        while let Some(token) = source.tokens.get(index) {
            if source.condition_at(index).is_some_and(|condition| is_removed(&condition)) {
                index = source.item_end(index);
                // If the item is `mod name;`, these are its last three tokens.
                if let Some(name) = source.module_at(index - 3) {
                    removed_modules.push(format!("{}/{name}", source.path));
                }
            } else {
                tokens.push(token.clone());
                index += 1;
            }
        }
        kept.push(Source { path: source.path.clone(), file: source.file.clone(), tokens });
    }
    kept.retain(|source| !removed_modules.iter().any(|module| is_within(&source.path, module)));
    kept
}

pub fn is_identifier_char(character: char) -> bool {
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

pub fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Reads the Rust files under a `folder` of the workspace. Their paths are relative to that folder.
pub fn read_folder(folder: &str) -> Vec<Source> {
    let root = workspace().join(folder);
    let mut folders = vec![root.clone()];
    let mut found = Vec::new();
    while let Some(current) = folders.pop() {
        for entry in fs::read_dir(current).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
            if let Some(module) = name.strip_suffix(".rs") {
                let source = Source::new(module, &fs::read_to_string(&path).unwrap());
                found.push(Source { file: format!("{folder}/{name}"), ..source });
            } else if path.is_dir() {
                folders.push(path);
            }
        }
    }
    found
}

fn read_all() -> Vec<Source> {
    let mut found = read_folder("src");
    for root in LIBRARIES.iter() {
        for source in read_folder(&format!("crates/{}/src", root.replace('/', "-"))) {
            let path = match source.path.as_str() {
                "lib" => root.clone(),
                module => format!("{root}/{module}"),
            };
            assert_eq!(library_of(&path), Some(&**root), "{} has a crate's path", source.file);
            found.push(Source { path, ..source });
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

#[test]
fn a_module_has_the_same_path_in_every_crate() {
    for (module, text) in [
        ("sink/kafka", "use self::pool;"),
        ("sink/kafka/driver", "use crate::pool;"),
        ("sink/kafka/driver", "use super::pool;"),
        ("cli", "use pgoutbox_sink_kafka::{pool as other};"),
    ] {
        let paths = Source::new(module, text).paths();
        assert_eq!(paths[0].1, "pgoutbox/sink/kafka/pool", "{text}");
    }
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
    let text = "#[cfg(test)] mod fake; mod real; #[cfg(test)] mod tests { fn f() {} }
                #[cfg(test)] fn f() -> Result<A, B> {} mod last;";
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
