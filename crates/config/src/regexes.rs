//! Compiles and caches the regular expressions of one configuration file, and limits their total
//! memory. The limit is needed because a repetition such as `\w{100}` compiles to megabytes.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use pgoutbox_primitives::log::warn;
use regex::{Error, Regex, RegexBuilder};

use super::field::{KIB, MIB};
use super::pattern::add_anchored_form;

/// An expression of up to this compiled size does not count toward the total, so a file may have
/// thousands of them.
const SMALL_REGEX_BYTES: usize = 256 * KIB;

/// The largest size limit to try for one expression. It is the next power of two above the `regex`
/// crate's default of 10 MiB.
const MAX_REGEX_BYTES: usize = 16 * MIB;

/// The total size of the large expressions above which a warning is logged.
const WARN_TOTAL_BYTES: usize = 64 * MIB;

/// The total size of the large expressions above which the configuration is rejected.
const MAX_TOTAL_BYTES: usize = 1024 * MIB;

const FIX: &str =
    "write `+` instead of a count such as `{1,100}`, or `[A-Za-z0-9_]` instead of `\\w`";

/// The compiled expressions of one file. Equal patterns are compiled and counted only once.
#[derive(Default)]
pub(super) struct RegexCache {
    /// The two forms of each expression, by its pattern.
    compiled: RefCell<HashMap<String, [Regex; 2]>>,
    /// The total size of the expressions above [`SMALL_REGEX_BYTES`], each rounded up to a power
    /// of two.
    total_bytes: Cell<usize>,
}

impl RegexCache {
    /// Returns `[anchored, unanchored]` for `pattern`, of which the first matches only an entire
    /// text. Fails if the pattern is invalid, or would take the total above
    /// [`MAX_TOTAL_BYTES`].
    pub(super) fn get_or_compile(&self, pattern: String) -> Result<[Regex; 2], String> {
        if let Some(known) = self.compiled.borrow().get(&pattern) {
            return Ok(known.clone());
        }
        let (unanchored, size) = compile_and_measure(&pattern);
        let both_forms = add_anchored_form(&pattern, unanchored)?;

        let previous_total = self.total_bytes.get();
        let total = if size > SMALL_REGEX_BYTES { previous_total + size } else { previous_total };
        if total > MAX_TOTAL_BYTES {
            let limit = MAX_TOTAL_BYTES / MIB;
            return Err(format!(
                "takes the file's large regular expressions above {limit} MiB; {FIX}"
            ));
        }
        self.total_bytes.set(total);
        if previous_total <= WARN_TOTAL_BYTES && total > WARN_TOTAL_BYTES {
            warn!(fix = FIX, "regular expressions take more than {} MiB", WARN_TOTAL_BYTES / MIB);
        }
        self.compiled.borrow_mut().insert(pattern, both_forms.clone());
        Ok(both_forms)
    }
}

/// Compiles `pattern`, and returns the result with an upper bound of its size in bytes. The `regex`
/// crate reports only whether a size limit is exceeded, so the limit is doubled until the
/// expression fits.
fn compile_and_measure(pattern: &str) -> (Result<Regex, Error>, usize) {
    let mut size = SMALL_REGEX_BYTES;
    loop {
        match RegexBuilder::new(pattern).size_limit(size).build() {
            Err(Error::CompiledTooBig(_)) if size < MAX_REGEX_BYTES => size *= 2,
            built => return (built, size),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_distinct_large_expressions_count_toward_the_limit() {
        // `\w{8}` counts as `2 * SMALL_REGEX_BYTES`, which is exactly the room that is left. The
        // second `\w{8}` comes from the cache, and `Order\w+` is too small to count, so only
        // another large expression exceeds the limit.
        let regexes = RegexCache {
            total_bytes: Cell::new(MAX_TOTAL_BYTES - 2 * SMALL_REGEX_BYTES),
            ..RegexCache::default()
        };
        for pattern in [r"\w{8}", r"\w{8}", r"Order\w+"] {
            regexes.get_or_compile(pattern.to_owned()).unwrap();
        }
        assert!(
            regexes.get_or_compile(r"a\w{8}".to_owned()).unwrap_err().contains("above 1024 MiB")
        );
    }

    #[test]
    fn exceeding_the_warning_threshold_is_not_an_error() {
        let regexes =
            RegexCache { total_bytes: Cell::new(WARN_TOTAL_BYTES), ..RegexCache::default() };
        regexes.get_or_compile(r"\w{8}".to_owned()).unwrap();
    }
}
