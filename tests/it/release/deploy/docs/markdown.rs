//! Extracts code blocks, links and anchors from Markdown.

use std::sync::LazyLock;

use regex::Regex;

static FENCED: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?ms)^( *)```(\w*)\n(.*?)^ *```$").unwrap());

/// A code span, which hides anything in it, an inline link, or a link definition.
static LINK: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?m)`[^`]*`|\]\(([^)\s]+)[^)]*\)|^\[[^\]]+\]: +(\S+)").unwrap());

/// The fenced code blocks in `language`, without the indentation of their fences.
pub(super) fn blocks(page: &str, language: &str) -> Vec<String> {
    let blocks = FENCED.captures_iter(page).filter(|block| &block[2] == language);
    blocks
        .map(|block| {
            let lines = block[3].split_inclusive('\n');
            lines.map(|line| line.strip_prefix(&block[1]).unwrap_or(line)).collect()
        })
        .collect()
}

/// The text below a second-level heading, up to the next one.
pub(super) fn section(page: &str, heading: &str) -> String {
    let (_, rest) = page.split_once(&format!("\n## {heading}\n")).expect(heading);
    rest.split("\n## ").next().unwrap().to_owned()
}

/// The targets of all links and images.
pub(super) fn links(page: &str) -> Vec<String> {
    let prose = FENCED.replace_all(page, "");
    let targets = LINK.captures_iter(&prose).filter_map(|link| link.get(1).or(link.get(2)));
    targets.map(|target| target.as_str().to_owned()).collect()
}

/// The anchor of each heading, as GitHub generates it.
pub(super) fn anchors(page: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    for line in FENCED.replace_all(page, "").lines().filter(|line| line.starts_with('#')) {
        let mut slug = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || "-_".contains(c));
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
    assert_eq!(blocks(page, "yaml"), ["g:\n  h: 1\n"]);
}
