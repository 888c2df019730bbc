//! Runs each fuzz target on its seed inputs, and on randomly corrupted and truncated versions of
//! them.
//!
//! The targets are the parsers of external input. Each must accept or reject any input without
//! panicking, and without allocating memory for an unchecked length field. `make fuzz` runs the
//! same targets for longer.

#![allow(clippy::unwrap_used, reason = "a test should panic on an unexpected error")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

/// The fuzz targets. Each checks invariants that must hold for arbitrary input.
mod fuzz {
    pub use pgoutbox_admin_import::fuzz::debezium;
    pub use pgoutbox_config::fuzz::configuration;
    pub use pgoutbox_postgres::fuzz::{pgoutput, template};
    pub use pgoutbox_postgres_client::fuzz::{connection_string, libpq_files};
    pub use pgoutbox_postgres_replication::fuzz::{login, replication};
    pub use pgoutbox_schema::fuzz::avro;
    pub use pgoutbox_sink_amazon::fuzz::amazon_response;
}

/// The limit on one allocation. It is far above the size of any input, but below what a corrupt
/// length can request.
const MAX_ALLOCATION_BYTES: usize = 1024 * 1024;
const CASES_PER_TARGET: u32 = 1000;

thread_local! {
    /// The size of this thread's largest allocation since the value was last reset.
    static LARGEST_ALLOCATION_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Wraps the system allocator, and records the largest allocation of each thread.
struct MeasuringAllocator;

impl MeasuringAllocator {
    fn record_allocation(size: usize) {
        // The thread-local may be gone while its thread exits, when nothing needs measuring.
        LARGEST_ALLOCATION_BYTES.try_with(|largest| largest.set(largest.get().max(size))).ok();
    }
}

#[expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]
// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for MeasuringAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        Self::record_allocation(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        Self::record_allocation(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        Self::record_allocation(size);
        unsafe { System.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: MeasuringAllocator = MeasuringAllocator;

/// Runs `parse` on the target's seed inputs, and then on mutations of them. Panics if it allocates
/// too much at once.
fn run_fuzz_target(target: &str, parse: fn(&[u8])) {
    let inputs = seed_inputs(target);
    let parse_within_limit = |input: &[u8]| {
        LARGEST_ALLOCATION_BYTES.set(0);
        parse(input);
        let largest = LARGEST_ALLOCATION_BYTES.get();
        let length = input.len();
        assert!(
            largest <= MAX_ALLOCATION_BYTES,
            "allocated {largest} bytes at once for an input of {length} bytes"
        );
    };
    for input in &inputs {
        parse_within_limit(input);
    }

    // A mutation overwrites up to three bytes of a seed, and keeps a random, nonempty prefix.
    let overwrites = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4);
    let mutated_inputs = (prop::sample::select(inputs), overwrites, any::<prop::sample::Index>())
        .prop_map(|(input, overwrites, end)| {
            let mut input = input.to_vec();
            for (at, byte) in overwrites {
                *at.get_mut(&mut input) = byte;
            }
            input.truncate(1 + end.index(input.len()));
            Bytes::from(input)
        });

    let config =
        ProptestConfig { cases: CASES_PER_TARGET, failure_persistence: None, ..Default::default() };
    let result = TestRunner::new(config).run(&mutated_inputs, |input| {
        parse_within_limit(&input);
        Ok(())
    });
    result.unwrap_or_else(|failed| panic!("{target}: {failed}"));
}

/// Reads the target's seed files. Each line of `fuzz/targets` has a target's name, followed by its
/// seed folders.
fn seed_inputs(target: &str) -> Vec<Bytes> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let targets = fs::read_to_string(root.join("fuzz/targets")).unwrap();
    let mut lines = targets.lines().map(str::split_whitespace);
    let folders = lines.find_map(|mut words| (words.next() == Some(target)).then_some(words));
    let mut unvisited: Vec<PathBuf> = folders.unwrap().map(|folder| root.join(folder)).collect();

    let mut inputs = Vec::new();
    while let Some(path) = unvisited.pop() {
        if path.is_dir() {
            unvisited.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else {
            inputs.push(Bytes::from(fs::read(path).unwrap()));
        }
    }
    inputs
}

/// Defines one test for each named function of `fuzz`.
macro_rules! targets {
    ($($target:ident)*) => {$(
        #[test]
        fn $target() {
            run_fuzz_target(stringify!($target), fuzz::$target);
        }
    )*};
}

targets!(pgoutput replication login connection_string libpq_files configuration template debezium avro amazon_response);
