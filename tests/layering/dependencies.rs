//! Checks that the modules of a crate depend on each other in one direction only.
//!
//! A module may use itself and those that its parent declares before it.

use std::collections::{BTreeMap, BTreeSet};

use super::assert_no_violations;
use super::source::{ALL_SOURCES, PRODUCTION_SOURCES, Source, is_within, library_of};

/// The modules of the crate `pgoutbox_postgres`, from the lowest layer to the highest.
const POSTGRES_FOLDERS: [&str; 4] = ["preflight", "monitor", "setup", "backend"];

/// Each entry is a folder, and those of its files that must not be part of a dependency cycle
/// within that folder.
const ACYCLIC: [(&str, &[&str]); 6] = [
    ("routing", &["cloudevents", "json", "message", "route", "target", "template"]),
    ("sink/kafka", &["admin", "inspector", "producer", "shared", "time", "topic", "tracker"]),
    ("relay", &["status/board"]),
    (
        "postgres/source/poll",
        &["ledger", "round", "key_list", "locations", "places", "polled_table"],
    ),
    ("postgres/table", &["page"]),
    ("admin/check", &["sinks"]),
];

/// Returns the modules that `path` declares, in order.
fn modules_of(path: &str) -> Vec<&'static str> {
    ALL_SOURCES.iter().find(|source| source.path == path).unwrap().modules()
}

/// Returns the module directly under the crate `root` that contains `path`. Returns `None` for the
/// root itself, and for another crate, even one such as `postgres/client` under `postgres`.
fn child<'a>(path: &'a str, root: &str) -> Option<&'a str> {
    let relative = path.strip_prefix(root)?.strip_prefix('/')?;
    relative.split('/').next().filter(|_| library_of(path) == Some(root))
}

/// Reports the modules of the crate `root` that are missing from `order`, or that use a later one.
fn order_violations(root: &str, order: &[&str], sources: &[Source]) -> Vec<String> {
    let rank = |module: &str| order.iter().position(|name| *name == module);
    let mut found = Vec::new();
    let may_use = |user: &str, used: &str| match (rank(user), rank(used)) {
        (Some(user_rank), Some(used_rank)) => used_rank <= user_rank,
        _ => false,
    };

    for source in sources {
        let Some(own) = child(&source.path, root) else { continue };
        if rank(own).is_none() {
            found.push(format!("{}: `{own}` is not a layer", source.file));
        }
        for (token_index, path) in source.paths() {
            if let Some(path) = path.strip_prefix("pgoutbox/")
                && let Some(used) = child(path, root)
                && !may_use(own, used)
            {
                found.push(source.violation(token_index, &format!("`{own}` uses `{used}`")));
            }
        }
    }
    found
}

/// Asserts that each module of the crate `root` uses only those that are declared before it.
#[track_caller]
fn enforce_declared_order(root: &str) {
    assert_eq!(library_of(root), Some(root), "`{root}` is not a crate");
    assert_no_violations(&order_violations(root, &modules_of(root), &ALL_SOURCES));
}

/// Describes one dependency cycle within `folder` for each of the `files` that is part of any.
fn cycles(folder: &str, files: &[&str], sources: &[Source]) -> Vec<String> {
    let prefix = format!("{folder}/");
    let members: BTreeMap<_, _> = sources
        .iter()
        .filter_map(|source| Some((source.path.strip_prefix(&prefix)?, source)))
        .collect();
    // Finds the file that defines a path. Parents sort before their children, so the last match is
    // the innermost.
    let file_of = |(_, path): (usize, String)| {
        let path = path.strip_prefix("pgoutbox/")?.strip_prefix(&prefix)?;
        members.keys().copied().rfind(|file| is_within(path, file))
    };

    // A depth-first search, in which `trail` describes the way from `start` to a file.
    let cycle_through = |start: &&str| {
        let mut pending = vec![(*start, format!("{folder}: {start}"))];
        let mut seen = BTreeSet::new();
        while let Some((file, trail)) = pending.pop() {
            let source =
                members.get(file).unwrap_or_else(|| panic!("{prefix}{file}.rs is missing"));
            for used in source.paths().into_iter().filter_map(file_of).filter(|it| *it != file) {
                let trail = format!("{trail} -> {used}");
                if used == *start {
                    return Some(trail);
                }
                if seen.insert(used) {
                    pending.push((used, trail));
                }
            }
        }
        None
    };
    files.iter().filter_map(cycle_through).collect()
}

