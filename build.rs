//! Builds the patch that makes librdkafka merge its Produce requests. librdkafka-patch/README.md
//! explains it.
//!
//! The script inserts our lines into a copy of one of librdkafka's files, and compiles that copy.
//! The linker then finds all of the file's symbols in our archive, so it never takes the original
//! from librdkafka's archive.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

const PATCH_FOLDER: &str = "librdkafka-patch";
const PATCHED_FILE: &str = "rdkafka_broker.c";
/// The [`fingerprint`] of that file in librdkafka 2.16.0, the only version for which [`INSERTIONS`]
/// is right.
const EXPECTED_FINGERPRINT: u64 = 0x41d6_6b69_a1c8_78bd;

/// Our lines, each with the number of the original line that it follows. None of librdkafka's own
/// lines changes.
const INSERTIONS: [(usize, &str); 11] = [
    // Before and in `rd_kafka_broker_fail`, which precedes the declarations that the patch needs.
    (
        689,
        "static void merge_fail_sent(rd_kafka_broker_t *, rd_kafka_bufq_t *, rd_kafka_resp_err_t);",
    ),
    (770, "merge_fail_sent(rkb, &tmpq_waitresp, err);"),
    // The body of the patch, which the insertions below call.
    (2839, r#"#include "merge_requests.c""#),
    // In `rd_kafka_send`, before it writes the request at the head of the output queue.
    (2854, "rkbuf = merge_queued_parts(rkb, rkbuf);"),
    // In `rd_kafka_toppar_producer_serve`. The first and the last lift its limits on unsent
    // requests and on unanswered messages, which `merge_begin_pass` replaces.
    (4273, "if (merge_is_enabled(rkb)) max_requests = 1;"),
    (4421, "merge_sleep_while_draining(rkb, now, next_wakeup);"),
    (4434, "if (merge_is_enabled(rkb)) inflight = 0;"),
    // In `rd_kafka_broker_produce_toppars`: before its loop over the partitions, around each
    // visit, and after the loop.
    (4574, "struct merge_pass pass = merge_begin_pass(rkb);"),
    (4578, "if (merge_pass_is_full(&pass)) may_send = rd_false;"),
    (4582, "merge_note_visit(&pass, rkb, rktp);"),
    (4593, "merge_end_pass(&pass, rkb);"),
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={PATCH_FOLDER}/merge_requests.c");
    println!("cargo::rerun-if-changed={PATCH_FOLDER}/Makefile");
    println!("cargo::rustc-check-cfg=cfg(patched_librdkafka)");

    let Some(librdkafka) = configured_sources() else {
        println!(
            "cargo::warning=Kafka requests will not be merged, because rdkafka-sys did not build librdkafka with its \
             `configure` script; to merge them, turn off its features `dynamic-linking`, `static-external` and `cmake-build`"
        );
        return Ok(());
    };
    let original = fs::read_to_string(librdkafka.join("src").join(PATCHED_FILE))?;
    let actual = fingerprint(&original);
    if actual != EXPECTED_FINGERPRINT {
        println!(
            "cargo::error=librdkafka's {PATCHED_FILE} is not the version that pgoutbox patches (its fingerprint is \
             {actual:#x}); use the rdkafka-sys that Cargo.toml names, or follow \"Upgrading\" in {PATCH_FOLDER}/README.md"
        );
        return Ok(());
    }

    let output = PathBuf::from(env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?);
    fs::write(output.join("patched_broker.c"), with_insertions(&original))?;
    // The Makefile reaches its inputs through these links, so that no path of the build machine
    // gets into the binary.
    replace_link(&output.join("librdkafka"), &librdkafka)?;
    replace_link(&output.join("patch"), &fs::canonicalize(PATCH_FOLDER)?)?;
    // The variables of an outer `make`, as in `make CPPFLAGS=… install`, would override those of
    // librdkafka's build.
    let status = Command::new("make")
        .args(["-f", "patch/Makefile"])
        .env_remove("MAKEFLAGS")
        .current_dir(&output)
        .status()?;
    if !status.success() {
        return Err(io::Error::other(format!("cannot compile the patched {PATCHED_FILE}")));
    }

    println!("cargo::rustc-link-search=native={}", output.display());
    println!("cargo::rustc-link-lib=static:+whole-archive=rdkafka_patch");
    println!("cargo::rustc-cfg=patched_librdkafka");
    Ok(())
}

/// Returns the folder in which rdkafka-sys has configured and built librdkafka. There is none if a
/// program that uses this crate has chosen another way to get librdkafka.
fn configured_sources() -> Option<PathBuf> {
    let root = PathBuf::from(env::var_os("DEP_RDKAFKA_ROOT")?);
    root.join("Makefile.config").exists().then_some(root)
}

/// Hashes the text with FNV-1a. That is enough to notice another version, and Cargo verifies the
/// download itself.
fn fingerprint(text: &str) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x100_0000_01b3;
    text.bytes().fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}

fn with_insertions(original: &str) -> String {
    let mut lines: Vec<&str> = original.lines().collect();
    // Going backwards keeps the earlier line numbers valid.
    for (after, line) in INSERTIONS.into_iter().rev() {
        lines.insert(after, line);
    }
    lines.join("\n") + "\n"
}

fn replace_link(link: &Path, destination: &Path) -> io::Result<()> {
    if link.is_symlink() {
        fs::remove_file(link)?;
    }
    symlink(destination, link)
}
