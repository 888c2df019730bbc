//! Limits the total memory of a schema's compiled patterns. The limit is needed because a
//! repetition such as `\p{L}{1,50}` compiles to megabytes.
//!
//! Compiling up to the limit would take many seconds, so the memory is estimated from each
//! pattern's syntax. The estimate errs on the low side, so that no schema is rejected needlessly.

use std::collections::HashSet;

use regex_syntax::hir::{Class, Hir, HirKind};
use regex_syntax::utf8::Utf8Sequences;

const MIB: usize = 1 << 20;
/// The total above which a schema gets a warning.
const WARN_TOTAL_BYTES: usize = 64 * MIB;
/// The total above which a schema is rejected.
const MAX_TOTAL_BYTES: usize = 2048 * MIB;
/// The regex engine rejects a larger pattern by itself.
const MAX_PATTERN_BYTES: usize = 10 * MIB;

/// The validator can match a pattern up to this size without compiling it, unless it has more than
/// [`MAX_SIMPLE_OPTIONAL_RUN`] optional characters in a row before its end.
const MAX_SIMPLE_PATTERN_BYTES: usize = MIB;
const MAX_SIMPLE_OPTIONAL_RUN: u32 = 8;

// What the engine's forward and reverse automata need together for each part of a pattern.
const BYTES_PER_LITERAL_BYTE: usize = 48;
const BYTES_PER_ASCII_RANGE: usize = 16;
const BYTES_PER_MULTIBYTE_RANGE: usize = 40;

const FIX: &str = "replace counted repetitions such as `{1,50}` with `+` and `maxLength`";

/// The estimated memory of the distinct patterns of one schema.
#[derive(Default)]
pub(super) struct PatternMemory {
    counted: HashSet<String>,
    total_bytes: usize,
}

impl PatternMemory {
    /// Counts `pattern`, and fails if the total is above the limit.
    pub(super) fn add(&mut self, pattern: &str) -> Result<(), String> {
        if self.counted.insert(pattern.to_owned()) {
            self.total_bytes += estimate_bytes(pattern);
        }
        self.check_limit()
    }

    pub(super) fn check_limit(&self) -> Result<(), String> {
        if self.total_bytes > MAX_TOTAL_BYTES {
            let limit = MAX_TOTAL_BYTES / MIB;
            return Err(format!("its patterns need more than {limit} MiB of memory; {FIX}"));
        }
        Ok(())
    }

    pub(super) fn warning(&self) -> Option<String> {
        let total = self.total_bytes / MIB;
        (self.total_bytes > WARN_TOTAL_BYTES)
            .then(|| format!("its patterns need at least {total} MiB of memory; {FIX}"))
    }
}

/// Returns a low estimate of the pattern's compiled size, which is 0 if it cannot be parsed.
pub(super) fn estimate_bytes(pattern: &str) -> usize {
    let Ok(syntax) = regex_syntax::parse(&in_linear_syntax(pattern)) else { return 0 };
    let bytes = automaton_bytes(&syntax, /* is_at_edge */ true).min(MAX_PATTERN_BYTES);

    // `last` is the part before the `$`, if the pattern ends with one.
    let parts = if let HirKind::Concat(parts) = ungrouped(&syntax) { &parts[..] } else { &[] };
    let (head, last) = match parts {
        [head @ .., last, _end] => (head, Some(last)),
        _ => (parts, None),
    };
    // For `^X{m,n}$`, also with lookaheads after the `^`, the validator only counts characters.
    let is_only_counted = last.is_some_and(is_repeated_class)
        && parts.last().is_some_and(is_anchor)
        && (matches!(head, [start] if is_anchor(start)) || pattern.starts_with("^(?="));
    let is_simple = bytes <= MAX_SIMPLE_PATTERN_BYTES
        && pattern.starts_with(['^', '('])
        && !head.iter().any(is_long_optional_run);
    if is_only_counted || is_simple { 0 } else { bytes }
}

/// Rewrites ECMA-262 syntax for the parser of the linear engine. The result matches other strings,
/// but is no larger. A lookaround or backreference becomes an assertion.
fn in_linear_syntax(pattern: &str) -> String {
    let mut rewritten = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            rewritten.push(character);
            continue;
        }
        match characters.next() {
            // These classes cover few ranges in ECMA-262, but hundreds in the engine's own syntax.
            Some('d' | 'D' | 'w' | 'W') => rewritten.push_str("[0-9]"),
            Some('1'..='9') => rewritten.push_str(r"\B"),
            escaped => rewritten.extend(['\\'].into_iter().chain(escaped)),
        }
    }
    for lookaround in ["(?=", "(?!", "(?<=", "(?<!"] {
        rewritten = rewritten.replace(lookaround, r"(?:\B");
    }
    rewritten
}

/// Estimates the size of one part of a pattern. `is_at_edge` says whether the part begins or ends
/// the pattern, where the validator reduces a repetition to its minimum.
fn automaton_bytes(part: &Hir, is_at_edge: bool) -> usize {
    match part.kind() {
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(Class::Bytes(_)) => 0,
        HirKind::Literal(literal) => literal.0.len() * BYTES_PER_LITERAL_BYTE,
        HirKind::Class(Class::Unicode(class)) => class
            .iter()
            .flat_map(|range| Utf8Sequences::new(range.start(), range.end()))
            .map(|it| if it.len() == 1 { BYTES_PER_ASCII_RANGE } else { BYTES_PER_MULTIBYTE_RANGE })
            .sum(),
        HirKind::Capture(group) => automaton_bytes(&group.sub, is_at_edge),
        HirKind::Repetition(repetition) => {
            // The backtracking engine repeats a lookaround in a loop, without copying it.
            let may_be_loop = !repetition.sub.properties().look_set().is_empty();
            let copies = match repetition.max {
                _ if may_be_loop => 1,
                Some(_) if is_at_edge => repetition.min,
                Some(max) => max,
                None => repetition.min.max(1),
            };
            automaton_bytes(&repetition.sub, /* is_at_edge */ false).saturating_mul(copies as usize)
        }
        HirKind::Concat(parts) => {
            let is_outer = |index| index == 0 || index + 1 == parts.len();
            let sizes = parts
                .iter()
                .enumerate()
                .map(|(index, part)| automaton_bytes(part, is_at_edge && is_outer(index)));
            sizes.fold(0, usize::saturating_add)
        }
        HirKind::Alternation(branches) => {
            branches.iter().map(|it| automaton_bytes(it, is_at_edge)).fold(0, usize::saturating_add)
        }
    }
}

/// Returns what is inside any capture groups around `part`.
fn ungrouped(part: &Hir) -> &HirKind {
    match part.kind() {
        HirKind::Capture(group) => ungrouped(&group.sub),
        kind => kind,
    }
}

fn is_anchor(part: &Hir) -> bool {
    matches!(part.kind(), HirKind::Look(_))
}

fn is_repeated_class(part: &Hir) -> bool {
    let HirKind::Repetition(repetition) = ungrouped(part) else { return false };
    matches!(ungrouped(&repetition.sub), HirKind::Class(_))
}

fn is_long_optional_run(part: &Hir) -> bool {
    let HirKind::Repetition(repetition) = ungrouped(part) else { return false };
    repetition.max.is_some_and(|max| max - repetition.min > MAX_SIMPLE_OPTIONAL_RUN)
}