#[test]
fn a_postgres_folder_uses_only_earlier_ones() {
    // `fuzz` has the entry points of the fuzzers. It is declared last, so it may use every layer.
    assert_eq!(modules_of("postgres"), [&POSTGRES_FOLDERS[..], &["fuzz"]].concat());
    enforce_declared_order("postgres");
}

#[test]
fn a_part_of_the_store_a_source_or_a_job_uses_only_earlier_ones() {
    for root in ["postgres/store", "postgres/source", "postgres/jobs"] {
        enforce_declared_order(root);
    }
}

#[test]
fn a_cassandra_module_uses_only_earlier_ones() {
    enforce_declared_order("cassandra");
}

#[test]
fn the_listed_files_are_in_no_cycle() {
    assert_no_violations(
        &ACYCLIC.map(|(folder, files)| cycles(folder, files, &PRODUCTION_SOURCES)).concat(),
    );
}

/// Returns the violations of one made-up `module` of `pgoutbox_postgres`, if that crate's layers
/// are `low`, `middle` and `high`.
fn violations_in(module: &str, text: &str) -> Vec<String> {
    let source = Source::new(&format!("postgres/{module}"), text);
    order_violations("postgres", &["low", "middle", "high"], &[source])
}

#[test]
fn a_use_of_a_later_module_is_detected() {
    for text in [
        "use crate::high;",
        "use super::high::Thing;",
        "fn f() -> crate::high::Thing {}",
        "use crate::{low::{A as B, C}, high::D,\n};",
        // After an inline module has ended, `super` is the parent of the file again.
        "mod tests {} use super::high;",
    ] {
        assert_eq!(
            violations_in("middle", text),
            ["postgres/middle.rs:1: `middle` uses `high`"],
            "{text}"
        );
    }
    for text in ["\nuse crate::high;", "\nuse super::super::{low, high};"] {
        assert_eq!(violations_in("low/file", text), ["postgres/low/file.rs:2: `low` uses `high`"]);
    }
}

#[test]
fn an_unlisted_module_is_detected() {
    assert_eq!(violations_in("extra/file", ""), ["postgres/extra/file.rs: `extra` is not a layer"]);
    assert_eq!(
        violations_in("low", "use crate::extra::Thing;"),
        ["postgres/low.rs:1: `low` uses `extra`"]
    );
}

#[test]
fn a_module_may_use_itself_and_earlier_ones() {
    // Neither a submodule of `low` that is named `high`, nor a link in a comment, uses that layer.
    assert_no_violations(&violations_in("middle", "use crate::{low::high, middle::part};"));
    assert_no_violations(&violations_in(
        "low",
        "/// [`crate::high`]\npub(crate) mod tests { use super::*; }",
    ));
    // Which other crates it may use is up to the manifest.
    assert_no_violations(&violations_in("low", "use pgoutbox_postgres_client::Settings;"));
}

#[test]
fn an_indirect_cycle_is_detected() {
    let sources = [
        Source::new("routing/a", "use super::b::B;"),
        Source::new("routing/b", "use crate::c;"),
        Source::new("routing/c", "use super::{Other, a};"),
        Source::new("routing/d", "use super::a;"),
    ];
    assert_eq!(cycles("routing", &["a", "d"], &sources), ["routing: a -> b -> c -> a"]);
}
