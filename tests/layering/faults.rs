//! A fault that no test injects proves nothing.

use std::fs;
use std::path::Path;

use super::assert_none;

fn rust_text(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| rust_text(&entry.unwrap().path())).collect(),
        Err(_) if path.extension().is_some_and(|it| it == "rs") => {
            fs::read_to_string(path).unwrap()
        }
        Err(_) => String::new(),
    }
}

/// The variants that `tests` names neither as a path nor as a string in snake case.
fn unused(definition: &str, tests: &str) -> Vec<String> {
    let body = definition.split_once("pub enum Fault {").unwrap().1.split_once("\n}").unwrap().0;
    let variants =
        body.lines().filter_map(|it| it.trim().strip_suffix(',')).filter(|it| !it.contains(' '));
    let tests = tests.replace('_', "");
    let is_used = |name: &&str| {
        tests.contains(&format!("Fault::{name}"))
            || tests.contains(&format!("\"{}\"", name.to_lowercase()))
    };
    variants.filter(|it| !is_used(it)).map(str::to_owned).collect()
}

#[test]
fn every_fault_is_injected_by_a_test() {
    assert_eq!(unused("pub enum Fault {\nAb,\nCdEf,\nGh,\n}", "Fault::Ab \"cd_ef\""), ["Gh"]);
    let text = |path: &str| rust_text(&Path::new(env!("CARGO_MANIFEST_DIR")).join(path));
    assert_none(&unused(&text("src/primitives/sabotage.rs"), &text("tests")));
}
