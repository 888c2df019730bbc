//! Where a document breaks which rule. It never contains a value of the document.

#[derive(Debug, thiserror::Error)]
#[error("`${path}` {rule}")]
pub struct Violation {
    /// A JSON path without its `$`.
    path: String,
    rule: String,
    /// Validation reached its limit, so the document may be valid.
    pub is_inconclusive: bool,
}

#[cfg(feature = "schemas")]
impl Violation {
    /// Member names come from the document, so their length is limited.
    const MAX_NAME: usize = 64;

    /// `rule` continues a sentence whose subject is the path.
    pub(super) fn new(rule: impl Into<String>) -> Self {
        Self { path: String::new(), rule: rule.into(), is_inconclusive: false }
    }

    pub(super) fn inconclusive(steps: usize) -> Self {
        Self { is_inconclusive: true, ..Self::new(format!("needs more than {steps} steps")) }
    }

    pub(super) fn not_json() -> Self {
        Self::new("is not valid JSON")
    }

    pub(super) fn too_deep() -> Self {
        Self::new(format!("is nested more than {} levels deep", super::MAX_DEPTH))
    }

    pub(super) fn in_member(mut self, name: &str) -> Self {
        let name: String = name.chars().take(Self::MAX_NAME).collect();
        let is_plain = !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || c == '_');
        self.path.insert_str(0, &if is_plain { format!(".{name}") } else { format!("[{name:?}]") });
        self
    }

    pub(super) fn in_item(mut self, index: usize) -> Self {
        self.path.insert_str(0, &format!("[{index}]"));
        self
    }
}
