//! The submodules test that the documentation agrees with the repository and the binary. This
//! module finds the files that they check.
//!
//! `quickstart`, `production`, `failover` and `testing` each run the commands of one guide.
//! `examples` validates the YAML examples, `runbook_names` checks the names that the runbooks use,
//! and `samples` records the program output that the manual shows. The helper `markdown` parses a
//! page, and `shell` runs its commands.

mod markdown;
mod shell;
mod links;
mod examples;
mod cli_reference;
mod runbook_names;
mod quickstart;
mod production;
mod failover;
mod samples;
mod testing;

use std::fs;
use std::path::{Path, PathBuf};

use super::repo_path;

/// Returns all files below `directory`, except hidden files, build output and symbolic links.
///
/// This does not ask git, because the tests also run in a source archive.
fn files_below(directory: &Path) -> Vec<PathBuf> {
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
fn markdown_pages() -> Vec<(PathBuf, String)> {
    let pages = files_below(&repo_path("")).into_iter().filter(|file| is_markdown(file));
    pages.map(|page| (page.clone(), fs::read_to_string(page).unwrap())).collect()
}

fn is_markdown(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "md")
}
