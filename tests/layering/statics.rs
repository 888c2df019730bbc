//! Checks that no state hides in a static. What must outlast a reload belongs in
//! `relay::LastingState`.
//!
//! Any type can contain a lock, so a static counts as mutable unless its type is known not to.

use super::assert_no_violations;
use super::source::{PRODUCTION_SOURCES, Source};

/// The words that can make up the type of a constant.
const CONSTANT_TYPES: &str = "std sync LazyLock Option Result str u8 u64 regex Regex Error \
    AvroSchema Config FrameworkTable NameRules";

/// The module and the name of each mutable static that belongs to the process.
const PROCESS_STATICS: [(&str, &str); 10] = [
    // A process has one allocator.
    ("main", "ALLOCATOR"),
    // A process has one standard error.
    ("primitives/stderr", "QUEUE"),
    // This is the command line's `-c FILE`, which any message may quote.
    ("primitives/advice", "SELECTION"),
    // This lists the metrics for the tests of the documentation, and is not in a release.
    ("primitives/metrics/families", "REGISTERED_FAMILIES"),
    // This caches the system's CAs, which no configuration affects.
    ("net/tls/system", "SYSTEM_VERIFIER"),
    // This caches connection pools by their settings, for commands as well as relays.
    ("net/http_client/clients", "CACHE"),
    // File descriptors belong to the process, and librdkafka's C callbacks identify sockets by
    // them.
    ("sink/kafka/sockets", "SOCKETS"),
    // A test sabotages a whole thread or process.
    ("primitives/sabotage", "THREAD_FAULT"),
    ("primitives/sabotage", "PROCESS_FAULT"),
    ("sink/kafka/producer", "WAS_SABOTAGED"),
];

/// Returns the token index and the name of each static that may be mutable, including those in a
/// `thread_local!`.
fn mutable_statics(source: &Source) -> Vec<(usize, &str)> {
    let may_be_mutable = |token: &str| {
        token.starts_with(char::is_alphabetic)
            && token != "static"
            && !CONSTANT_TYPES.split_whitespace().any(|word| word == token)
    };
    let mut found = Vec::new();
    for index in 0..source.tokens.len() {
        let is_lifetime = index > 0 && source.token_text(index - 1) == "'";
        if source.token_text(index) != "static" || is_lifetime {
            continue;
        }
        let after_name = source.tokens.iter().skip(index + 2).map(|token| token.text.as_str());
        if source.token_text(index + 1) == "mut" {
            found.push((index, source.token_text(index + 2)));
        } else if after_name.take_while(|token| *token != "=").any(may_be_mutable) {
            found.push((index, source.token_text(index + 1)));
        }
    }
    found
}

#[test]
fn only_the_process_has_mutable_statics() {
    let example = Source::new(
        "low",
        "static mut A: u64 = 0; static B: LazyLock<Mutex<u64>> = f(); static C: AtomicBool = f();
         thread_local! { static D: Cell<u8> = f(); } static E: Unknown = f();
         static F: LazyLock<Regex> = f(); static G: [&'static str; 1] = f(); fn f() -> &'static T {}",
    );
    let names = Vec::from_iter(mutable_statics(&example).into_iter().map(|(_, name)| name));
    assert_eq!(names, ["A", "B", "C", "D", "E"]);

    let mut unused = PROCESS_STATICS.to_vec();
    let mut violations = Vec::new();
    for source in PRODUCTION_SOURCES.iter() {
        for (index, name) in mutable_statics(source) {
            if let Some(listed) = unused.iter().position(|it| it.0 == source.path && it.1 == name) {
                unused.remove(listed);
            } else {
                let what = format!("`{name}` may be mutable; keep state in `LastingState`");
                violations.push(source.violation(index, &what));
            }
        }
    }
    violations.extend(unused.iter().map(|(module, name)| format!("`{module}` has no `{name}`")));
    assert_no_violations(&violations);
}
