//! Checks that some test uses each sabotage fault, because a deliberate bug that no test enables
//! proves nothing.

use std::fs;
use std::path::Path;

use super::assert_no_violations;
use super::source::workspace;

/// Returns the concatenated text of the Rust files at or under `path`.
fn rust_text(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| rust_text(&entry.unwrap().path())).collect(),
        // `read_dir` fails if `path` is a file.
        Err(_) if path.extension().is_some_and(|it| it == "rs") => {
            fs::read_to_string(path).unwrap()
        }
        Err(_) => String::new(),
    }
}

/// Returns the variants of the enum `Fault` in `definition` that `tests` names neither as a path
/// nor as a snake-case string.
fn unused_faults(definition: &str, tests: &str) -> Vec<String> {
    let (_, after_header) = definition.split_once("pub enum Fault {").unwrap();
    let (body, _) = after_header.split_once("\n}").unwrap();
    // A variant is a single word with a comma. Comments and attributes do not have that form.
    let variants = body
        .lines()
        .filter_map(|line| line.trim().strip_suffix(','))
        .filter(|line| !line.contains(' '));

    // A test names a fault either by its variant or as a string in snake case. Without its
    // underscores, that string equals the variant's name in lower case.
    let tests = tests.replace('_', "");
    let is_used = |name: &&str| {
        tests.contains(&format!("Fault::{name}"))
            || tests.contains(&format!("\"{}\"", name.to_lowercase()))
    };
    variants.filter(|it| !is_used(it)).map(str::to_owned).collect()
}

#[test]
fn every_fault_is_injected_by_a_test() {
    // First prove on an example that an unused variant is detected.
    assert_eq!(
        unused_faults("pub enum Fault {\nAb,\nCdEf,\nGh,\n}", "Fault::Ab \"cd_ef\""),
        ["Gh"]
    );

    let text = |path: &str| rust_text(&workspace().join(path));
    assert_no_violations(&unused_faults(
        &text("crates/primitives/src/sabotage.rs"),
        &text("tests"),
    ));
}
