//! Whatever is cut or flipped in what others send and write is an error or understood, without a panic and without
//! more memory than there is to read. `make fuzz` does the same for as long as one likes.

#![allow(clippy::unwrap_used, reason = "a test that meets the unexpected shall end there")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use pgoutbox::internals::fuzz;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

/// What a length could ask for is more, and what there is to read is much less.
const MOST: usize = 1024 * 1024;
/// For each target.
const CASES: u32 = 1000;

thread_local! {
    /// In bytes, since it was last set.
    static LARGEST: Cell<usize> = const { Cell::new(0) };
}

/// The system's allocator, which remembers the largest allocation of each thread.
struct Measured;

impl Measured {
    fn note(size: usize) {
        // At a thread's end there is nothing to be measured any more.
        LARGEST.try_with(|largest| largest.set(largest.get().max(size))).ok();
    }
}

#[expect(unsafe_code, reason = "an allocator has no other form")]
// SAFETY: everything is the system allocator's own.
unsafe impl GlobalAlloc for Measured {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        Self::note(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        Self::note(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        Self::note(size);
        unsafe { System.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Measured = Measured;

/// The target's first inputs as they are, and then cut and flipped.
fn holds(target: &str, check: fn(&[u8])) {
    let inputs = first_inputs(target);
    let bounded = |input: &[u8]| {
        LARGEST.set(0);
        check(input);
        let largest = LARGEST.get();
        assert!(largest <= MOST, "{largest} bytes at once for {}", input.len());
    };
    inputs.iter().for_each(|input| bounded(input));
    let flips = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4);
    let changed = (prop::sample::select(inputs), flips, any::<prop::sample::Index>()).prop_map(
        |(input, flips, end)| {
            let mut input = input.to_vec();
            for (at, byte) in flips {
                *at.get_mut(&mut input) = byte;
            }
            input.truncate(1 + end.index(input.len()));
            Bytes::from(input)
        },
    );
    let config = ProptestConfig { cases: CASES, failure_persistence: None, ..Default::default() };
    let tried = TestRunner::new(config).run(&changed, |input| {
        bounded(&input);
        Ok(())
    });
    tried.unwrap_or_else(|failed| panic!("{target}: {failed}"));
}

/// The files in the folders that `fuzz/targets` names.
fn first_inputs(target: &str) -> Vec<Bytes> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let targets = fs::read_to_string(root.join("fuzz/targets")).unwrap();
    let mut words = targets.lines().map(str::split_whitespace);
    let folders = words.find_map(|mut words| (words.next() == Some(target)).then_some(words));
    let mut left: Vec<PathBuf> = folders.unwrap().map(|folder| root.join(folder)).collect();
    let mut inputs = Vec::new();
    while let Some(path) = left.pop() {
        if path.is_dir() {
            left.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else {
            inputs.push(Bytes::from(fs::read(path).unwrap()));
        }
    }
    inputs
}

macro_rules! targets {
    ($($target:ident)*) => {$(
        #[test]
        fn $target() {
            holds(stringify!($target), fuzz::$target);
        }
    )*};
}

targets!(pgoutput replication login connection_string libpq_files configuration template debezium avro);
