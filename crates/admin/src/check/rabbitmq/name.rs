//! Describes what a template tells about an exchange's name or a routing key without any event, and
//! decides which bindings such a key can match.

use pgoutbox_config::{TemplatePart, TemplateText};
use pgoutbox_primitives::binding_key;

/// What is known of an exchange's name or of a routing key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    Exact(String),
    /// Any text with this beginning and this end.
    Partial {
        prefix: String,
        suffix: String,
    },
}

impl Name {
    pub(super) fn of(template: &TemplateText) -> Self {
        if let Some(text) = template.literal() {
            return Self::Exact(text);
        }
        let known_text = |part: Option<&TemplatePart>| match part {
            // A regular expression that renames the result can change any part of it.
            Some(TemplatePart::Literal(text)) if template.rename.is_none() => text.clone(),
            _ => String::new(),
        };
        let prefix = known_text(template.parts.first());
        let suffix = known_text(template.parts.last());
        Self::Partial { prefix, suffix }
    }

    pub(super) fn exact(&self) -> Option<&str> {
        match self {
            Self::Exact(text) => Some(text.as_str()),
            Self::Partial { .. } => None,
        }
    }

    /// Whether nothing is known, so that the name may be any text.
    pub(super) fn is_unknown(&self) -> bool {
        matches!(self, Self::Partial { prefix, suffix } if prefix.is_empty() && suffix.is_empty())
    }

    pub(super) fn may_be(&self, text: &str) -> bool {
        match self {
            Self::Exact(own) => own == text,
            Self::Partial { prefix, suffix } => {
                text.starts_with(prefix.as_str()) && text.ends_with(suffix.as_str())
            }
        }
    }

    /// Returns what is known of the routing keys that match this binding of a direct exchange, or
    /// `None` if none can.
    pub(super) fn through_direct_binding(&self, key: &str) -> Option<Self> {
        self.may_be(key).then(|| Self::Exact(key.to_owned()))
    }

    /// Like [`Self::through_direct_binding`], for a topic exchange.
    pub(super) fn through_topic_binding(&self, pattern: &str) -> Option<Self> {
        let (prefix, suffix) = match self {
            Self::Exact(key) => return binding_key::matches(pattern, key).then(|| self.clone()),
            Self::Partial { prefix, suffix } => (prefix, suffix),
        };
        let words: Vec<&str> = pattern.split('.').collect();
        let (Some(first_wildcard), Some(last_wildcard)) = (
            words.iter().position(|word| is_wildcard(word)),
            words.iter().rposition(|word| is_wildcard(word)),
        ) else {
            return self.through_direct_binding(pattern);
        };

        let prefix_fits =
            words_fit(pattern.split('.'), prefix.split('.'), |word, part| word.starts_with(part));
        let suffix_fits =
            words_fit(pattern.rsplit('.'), suffix.rsplit('.'), |word, part| word.ends_with(part));
        if !(prefix_fits && suffix_fits) {
            return None;
        }

        let leading_words = words.get(..first_wildcard)?.join(".");
        let trailing_words = words.get(last_wildcard + 1..)?.join(".");
        Some(Self::Partial {
            prefix: longer(prefix, leading_words),
            suffix: longer(suffix, trailing_words),
        })
    }
}

fn is_wildcard(word: &str) -> bool {
    matches!(word, "*" | "#")
}

/// Compares the words of a binding's pattern with the `known` words of a routing key, both from the
/// same end. The last known word is incomplete, and `completes` says whether a word can complete
/// it.
fn words_fit<'a>(
    mut pattern: impl Iterator<Item = &'a str>,
    known: impl Iterator<Item = &'a str>,
    completes: fn(&str, &str) -> bool,
) -> bool {
    let mut known = known.peekable();
    while let Some(known_word) = known.next() {
        let is_incomplete = known.peek().is_none();
        let fits = match pattern.next() {
            Some("#") => return true,
            Some("*") => true,
            Some(word) if is_incomplete => completes(word, known_word),
            Some(word) => word == known_word,
            None => false,
        };
        if !fits {
            return false;
        }
    }
    true
}

fn longer(first: &str, second: String) -> String {
    if first.len() > second.len() { first.to_owned() } else { second }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn partial(prefix: &str, suffix: &str) -> Name {
        Name::Partial { prefix: prefix.to_owned(), suffix: suffix.to_owned() }
    }

    #[test]
    fn a_topic_binding_excludes_or_narrows_a_partial_key() {
        for (key, pattern, expected) in [
            (partial("", ""), "order.*", Some(partial("order", ""))),
            (partial("", ""), "#.paid", Some(partial("", "paid"))),
            (partial("order.", ""), "#", Some(partial("order.", ""))),
            (partial("order.", ""), "order.paid", Some(Name::Exact("order.paid".to_owned()))),
            (partial("order.", ""), "payment.*", None),
            (partial("order.", ""), "*", None),
            (partial("", ".v1"), "#.v2", None),
        ] {
            assert_eq!(key.through_topic_binding(pattern), expected, "{key:?} and `{pattern}`");
        }
    }

    proptest! {
        #[test]
        fn a_binding_that_matches_a_key_is_never_excluded(
            pattern in prop::collection::vec(prop::sample::select(vec!["a", "ab", "*", "#"]), 0..4),
            prefix in "[ab.]{0,3}",
            value in "[ab.]{0,3}",
            suffix in "[ab.]{0,3}",
        ) {
            let pattern = pattern.join(".");
            let key = format!("{prefix}{value}{suffix}");
            if binding_key::matches(&pattern, &key) {
                let narrowed = partial(&prefix, &suffix).through_topic_binding(&pattern);
                prop_assert!(narrowed.is_some_and(|name| name.may_be(&key)));
            }
        }
    }
}
