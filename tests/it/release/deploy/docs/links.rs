//! Tests that links in the documentation, and references to it from other files, point to existing
//! files and headings. The tests require a minimum number of links, so that they cannot pass by
//! finding none.

use std::fs;
use std::path::Path;

use regex::Regex;

use crate::common::{read_repo_file, repo_path};
use crate::support::markdown::{anchors, links};
use crate::support::markdown::{files_below, is_markdown, markdown_pages};

in_fast_suite!(internal_links_and_anchors_resolve);

fn internal_links_and_anchors_resolve() {
    let mut checked = 0;
    let mut broken = Vec::new();
    for (page, text) in markdown_pages() {
        for link in links(&text).iter().filter(|link| !link.contains("://")) {
            checked += 1;
            if !resolves(&page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    assert!(checked > 200, "only {checked} links");
}

#[test]
fn pages_named_in_code_and_configuration_exist() {
    let reference = Regex::new(r"\bdocs/[\w/-]+\.md(#[\w-]+)?").unwrap();
    let mut checked = 0;
    let mut broken = Vec::new();
    // `files_below` omits hidden folders, so add `.github`. The links of Markdown pages are checked
    // above.
    let workflows = files_below(&repo_path(".github"));
    for file in
        files_below(&repo_path("")).into_iter().chain(workflows).filter(|file| !is_markdown(file))
    {
        let bytes = fs::read(&file).unwrap();
        for link in reference.find_iter(&String::from_utf8_lossy(&bytes)) {
            checked += 1;
            // These references are relative to the repository's root, like a link in its README.
            if !resolves(&repo_path("README.md"), link.as_str()) {
                broken.push(format!("{}: {}", file.display(), link.as_str()));
            }
        }
    }
    assert!(broken.is_empty(), "broken references:\n{}", broken.join("\n"));
    assert!(checked > 20, "only {checked} references");
}

#[test]
fn the_table_of_contents_lists_every_page() {
    let listed = links(&read_repo_file("docs/README.md"));
    let mut unlisted = Vec::new();
    for page in files_below(&repo_path("docs")).into_iter().filter(|file| is_markdown(file)) {
        let name = page.strip_prefix(repo_path("docs")).unwrap().to_str().unwrap().to_owned();
        // `README.md` is the table of contents itself, and the runbooks are linked from the table
        // of alerts in `docs/alerts.md`.
        let is_listed_elsewhere = name == "README.md" || name.starts_with("runbooks/");
        if !is_listed_elsewhere && !listed.contains(&name) {
            unlisted.push(name);
        }
    }
    assert!(unlisted.is_empty(), "docs/README.md does not list {unlisted:?}");
}

/// Released binaries mention these pages in their messages, so the pages must not be renamed or
/// removed.
#[test]
fn pages_mentioned_by_earlier_releases_still_exist() {
    let names = "cassandra changing-columns configuration connection-strings debezium frameworks \
                 inbox kafka nats polling resend routing tracing";
    for name in names.split(' ') {
        assert!(repo_path("docs").join(name).with_extension("md").exists(), "{name}");
    }
}

/// Returns whether the file that `link` names relative to `page` exists, and has the link's anchor
/// if there is one.
fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if anchor.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).iter().any(|found| found == anchor))
}
