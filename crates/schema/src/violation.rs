//! Defines the error for a payload that does not match its Avro or JSON schema.
//!
//! A violation names the rule and the path at which it fails, but never a value, so it is safe to
//! log. It is created for the offending value, and each enclosing object or array then prepends its
//! segment to the path.

#[derive(Debug, thiserror::Error)]
#[error("`${path}` {rule}")]
pub struct Violation {
    /// A JSON path without its `$`.
    path: String,
    /// The rest of the message after the path, such as "must be a string".
    rule: String,
    /// Validation stopped at its work limit, so the payload may in fact be valid.
    pub is_inconclusive: bool,
}

#[cfg(feature = "schemas")]
impl Violation {
    /// Member names come from the payload, so they are truncated to this length in a path.
    const MAX_NAME_CHARS: usize = 64;

    /// Creates a violation with an empty path. `rule` is the rest of the message, such as "must be
    /// a string".
    pub(super) fn new(rule: impl Into<String>) -> Self {
        Self { path: String::new(), rule: rule.into(), is_inconclusive: false }
    }

    /// Creates the violation for a validation that exceeded its work limit of `steps`.
    pub(super) fn inconclusive(steps: usize) -> Self {
        Self { is_inconclusive: true, ..Self::new(format!("needs more than {steps} steps")) }
    }

    pub(super) fn not_json() -> Self {
        Self::new("is not valid JSON")
    }

    pub(super) fn too_deep() -> Self {
        Self::new(format!("is nested more than {} levels deep", super::MAX_DEPTH))
    }

    /// Prepends the name of an object's member to the path.
    pub(super) fn in_member(mut self, name: &str) -> Self {
        let name: String = name.chars().take(Self::MAX_NAME_CHARS).collect();
        let is_plain = !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || c == '_');
        let segment = if is_plain { format!(".{name}") } else { format!("[{name:?}]") };
        self.path.insert_str(0, &segment);
        self
    }

    /// Prepends an array index to the path.
    pub(super) fn in_item(mut self, index: usize) -> Self {
        self.path.insert_str(0, &format!("[{index}]"));
        self
    }
}
