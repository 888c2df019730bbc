//! Generates strings for the property tests of quoting and escaping. They are full of characters
//! that have a special meaning to a shell, SQL, YAML or a terminal.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

/// A few ordinary characters, followed by metacharacters, control characters and invisible Unicode
/// characters.
const CHARACTERS: &str = "aq1ü -'\"`$(){}[]\\%!*&|>@?~#;:,.=\n\r\t\u{1b}\u{7f}\u{85}\u{9b}\u{a0}\u{2028}\u{202e}\u{feff}\u{ffff}";

/// Longer tokens with a special meaning: SQL's dollar quotes and comments, and YAML's syntax. The
/// last two are the punctuation at which pgoutbox wraps a long instruction to the operator onto the
/// next line.
const WORDS: [&str; 11] =
    ["$$", "$pgoutbox$", "$pgoutbox", "--", "---", "...", "null", ": ", " #", "`, ", "; "];

/// Generates a string of up to seven pieces from [`CHARACTERS`] and [`WORDS`].
pub fn text() -> impl Strategy<Value = String> {
    let pieces: Vec<_> =
        CHARACTERS.chars().map(String::from).chain(WORDS.map(String::from)).collect();
    prop::collection::vec(prop::sample::select(pieces), 0..8).prop_map(|pieces| pieces.concat())
}

/// Returns a configuration for `cases` test cases with a fixed seed, so that every run tests the
/// same inputs.
pub fn fixed_seed_config(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}
