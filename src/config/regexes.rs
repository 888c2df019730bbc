//! Compiles and caches the regular expressions of one configuration file, and limits their total memory. The limit is
//! needed because a repetition such as `\w{100}` compiles to megabytes.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use regex::{Error, Regex, RegexBuilder};
use tracing::warn;

use super::field::{KIB, MIB};
use super::pattern::with_whole;

/// An expression of up to this compiled size does not count toward the total, so a file may have thousands of them.
const ORDINARY: usize = 256 * KIB;

/// The largest size limit to try for one expression. It is the next power of two above the `regex` crate's default.
const MAX_SINGLE: usize = 16 * MIB;

/// The total size of the large expressions above which a warning is logged.
const ADVISED_TOTAL: usize = 64 * MIB;

/// The total size of the large expressions above which the configuration is rejected.
const MAX_TOTAL: usize = 1024 * MIB;

const FIX: &str =
    "write `+` instead of a count such as `{1,100}`, or `[A-Za-z0-9_]` instead of `\\w`";

/// The compiled expressions of one file. Equal patterns are compiled and counted only once.
#[derive(Default)]
pub(super) struct Regexes {
    /// The anchored and the unanchored form of each expression, by its pattern.
    compiled: RefCell<HashMap<String, [Regex; 2]>>,
    /// The total size of the expressions above [`SMALL_REGEX_BYTES`], each rounded up to a power of two.
    total: Cell<usize>,
}

impl Regexes {
    /// Returns `[anchored, unanchored]` for `pattern`, of which the first matches only an entire text. Fails if the
    /// pattern is invalid, or would take the total above [`MAX_TOTAL_BYTES`].
    pub(super) fn get(&self, pattern: String) -> Result<[Regex; 2], String> {
        if let Some(known) = self.compiled.borrow().get(&pattern) {
            return Ok(known.clone());
        }
        let (unanchored, size) = measured(&pattern);
        let both_forms = with_whole(&pattern, unanchored)?;

        let previous_total = self.total.get();
        let total = if size > ORDINARY { previous_total + size } else { previous_total };
        if total > MAX_TOTAL {
            let limit = MAX_TOTAL / MIB;
            return Err(format!(
                "takes the file's large regular expressions above {limit} MiB; {FIX}"
            ));
        }
        self.total.set(total);
        if previous_total <= ADVISED_TOTAL && total > ADVISED_TOTAL {
            warn!(fix = FIX, "regular expressions take more than {} MiB", ADVISED_TOTAL / MIB);
        }
        self.compiled.borrow_mut().insert(pattern, both_forms.clone());
        Ok(both_forms)
    }
}

/// Compiles `pattern`, and returns the result with an upper bound of its size in bytes. The `regex` crate reports only
/// whether a size limit is exceeded, so the limit is doubled until the expression fits.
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
        // There is room for exactly one expression of the size of `\w{8}`. `Order\w+` is small.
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
