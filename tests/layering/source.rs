//! Reads source files as tokens and resolves the paths in them.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// Every file under `src`, sorted by path.
pub static ALL: LazyLock<Vec<Source>> = LazyLock::new(read_all);

/// The same without unit tests.
pub static PRODUCTION: LazyLock<Vec<Source>> = LazyLock::new(|| without_tests(&ALL));

/// An identifier, a literal, `::` or one punctuation character.
#[derive(Clone)]
pub struct Token {
    pub line: usize,
    pub text: String,
}

pub struct Source {
    /// Relative to `src`, without `.rs`.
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

    /// The token at an index; empty past the end.
    pub fn text(&self, at: usize) -> &str {
        self.tokens.get(at).map_or("", |token| &token.text)
    }

    /// Whether the space-separated tokens of `pattern` start at this index.
    pub fn matches(&self, at: usize, pattern: &str) -> bool {
        pattern.split(' ').zip(at..).all(|(text, at)| self.text(at) == text)
    }

    pub fn violation(&self, at: usize, what: &str) -> String {
        format!("{}.rs:{}: {what}", self.path, self.tokens[at].line)
    }

    /// The modules that this file declares with `mod name;`, in order.
    pub fn modules(&self) -> Vec<&str> {
        (0..self.tokens.len()).filter_map(|at| self.module_at(at)).collect()
    }

    fn module_at(&self, at: usize) -> Option<&str> {
        (self.text(at) == "mod" && self.text(at + 2) == ";").then(|| self.text(at + 1))
    }

    /// Every path with its token index, such as `std/io` or `crate/sink/Lane`. Groups, `self` and `super` are resolved.
    pub fn paths(&self) -> Vec<(usize, String)> {
        let mut paths = Vec::new();
        let mut at = 0;
        let mut inline_modules = Vec::new();
        while at < self.tokens.len() {
            inline_modules.retain(|(_, end)| at < *end);
            if self.text(at) == "mod" && self.text(at + 2) == "{" {
                inline_modules.push((self.text(at + 1), self.item_end(at)));
            }
            if self.text(at + 1) != "::"
                || self.text(at) == "use"
                || !self.text(at).starts_with(is_word)
            {
                at += 1;
                continue;
            }
            let mut base = Vec::new();
            if ["self", "super"].contains(&self.text(at)) {
                base.push("crate");
                base.extend(
                    self.path.split('/').chain(inline_modules.iter().map(|(name, _)| *name)),
                );
            }
            at = self.expand(at, base, &mut paths);
        }
        paths
    }

    /// Appends the paths of the use tree at this index, and returns the index after it.
    fn expand<'a>(
        &'a self,
        mut at: usize,
        mut prefix: Vec<&'a str>,
        paths: &mut Vec<(usize, String)>,
    ) -> usize {
        match self.text(at) {
            "{" => {
                at += 1;
                loop {
                    at = match self.text(at) {
                        "}" | "" => return at + 1,
                        "," => at + 1,
                        "as" => at + 2,
                        _ => self.expand(at, prefix.clone(), paths),
                    };
                }
            }
            "self" => {}
            "super" => {
                prefix.pop();
            }
            name => prefix.push(name),
        }
        if self.text(at + 1) == "::" {
            return self.expand(at + 2, prefix, paths);
        }
        paths.push((at, prefix.join("/")));
        at + 1
    }

    /// The index after the item that starts at this index.
    fn item_end(&self, start: usize) -> usize {
        let mut depth = 0;
        for at in start..self.tokens.len() {
            match self.text(at) {
                "{" | "(" | "[" => depth += 1,
                "}" | ")" | "]" if depth == 0 => return at,
                "}" | ")" | "]" => depth -= 1,
                _ => {}
            }
            if depth == 0 && ["}", ";", ","].contains(&self.text(at)) {
                return at + 1;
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
        let mut at = 0;
        while let Some(token) = source.tokens.get(at) {
            if source.matches(at, "# [ cfg ( test )") || source.matches(at, "# [ cfg ( all ( test")
            {
                at = source.item_end(at);
                test_modules
                    .extend(source.module_at(at - 3).map(|name| format!("{}/{name}", source.path)));
            } else {
                tokens.push(token.clone());
                at += 1;
            }
        }
        kept.push(Source { path: source.path.clone(), tokens });
    }
    kept.retain(|source| !test_modules.iter().any(|module| is_within(&source.path, module)));
    kept
}

fn is_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// The length in bytes of the token, comment or blank at the start of `text`.
fn token_length(text: &str) -> usize {
    let through = |from: usize, end: &str| {
        text[from..].find(end).map_or(text.len(), |at| from + at + end.len())
    };
    if let Some(raw) = text.strip_prefix('r').or_else(|| text.strip_prefix("br"))
        && let Some(body) = raw.trim_start_matches('#').strip_prefix('"')
    {
        let end = format!("\"{}", "#".repeat(raw.len() - body.len() - 1));
        return through(text.len() - body.len(), &end);
    }
    let mut characters = text.chars();
    match (characters.next().unwrap(), characters.next(), characters.next()) {
        ('/', Some('/'), _) => through(2, "\n"),
        ('/', Some('*'), _) => through(2, "*/"),
        (':', Some(':'), _) => 2,
        ('\'', Some('\\'), _) => through(3, "'"),
        ('\'', _, Some('\'')) => through(1, "'"),
        ('"', ..) => {
            let bytes = text.as_bytes();
            let mut at = 1;
            while bytes[at] != b'"' {
                at += if bytes[at] == b'\\' { 2 } else { 1 };
            }
            at + 1
        }
        (first, ..) if is_word(first) => text.find(|it| !is_word(it)).unwrap_or(text.len()),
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
    let paths: Vec<_> = Source::new("low", text).paths().into_iter().map(|it| it.1).collect();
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
    assert_eq!((kept[0].modules(), kept[0].tokens.len()), (vec!["real", "last"], 6));
}
