//! Tests that the configuration keys match `tests/surface/yaml.txt`.
//! The program rejects an unknown key, so a file that loads proves that its keys exist.
//!
//! `yaml.txt` lists the path of each key. `every-key.yaml` holds several configurations that
//! together use all of those keys.

use serde_json::Value;

use crate::common::REPOSITORY;
use crate::support::surface_list::{
    Entries, assert_matches_list, member_paths, read_list, read_source_code, regex_captures,
};
use crate::support::{Relay, Settings};

#[test]
fn configuration_keys_match_the_list() {
    let mut observed = Entries::new();
    for document in include_str!("../../../surface/every-key.yaml").split("\n---\n") {
        let file: Value = serde_saphyr::from_str(document).unwrap();
        // Collect the path of each key, such as `.source.postgres.url`, without any further prefix.
        observed.extend(member_paths("", &file));
        // The file finds its schemas through this variable.
        let mut settings = Settings::from(file);
        settings.environment.push(("CARGO_MANIFEST_DIR", REPOSITORY.to_owned()));
        let output = Relay::subcommand(&settings, "config", &["show"]);
        assert!(
            output.status.success(),
            "tests/surface/every-key.yaml no longer loads: {output:?}"
        );
    }
    assert_matches_list("yaml.txt", &observed);
}

#[test]
fn every_key_that_the_parser_reads_is_listed() {
    // Exclude `route_test.rs`, which parses the test cases of `pgoutbox config test` and not the
    // configuration.
    let parser_code = read_source_code(&["crates/config/src"])
        .replace(&read_source_code(&["crates/config/src/route_test.rs"]), "");
    // The parser passes each key as a string literal to one of these methods.
    let mut keys = regex_captures(r#"\.(?:read|read_or|need|require)\(\s*"(\w+)""#, &parser_code);
    assert!(keys.contains("brokers"), "the pattern no longer finds the parser's keys");

    let listed = read_list("yaml.txt");
    keys.retain(|key| !listed.iter().any(|path| path.ends_with(&format!(".{key}"))));
    assert!(keys.is_empty(), "add {keys:?} to every-key.yaml and yaml.txt in tests/surface");
}
