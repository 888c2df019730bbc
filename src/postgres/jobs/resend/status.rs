//! The incomplete keys, as `status` and the alerts show them.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

use crate::postgres::store::incomplete::{IncompleteCause, IncompleteEntry};
use crate::primitives::advice::{Advice, RESEND};
use crate::primitives::unit::counted;

/// How many entries a message names.
const EXAMPLES: usize = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct IncompleteStatus(pub Vec<IncompleteKeyStatus>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncompleteKeyStatus {
    pub table: String,
    /// `None` for a whole table.
    pub key: Option<String>,
    pub destination: Option<String>,
    /// The first missing one.
    pub event: Option<String>,
    pub cause: IncompleteCause,
    pub description: String,
}

impl IncompleteStatus {
    pub fn of(entries: &[IncompleteEntry]) -> Self {
        let status = |it: &IncompleteEntry| IncompleteKeyStatus {
            table: it.table.to_string(),
            key: it.key_name(),
            destination: it.missing.destination.clone(),
            event: Some(it.missing.event.clone()).filter(|id| !id.is_empty()),
            cause: it.missing.cause,
            description: it.describe(),
        };
        let mut keys: Vec<_> = entries.iter().map(status).collect();
        keys.sort_by_key(|it| it.key.is_some());
        Self(keys)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The cause and the fix.
    pub fn problem(&self) -> Option<Advice> {
        let keys: HashSet<_> = self.0.iter().map(|it| (&it.table, &it.key)).collect();
        let subject = self
            .0
            .first()?
            .key
            .as_ref()
            .map_or("keys".to_owned(), |_| counted(keys.len() as u64, "key"));
        let examples =
            Vec::from_iter(self.0.iter().take(EXAMPLES).map(|it| &*it.description)).join("; ");
        let rest = if self.0.len() > EXAMPLES {
            format!("; `{RESEND} --incomplete --dry-run` lists all")
        } else {
            String::new()
        };
        let dismiss = format!("`{RESEND} --dismiss --reason WHY`");
        let fix = if self.0.iter().any(|it| it.cause.is_repairable()) {
            format!("fix the cause, then `{RESEND} --incomplete`")
        } else if self.0.iter().any(|it| it.cause == IncompleteCause::Rerouted) {
            format!(
                "if a former destination is still in use, resend these keys to it; then {dismiss}"
            )
        } else {
            format!("write a new event for each key, or {dismiss}")
        };
        let cause = format!("{subject} may end with an old event after a resend: {examples}{rest}");
        Some(Advice { cause, fix })
    }
}
