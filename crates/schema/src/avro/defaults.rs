//! Keeps the cost of fields' defaults in proportion to the size of the output.
//!
//! A record's default may omit fields that have defaults of their own, so a small schema can expand
//! exponentially. Within one output, each default is therefore encoded only once, and then copied.
//! To reject an oversized output without allocating it, the copies can be counted instead.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::ptr;

use foldhash::HashMap;

use super::RecordField;

/// A default without objects whose JSON is at most this long is cheaper to encode than to look up.
const MAX_TRIVIAL_DEFAULT_BYTES: usize = 32;

/// The defaults in one output, and the limit of that output.
pub(super) struct Defaults {
    pub(super) max_output_bytes: usize,
    repeats: Repeats,
    /// The size of the copies that are missing from the output buffer.
    omitted_bytes: Cell<usize>,
    /// Where each default was first written, or `None` if it is invalid.
    written: RefCell<HashMap<FieldAtDepth, Option<Range<usize>>>>,
}

/// A field's address, and its nesting depth, on which the validity of its default depends.
type FieldAtDepth = (usize, usize);

/// What happens to a default that the output already contains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeats {
    Copied,
    /// Only its size is counted, which leaves the output unusable.
    Counted,
}

impl Defaults {
    pub(super) fn new(max_output_bytes: usize, repeats: Repeats) -> Self {
        Self { max_output_bytes, repeats, omitted_bytes: Cell::new(0), written: RefCell::default() }
    }

    pub(super) fn exceeds_limit(&self, out: &[u8]) -> bool {
        self.output_bytes(out) > self.max_output_bytes
    }

    /// Starts to count another output, and keeps the sizes of the known defaults.
    pub(super) fn restart_count(&self) {
        self.omitted_bytes.set(0);
    }

    /// Appends the default of `field` to `out`, and calls `encode` to do so unless it is known.
    /// Returns `None` if the default is invalid, or takes the output above its limit.
    pub(super) fn write(
        &self,
        field: &RecordField,
        depth: usize,
        out: &mut Vec<u8>,
        encode: impl FnOnce(&mut Vec<u8>) -> Option<()>,
    ) -> Option<()> {
        let json = field.default.as_deref()?;
        if json.len() <= MAX_TRIVIAL_DEFAULT_BYTES && !json.contains('{') {
            return encode(out);
        }

        let key = (ptr::from_ref(field).addr(), depth);
        let known = self.written.borrow().get(&key).cloned();
        if let Some(range) = known {
            return self.repeat(range?, out);
        }
        let start = self.output_bytes(out);
        let result = encode(out);
        self.written.borrow_mut().insert(key, result.map(|()| start..self.output_bytes(out)));
        result
    }

    fn repeat(&self, range: Range<usize>, out: &mut Vec<u8>) -> Option<()> {
        let fits = self.output_bytes(out) + range.len() <= self.max_output_bytes;
        if fits && self.repeats == Repeats::Copied {
            out.extend_from_within(range);
        } else {
            self.omitted_bytes.update(|omitted| omitted + range.len());
        }
        fits.then_some(())
    }

    fn output_bytes(&self, out: &[u8]) -> usize {
        out.len() + self.omitted_bytes.get()
    }
}
