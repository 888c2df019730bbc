//! Expands one of Debezium's regular expressions into the names that it matches, for `pgoutbox
//! import`.
//!
//! pgoutbox lists tables by name, with `*` as the only wildcard. For example, `(a|b)\.outbox_\d+`
//! expands to `a.outbox_*` and `b.outbox_*`. The time and memory of an expansion are bounded.

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Repetition};

/// The most names that one option may expand to.
pub(super) const MAX_NAMES: usize = 4_096;

const MAX_REGEX_BYTES: usize = 16 << 10;
const MAX_NAME_BYTES: usize = 512;
const MAX_REGEX_NESTING: u32 = 32;

/// How many intermediate names one expansion may build in total.
const MAX_PARTIAL_NAMES: usize = MAX_NAMES * 64;

/// The largest character class that is expanded. A larger one becomes `*`.
const MAX_CLASS_CHARS: usize = 9;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ExpansionError {
    /// The expression, the number of names or the length of a name exceeds its limit.
    TooLarge,
    /// The expression is invalid, or names with `*` cannot express it.
    Unsupported,
}

#[derive(Debug, Default)]
pub(super) struct ExpandedNames {
    /// The matching names, in which `*` stands for any characters. A single unescaped `.` is
    /// treated as a literal dot.
    pub(super) names: Vec<String>,
    /// Whether a `*` matches more than the expression does, as for `\d+`.
    pub(super) is_widened: bool,
}

pub(super) fn expand_regex(regex: &str) -> Result<ExpandedNames, ExpansionError> {
    if regex.len() > MAX_REGEX_BYTES {
        return Err(ExpansionError::TooLarge);
    }
    // Debezium ignores case anyway. Java's `\d` and `\w` are ASCII.
    let regex = regex.replace("(?i)", "").replace(r"\d", "[0-9]").replace(r"\w", "[0-9A-Za-z_]");
    let mut parser = ParserBuilder::new().nest_limit(MAX_REGEX_NESTING).build();
    let hir = parser.parse(&regex).map_err(|_| ExpansionError::Unsupported)?;
    let mut expander = Expander { is_widened: false, budget: MAX_PARTIAL_NAMES };
    let names = expander.expand(&hir)?;
    Ok(ExpandedNames { names, is_widened: expander.is_widened })
}

struct Expander {
    /// Whether a `*` has replaced something more specific so far.
    is_widened: bool,
    /// How many more partial names may be built.
    budget: usize,
}

impl Expander {
    fn expand(&mut self, hir: &Hir) -> Result<Vec<String>, ExpansionError> {
        match hir.kind() {
            HirKind::Empty | HirKind::Look(_) => Ok(vec![String::new()]),
            HirKind::Literal(literal) => match String::from_utf8_lossy(&literal.0) {
                text if text.contains('*') => Err(ExpansionError::Unsupported),
                text => Ok(vec![text.into_owned()]),
            },
            HirKind::Class(class) => Ok(self.expand_class(class)),
            HirKind::Capture(capture) => self.expand(&capture.sub),
            // An optional part, `x?`, is either absent or present.
            HirKind::Repetition(Repetition { max: Some(1), sub, .. }) => {
                Ok([vec![String::new()], self.expand(sub)?].concat())
            }
            HirKind::Repetition(Repetition { sub, max, .. }) => {
                // Any other repetition becomes `*`. That counts as exact only for an unbounded run
                // of any characters, such as `.*`.
                let repeats_any_char =
                    matches!(sub.kind(), HirKind::Class(class) if is_dot_or_negated(class));
                if !repeats_any_char || max.is_some() {
                    self.is_widened = true;
                }
                Ok(vec!["*".to_owned()])
            }
            HirKind::Alternation(parts) => parts.iter().try_fold(Vec::new(), |mut all, part| {
                all.extend(self.expand(part)?);
                if all.len() > MAX_NAMES { Err(ExpansionError::TooLarge) } else { Ok(all) }
            }),
            HirKind::Concat(parts) => parts.iter().try_fold(vec![String::new()], |heads, part| {
                let tails = self.expand(part)?;
                self.product(&heads, &tails)
            }),
        }
    }

    /// Returns every concatenation of a head and a tail.
    fn product(
        &mut self,
        heads: &[String],
        tails: &[String],
    ) -> Result<Vec<String>, ExpansionError> {
        let count = heads.len().saturating_mul(tails.len());
        let longest = |texts: &[String]| texts.iter().map(String::len).max().unwrap_or(0);
        self.budget = self.budget.checked_sub(count).ok_or(ExpansionError::TooLarge)?;
        if count > MAX_NAMES || longest(heads) + longest(tails) > MAX_NAME_BYTES {
            return Err(ExpansionError::TooLarge);
        }
        Ok(heads
            .iter()
            .flat_map(|head| tails.iter().map(move |tail| head.clone() + tail))
            .collect())
    }

    fn expand_class(&mut self, class: &Class) -> Vec<String> {
        let members = members(class);
        // Users write `public.outbox` without escaping the dot. A single "any character" is
        // therefore taken to be a literal dot.
        if is_dot_or_negated(class) && contains(class, '.') {
            vec![".".to_owned()]
        } else if members.len() > MAX_CLASS_CHARS {
            self.is_widened = true;
            vec!["*".to_owned()]
        } else {
            members.iter().map(char::to_string).collect()
        }
    }
}

/// Returns the characters of `class`. It stops at one more than [`MAX_CLASS_CHARS`], which shows
/// that the class is too large.
fn members(class: &Class) -> Vec<char> {
    let Class::Unicode(class) = class else { return Vec::new() };
    class.iter().flat_map(|range| range.start()..=range.end()).take(MAX_CLASS_CHARS + 1).collect()
}

/// Whether `class` is `.` or a negated class, such as `[^.]`. In practice, only those contain the
/// last Unicode character.
fn is_dot_or_negated(class: &Class) -> bool {
    contains(class, char::MAX)
}

fn contains(class: &Class, c: char) -> bool {
    let Class::Unicode(class) = class else { return false };
    class.iter().any(|range| (range.start()..=range.end()).contains(&c))
}
