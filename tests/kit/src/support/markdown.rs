//! Extracts code, paragraphs, links and anchors from Markdown, for the tests of the documentation.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;

use crate::common::repo_path;

/// Matches a fenced code block, and captures its indentation, its language and its content.
static FENCED_BLOCK: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?ms)^( *)```(\w*)\n(.*?)^ *```$").unwrap());

/// Matches an inline link, with its target in group 1, or a link definition, with its target in
/// group 2. It also matches a code span without capturing anything, so that text within the span is
/// not taken for a link.
static LINK: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?m)`[^`]*`|\]\(([^)\s]+)[^)]*\)|^\[[^\]]+\]: +(\S+)").unwrap());

/// Returns the content of each fenced code block in `language`, without the indentation of its
/// fence.
pub fn code_blocks(page: &str, language: &str) -> Vec<String> {
    let mut found = Vec::new();
    for block in FENCED_BLOCK.captures_iter(page) {
        let (_, [indentation, block_language, content]) = block.extract();
        if block_language == language {
            let lines = content.split_inclusive('\n');
            let unindented: String =
                lines.map(|line| line.strip_prefix(indentation).unwrap_or(line)).collect();
            found.push(unindented);
        }
    }
    found
}

/// Returns the content of each inline code span.
pub fn code_spans(page: &str) -> Vec<String> {
    let prose = FENCED_BLOCK.replace_all(page, "");
    prose.split('`').skip(1).step_by(2).map(|span| span.replace('\n', " ")).collect()
}

/// Returns the paragraphs of the prose. A list belongs to the paragraph that introduces it with a
/// colon, and each row of a table is a paragraph of its own.
pub fn paragraphs(page: &str) -> Vec<String> {
    let prose = FENCED_BLOCK.replace_all(page, "");
    let prose = prose.replace(":\n\n- ", ":\n- ").replace("\n|", "\n\n|");
    prose.split("\n\n").map(str::to_owned).collect()
}

/// Returns the text below a second-level heading, up to the next one.
pub fn section(page: &str, heading: &str) -> String {
    let (_, rest) = page.split_once(&format!("\n## {heading}\n")).expect(heading);
    rest.split("\n## ").next().unwrap().to_owned()
}

/// Returns the targets of all links and images.
pub fn links(page: &str) -> Vec<String> {
    let prose = FENCED_BLOCK.replace_all(page, "");
    let targets = LINK.captures_iter(&prose).filter_map(|link| link.get(1).or(link.get(2)));
    targets.map(|target| target.as_str().to_owned()).collect()
}

/// Returns the anchor of each heading, as GitHub generates it.
pub fn anchors(page: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    for line in FENCED_BLOCK.replace_all(page, "").lines().filter(|line| line.starts_with('#')) {
        let mut slug = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || "-_".contains(c));

        // A repeated heading gets the first free suffix of `-1`, `-2` and so on.
        let mut candidates = [slug.clone()].into_iter().chain((1..).map(|n| format!("{slug}-{n}")));
        anchors.push(candidates.find(|anchor| !anchors.contains(anchor)).unwrap());
    }
    anchors
}

#[test]
fn code_is_not_mistaken_for_links_or_headings() {
    let page = "# 1. `run --url`\n[`a`](a.md#b) `[c](c.md)` ![d](d.png \"title\")\n[e]: e.md\n\
                ```sh\n# [f](f.md)\n```\n## Use\n  ```yaml\n  g:\n    h: 1\n  ```\n## Use\n";
    assert_eq!(links(page), ["a.md#b", "d.png", "e.md"]);
    assert_eq!(anchors(page), ["1-run---url", "use", "use-1"]);
    assert_eq!(code_blocks(page, "yaml"), ["g:\n  h: 1\n"]);
}

/// Returns all files below `directory`, except hidden files, build output and symbolic links.
///
/// This does not ask git, because the tests also run in a source archive.
pub fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let name = entry.file_name();
        let kind = entry.file_type().unwrap();
        if name.to_string_lossy().starts_with('.') || name == "target" {
            continue;
        }
        if kind.is_dir() {
            found.extend(files_below(&entry.path()));
        } else if kind.is_file() {
            found.push(entry.path());
        }
    }
    found.sort();
    found
}

/// Returns the path and text of every Markdown file in the repository.
pub fn markdown_pages() -> Vec<(PathBuf, String)> {
    let pages = files_below(&repo_path("")).into_iter().filter(|file| is_markdown(file));
    pages.map(|page| (page.clone(), fs::read_to_string(page).unwrap())).collect()
}

pub fn is_markdown(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "md")
}
