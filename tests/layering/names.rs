//! Checks that type names are unique within a top-level folder of the tree of modules. That is a
//! family of crates, such as `pgoutbox_postgres` and all `pgoutbox_postgres_*`.

use std::collections::{BTreeMap, BTreeSet};

use super::assert_no_violations;
use super::source::{PRODUCTION_SOURCES, Source};

/// Returns the names of the types that a file defines at its top level.
fn types(source: &Source) -> Vec<&str> {
    let mut found = Vec::new();
    let mut depth = 0;
    for index in 0..source.tokens.len() {
        match source.token_text(index) {
            "{" => depth += 1,
            "}" => depth -= 1,
            "struct" | "enum" | "trait" | "type" if depth == 0 => {
                found.push(source.token_text(index + 1));
            }
            _ => {}
        }
    }
    found
}

/// Reports type names that are defined twice in one top-level folder. Different sinks may use the
/// same name.
fn duplicates(sources: &[Source]) -> Vec<String> {
    // Maps a top-level folder and a type name to the files that define such a type.
    let mut defined: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for source in sources {
        for name in types(source) {
            let folder = source.path.split('/').next();
            defined.entry((folder, name)).or_default().push(&source.path);
        }
    }

    defined.retain(|_, files| {
        // The name is acceptable if each definition is in a different module directly under `sink`.
        let sinks = files.iter().filter_map(|file| file.strip_prefix("sink/")?.split('/').next());
        let is_once_per_sink = sinks.collect::<BTreeSet<_>>().len() == files.len();
        files.len() > 1 && !is_once_per_sink
    });
    defined.iter().map(|((_, name), files)| format!("`{name}`: {}", files.join(", "))).collect()
}

#[test]
fn type_names_are_unique_within_a_top_level_folder() {
    let example = [
        Source::new("low", "struct Same; fn f() { struct Inner; }"),
        Source::new("low/part", "pub(super) enum Same<T> {} struct Inner;"),
        Source::new("high", "struct Same;"),
        Source::new("sink/one/driver", "struct Driver;"),
        Source::new("sink/two", "struct Driver;"),
    ];
    assert_eq!(duplicates(&example), ["`Same`: low, low/part"]);
    assert_no_violations(&duplicates(&PRODUCTION_SOURCES));
}
