//! Test support: texts that mean something to a shell, SQL, YAML or a terminal.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

const CHARACTERS: &str = "aq1ü -'\"`$(){}[]\\%!*&|>@?~#;:,.=\n\r\t\u{1b}\u{7f}\u{85}\u{9b}\u{a0}\u{2028}\u{202e}\u{feff}\u{ffff}";

const WORDS: [&str; 11] =
    ["$$", "$pgoutbox$", "$pgoutbox", "--", "---", "...", "null", ": ", " #", "`, ", "; "];

pub(crate) fn text() -> impl Strategy<Value = String> {
    let pieces: Vec<_> =
        CHARACTERS.chars().map(String::from).chain(WORDS.map(String::from)).collect();
    prop::collection::vec(prop::sample::select(pieces), 0..8).prop_map(|pieces| pieces.concat())
}

/// The same `cases` in every run.
pub(crate) fn seeded(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}
