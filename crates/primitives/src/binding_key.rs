//! Matches routing keys against binding keys as a RabbitMQ topic exchange does, so that
//! configuration checks can tell whether a message would reach a queue.
//!
//! Both keys consist of words that are separated by dots. In a binding key, `*` matches exactly one
//! word, and `#` matches zero or more.

/// Returns whether the binding key `pattern` matches `routing_key`.
pub fn matches(pattern: &str, routing_key: &str) -> bool {
    let pattern = words(pattern);
    let words = words(routing_key);
    let mut pattern_index = 0;
    let mut word_index = 0;
    // Where to resume after a mismatch: the pattern index after the latest `#`, and the index of
    // the first word that this `#` has not consumed. It is `None` until a `#` is reached.
    let mut backtrack = None;

    loop {
        match (pattern.get(pattern_index), words.get(word_index)) {
            (None, None) => return true,
            (Some(&"#"), _) => {
                pattern_index += 1;
                backtrack = Some((pattern_index, word_index));
                continue;
            }
            (Some(expected), Some(found)) if *expected == "*" || expected == found => {
                pattern_index += 1;
                word_index += 1;
                continue;
            }
            _ => {}
        }

        // The words do not match. Let the latest `#` consume one more word, and continue from
        // there.
        match backtrack {
            Some((after_wildcard, consumed_words)) if consumed_words < words.len() => {
                backtrack = Some((after_wildcard, consumed_words + 1));
                pattern_index = after_wildcard;
                word_index = consumed_words + 1;
            }
            _ => return false,
        }
    }
}

/// Splits a key at its dots. The empty key has no words, rather than one empty word.
fn words(key: &str) -> Vec<&str> {
    if key.is_empty() { Vec::new() } else { key.split('.').collect() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_star_matches_one_word_and_a_hash_any_number() {
        for (pattern, key, expected) in [
            ("a.b", "a.b", true),
            ("a.b", "a.c", false),
            ("a.b", "a", false),
            ("a.*", "a.b", true),
            ("a.*", "a", false),
            ("a.*", "a.b.c", false),
            ("*.*", "a.", true),
            ("#", "", true),
            ("#", "a.b.c", true),
            ("*", "", false),
            ("", "", true),
            ("", "a", false),
            ("a.#", "a", true),
            ("a.#", "ab", false),
            ("#.z", "z", true),
            ("#.z", "a.z.z", true),
            ("#.z", "a.z.b", false),
            ("a.#.z", "a.b.c.z", true),
            ("#.b.*", "a.b.b.c", true),
            ("#.#", "", true),
            ("#.*", "", false),
            ("A", "a", false),
        ] {
            assert_eq!(matches(pattern, key), expected, "`{pattern}` and `{key}`");
        }
    }

    #[test]
    fn many_wildcards_do_not_cause_exponential_backtracking() {
        let pattern = "#.a.".repeat(60) + "b";
        assert!(!matches(&pattern, &"a.".repeat(120)));
    }

    /// A slow reference implementation, which tries every possible number of words for each `#`.
    fn reference_matches(pattern: &[&str], words: &[&str]) -> bool {
        match (pattern.split_first(), words.split_first()) {
            (None, None) => true,
            (Some((&"#", rest)), _) => {
                (0..=words.len()).any(|taken| reference_matches(rest, &words[taken..]))
            }
            (Some((first, rest)), Some((word, words))) => {
                (*first == "*" || first == word) && reference_matches(rest, words)
            }
            _ => false,
        }
    }

    proptest! {
        #[test]
        fn matching_agrees_with_the_reference_implementation(
            pattern in prop::collection::vec(prop::sample::select(vec!["a", "b", "*", "#"]), 0..6),
            key in prop::collection::vec(prop::sample::select(vec!["a", "b"]), 0..7),
        ) {
            let expected = reference_matches(&pattern, &key);
            prop_assert_eq!(matches(&pattern.join("."), &key.join(".")), expected);
        }
    }
}
