//! Bounds the memory of a configuration's regular expressions: a repetition such as `\w{100}` compiles to megabytes.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use regex::{Error, Regex, RegexBuilder};
use tracing::warn;

use super::pattern::with_whole;

/// An expression of up to this compiled size is ordinary, and a file may have thousands.
const ORDINARY: usize = 256 << 10;

/// The next power of two above the crate's own limit for one expression.
const MAX_SINGLE: usize = 16 << 20;

/// What the larger ones may take together, each rounded up to a power of two: without a warning, and at most.
const ADVISED_TOTAL: usize = 64 << 20;
const MAX_TOTAL: usize = 1 << 30;

const FIX: &str =
    "write `+` instead of a count such as `{1,100}`, or `[A-Za-z0-9_]` instead of `\\w`";

/// The expressions of one file. Equal ones share their compiled form.
#[derive(Default)]
pub(super) struct Regexes {
    compiled: RefCell<HashMap<String, [Regex; 2]>>,
    total: Cell<usize>,
}

impl Regexes {
    /// Like [`super::pattern::compile`], within the limit.
    pub(super) fn get(&self, pattern: String) -> Result<[Regex; 2], String> {
        if let Some(known) = self.compiled.borrow().get(&pattern) {
            return Ok(known.clone());
        }
        let (part, size) = measured(&pattern);
        let both = with_whole(&pattern, part)?;
        let total = self.total.get() + if size > ORDINARY { size } else { 0 };
        if total > MAX_TOTAL {
            let limit = MAX_TOTAL >> 20;
            return Err(format!(
                "takes the file's large regular expressions above {limit} MiB; {FIX}"
            ));
        }
        if self.total.replace(total) <= ADVISED_TOTAL && total > ADVISED_TOTAL {
            warn!(fix = FIX, "regular expressions take more than {} MiB", ADVISED_TOTAL >> 20);
        }
        self.compiled.borrow_mut().insert(pattern, both.clone());
        Ok(both)
    }
}

/// The expression, and a bound of its size. The crate reports only whether a size is exceeded.
fn measured(pattern: &str) -> (Result<Regex, Error>, usize) {
    let mut size = ORDINARY;
    loop {
        match RegexBuilder::new(pattern).size_limit(size).build() {
            Err(Error::CompiledTooBig(_)) if size < MAX_SINGLE => size *= 2,
            built => return (built, size),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_distinct_large_expressions_count() {
        let regexes = Regexes { total: Cell::new(MAX_TOTAL - 2 * ORDINARY), ..Regexes::default() };
        for pattern in [r"\w{8}", r"\w{8}", r"Order\w+"] {
            regexes.get(pattern.to_owned()).unwrap();
        }
        assert!(regexes.get(r"a\w{8}".to_owned()).unwrap_err().contains("above 1024 MiB"));
    }

    #[test]
    fn expressions_may_exceed_the_advised_total() {
        let regexes = Regexes { total: Cell::new(ADVISED_TOTAL), ..Regexes::default() };
        regexes.get(r"\w{8}".to_owned()).unwrap();
    }
}
