//! Checks that each public item of a library is used. The lint `dead_code` cannot, because it sees
//! one crate at a time.
//!
//! What a release contains must be used by a release. The items of `tests/kit`, and those behind
//! the features `internals` and `sabotage`, may instead be used by tests, benchmarks or fuzzers.
//!
//! Only names are compared. So this misses an item that shares its name with anything that is used,
//! such as `new`, or that only unused code names, and a field or variant that is never read or
//! built but is still named.

use std::collections::{BTreeSet, HashSet};

use super::assert_no_violations;
use super::source::{
    ALL_SOURCES, PRODUCTION_SOURCES, Source, is_identifier_char, library_of, read_folder,
    without_items,
};

/// The keywords that precede the name of an item in its declaration.
const ITEM_KEYWORDS: [&str; 7] = ["fn", "const", "static", "struct", "enum", "type", "trait"];

/// Whether the token at `index` is the name in the declaration of an item.
fn is_item_name(source: &Source, index: usize) -> bool {
    let before = |distance| index.checked_sub(distance).map_or("", |it| source.token_text(it));
    // These are the second word of `const fn`, and the types in `&'static T` and `*const T`.
    let is_other_use = source.token_text(index) == "fn" || ["'", "*"].contains(&before(2));
    ITEM_KEYWORDS.contains(&before(1)) && !is_other_use
}

/// Returns the indices of the names of the variants or items in the enum or trait at `keyword`.
fn members(source: &Source, keyword: usize) -> Vec<usize> {
    let is_enum = source.token_text(keyword) == "enum";
    let mut found = Vec::new();
    let mut depth = 0;
    for index in keyword..source.item_end(keyword) {
        match source.token_text(index) {
            "{" | "(" | "[" => depth += 1,
            "}" | ")" | "]" => depth -= 1,
            name if depth == 1 && name.starts_with(char::is_alphabetic) => {
                // A variant is the first, or follows another one or an attribute.
                let is_variant = is_enum && ["{", ",", "]"].contains(&source.token_text(index - 1));
                // `?` builds such a variant of an error without naming it.
                let is_conversion = source.matches(index + 1, "( # [ from ]");
                if (is_variant && !is_conversion) || is_item_name(source, index) {
                    found.push(index);
                }
            }
            _ => {}
        }
    }
    found
}

/// Returns the indices of the names of the public items, fields, variants and items of traits.
fn public_names(source: &Source) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    for start in 0..source.tokens.len() {
        if source.token_text(start) != "pub" || source.token_text(start + 1) == "(" {
            continue;
        }
        if source.token_text(start + 2) == ":" {
            found.insert(start + 1);
            continue;
        }
        // One qualifier may precede the keyword, as in `pub async fn`.
        found.extend((start + 2..=start + 3).find(|index| is_item_name(source, *index)));
        if ["enum", "trait"].contains(&source.token_text(start + 1)) {
            found.extend(members(source, start + 1));
        }
    }
    found
}

/// Returns the names in a file, except in declarations, re-exports and the headers of `impl`
/// blocks. A private import counts, because the lint `unused_imports` proves that it is used.
fn used_names(source: &Source) -> Vec<&str> {
    let declared = public_names(source);
    let mut found = Vec::new();
    let mut is_in_reexport = false;
    let mut is_in_impl_header = false;
    let mut previous = "";
    for (index, token) in source.tokens.iter().enumerate() {
        match token.text.as_str() {
            "use" if previous == "pub" => is_in_reexport = true,
            ";" => is_in_reexport = false,
            "impl" if ["", ";", "{", "}", "]"].contains(&previous) => is_in_impl_header = true,
            "{" => is_in_impl_header = false,
            // A format string uses the names that it captures.
            literal if literal.contains('"') => {
                let captures = literal.split('{').skip(1);
                found.extend(captures.filter_map(|it| it.split(|c| !is_identifier_char(c)).next()));
            }
            // A renamed item is used under its new name, which this does not follow.
            "as" if is_in_reexport => found.push(previous),
            _ if is_in_reexport || is_in_impl_header => {}
            _ if declared.contains(&index) || is_item_name(source, index) => {}
            name => found.push(name),
        }
        previous = &token.text;
    }
    found
}

/// Reports the public names of `libraries` that none of the `users` uses.
fn unused<'a>(
    libraries: impl IntoIterator<Item = &'a Source>,
    users: impl IntoIterator<Item = &'a Source>,
) -> Vec<String> {
    let used: HashSet<_> = users.into_iter().flat_map(used_names).collect();
    let mut found = Vec::new();
    for source in libraries {
        for index in public_names(source) {
            let name = source.token_text(index);
            if !used.contains(name) {
                found.push(source.violation(index, &format!("`{name}` is unused")));
            }
        }
    }
    found
}

/// Removes the items that only the features for tests enable.
fn released(sources: &[Source]) -> Vec<Source> {
    without_items(sources, |condition| {
        let has = |token| condition.contains(&token);
        (has("\"internals\"") || has("\"sabotage\"")) && !has("not")
    })
}

fn is_in_library(source: &&Source) -> bool {
    library_of(&source.path).is_some()
}

#[test]
fn a_release_uses_each_of_its_public_items() {
    let sources = released(&PRODUCTION_SOURCES);
    assert_no_violations(&unused(sources.iter().filter(is_in_library), &sources));
}

#[test]
fn each_public_item_for_tests_is_used() {
    let tests = ["tests", "benches", "fuzz/fuzz_targets"].into_iter().flat_map(read_folder);
    let tests: Vec<_> = tests.filter(|it| !it.file.starts_with("tests/layering/")).collect();
    let kit = tests.iter().filter(|source| source.file.starts_with("tests/kit/"));
    let libraries = ALL_SOURCES.iter().filter(is_in_library).chain(kit);
    assert_no_violations(&unused(libraries, ALL_SOURCES.iter().chain(&tests)));
}

#[test]
fn an_unused_public_item_is_detected() {
    let library = r#"
        pub use part::{Reexported, renamed as other};
        pub struct Reexported; pub fn renamed() {} pub(crate) fn internal() {}
        pub struct Implemented<A, B> { pub unread: A, pub read: B }
        impl<A, B> Implemented<A, B> { pub const fn method() {} pub async fn called() {} }
        pub enum Choice { #[default] First(A, B), Second { inner: A }, Chosen, Io(#[from] A) }
        pub trait Contract { fn required(); } impl Contract for A { fn required() {} }
        pub const CAPTURED: u8 = 0; pub static IN_A_MESSAGE: u8 = 0; pub type Alias = u8;
        pub fn only_for_helper() {}
        #[cfg(any(test, feature = "internals"))] pub fn helper() { only_for_helper() }"#;
    let user = r#"fn f(_: &'static Alias) -> impl Contract {
        called(it.read, Choice::Chosen, "{CAPTURED:?} IN_A_MESSAGE") }"#;
    let sources = released(&[Source::new("low", library), Source::new("high", user)]);

    let violations = unused(&sources, &sources);
    let names: Vec<_> = violations.iter().filter_map(|it| it.split('`').nth(1)).collect();
    assert_eq!(
        names.join(" "),
        "Reexported Implemented unread method First Second required IN_A_MESSAGE only_for_helper"
    );
}
