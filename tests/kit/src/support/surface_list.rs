//! Provides the helpers of the public surface tests. Each list in `tests/surface` has one entry per
//! line.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use regex::Regex;
use serde_json::Value;

use crate::common::REPOSITORY;

pub type Entries = BTreeSet<String>;

/// Returns the entries of `file` in `tests/surface`.
pub fn read_list(file: &str) -> Entries {
    let text = fs::read_to_string(format!("{REPOSITORY}/tests/surface/{file}")).unwrap();
    let entries = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    entries.map(str::to_owned).collect()
}

/// Asserts that `file` lists exactly the `observed` entries.
#[track_caller]
pub fn assert_matches_list(file: &str, observed: &Entries) {
    let listed = read_list(file);
    let mut problems = String::new();
    for (advice, entries) in [
        ("Gone. Restore these, or remove the lines and add an upgrade step", &listed - observed),
        ("New. Add these lines", observed - &listed),
    ] {
        if !entries.is_empty() {
            let lines = Vec::from_iter(entries).join("\n");
            problems += &format!("tests/surface/{file}: {advice}:\n{lines}\n\n");
        }
    }
    assert!(problems.is_empty(), "{problems}");
}

/// Returns the path of every object member in `value`, such as `.sinks[].name`. Each path starts
/// with `prefix`.
pub fn member_paths(prefix: &str, value: &Value) -> Entries {
    match value {
        Value::Array(items) => {
            items.iter().flat_map(|it| member_paths(&format!("{prefix}[]"), it)).collect()
        }
        Value::Object(members) => members
            .iter()
            .flat_map(|(key, member)| {
                let path = format!("{prefix}.{key}");
                member_paths(&path, member).into_iter().chain([path])
            })
            .collect(),
        _ => Entries::new(),
    }
}

/// Returns the first capture group of each match of the regular expression `pattern` in `text`.
pub fn regex_captures(pattern: &str, text: &str) -> Entries {
    Regex::new(pattern).unwrap().captures_iter(text).map(|found| found[1].to_owned()).collect()
}

/// Returns the Rust code in these files and directories of the repository, without unit tests.
/// Tests search it for names that the running program cannot list.
pub fn read_source_code(relative_paths: &[&str]) -> String {
    relative_paths
        .iter()
        .map(|path| read_code_without_tests(&Path::new(REPOSITORY).join(path)))
        .collect()
}

fn read_code_without_tests(path: &Path) -> String {
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .map(|entry| read_code_without_tests(&entry.unwrap().path()))
            .collect();
    }
    if path.ends_with("tests.rs") || path.extension().is_none_or(|it| it != "rs") {
        return String::new();
    }
    fs::read_to_string(path).unwrap().split("mod tests {").next().unwrap().to_owned()
}
