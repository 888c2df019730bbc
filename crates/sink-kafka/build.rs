//! Builds the patch that makes librdkafka merge its Produce requests. librdkafka-patch/README.md
//! explains it.
//!
//! The script applies a unified diff to a copy of one of librdkafka's files, and compiles that
//! copy. The linker then finds all of the file's symbols in our archive, so it never takes the
//! original from librdkafka's archive.

use std::fmt::Display;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use diffy::Patch;

const PATCH_FOLDER: &str = "librdkafka-patch";
/// The way to that folder from this package, in which the script runs.
const PATCH_PATH: &str = "../../librdkafka-patch";
const PATCHED_FILE: &str = "rdkafka_broker.c";
/// The [`fingerprint`] of that file in librdkafka 2.16.0. The diff might apply to another version
/// too, but the patch depends on more of librdkafka's internals than the diff's context shows.
const EXPECTED_FINGERPRINT: u64 = 0x41d6_6b69_a1c8_78bd;
const DIFF: &str = include_str!("../../librdkafka-patch/rdkafka_broker.patch");

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={PATCH_PATH}/merge_requests.c");
    println!("cargo::rerun-if-changed={PATCH_PATH}/Makefile");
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
    fs::write(output.join("patched_broker.c"), apply_diff(&original)?)?;
    // The Makefile reaches its inputs through these links, so that no path of the build machine
    // gets into the binary.
    replace_link(&output.join("librdkafka"), &librdkafka)?;
    replace_link(&output.join("patch"), &fs::canonicalize(PATCH_PATH)?)?;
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

/// Returns the folder in which rdkafka-sys has configured and built librdkafka. There is none if
/// the build has chosen another way to get librdkafka.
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

fn apply_diff(original: &str) -> io::Result<String> {
    let failed = |cause: &dyn Display| {
        io::Error::other(format!(
            "cannot apply the diff in {PATCH_FOLDER} to {PATCHED_FILE}: {cause}"
        ))
    };
    let diff = Patch::from_str(DIFF).map_err(|error| failed(&error))?;
    diffy::apply(original, &diff).map_err(|error| failed(&error))
}

fn replace_link(link: &Path, destination: &Path) -> io::Result<()> {
    if link.is_symlink() {
        fs::remove_file(link)?;
    }
    symlink(destination, link)
}
