//! Compiles and runs the C tests of our patch to librdkafka. They cover damaged responses, merged
//! requests of each version, and the purge of sent batches.

use std::process::Command;

/// Compiles and runs a C test of the patch to librdkafka, and returns its output.
fn run_test_of_patch(name: &str) -> String {
    let mut make = Command::new("make");
    make.args(["-f", "patch/Makefile", name]).env_remove("MAKEFLAGS").current_dir(env!("OUT_DIR"));
    let output = make.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn librdkafka_patch_splits_damaged_responses_safely() {
    assert!(run_test_of_patch("fuzz_responses").contains("rounds passed"));
}

#[test]
fn librdkafka_patch_merges_requests_of_each_version() {
    assert!(run_test_of_patch("test_versions").contains("all versions passed"));
}

#[test]
fn librdkafka_patch_reports_sent_batches_as_possibly_written() {
    assert!(run_test_of_patch("test_purge").contains("the purge passed"));
}
