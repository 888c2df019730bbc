//! Describes the open resend and the incomplete keys for `pgoutbox status` and the alerts, and
//! tells the operator how to repair those keys.

use std::collections::HashSet;

use pgoutbox_postgres_store::extra_row::incomplete::{IncompleteCause, IncompleteEntry};
use pgoutbox_postgres_store::resend_job::ResendJob;
use pgoutbox_primitives::advice::{Advice, RESEND};
use pgoutbox_primitives::unit::counted;
use serde::{Deserialize, Serialize};

/// How many incomplete keys a message describes as examples.
const MAX_EXAMPLES: usize = 3;

/// One shard's part of a resend that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenResend {
    /// How many events the resend has to send in total.
    pub events: u64,
    pub sent: u64,
    pub is_canceled: bool,
    /// The failure that the resend is retrying, with its fix. Waiting for a paused sink is not a
    /// failure.
    pub waiting_for: Option<String>,
}

impl OpenResend {
    /// Returns `None` if the job has ended.
    pub fn of(job: ResendJob) -> Option<Self> {
        if !job.is_open() {
            return None;
        }
        Some(Self {
            // A resend also repeats the events that are written to its keys while it runs, so it
            // can send more than were counted when it was requested.
            events: job.events.max(job.progress.sent),
            sent: job.progress.sent,
            is_canceled: job.is_canceled,
            waiting_for: job.progress.waits,
        })
    }
}

/// All incomplete keys. Entries that stand for a whole table come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct IncompleteStatus(pub Vec<IncompleteKeyStatus>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncompleteKeyStatus {
    pub table: String,
    /// The ordering key, or `None` if any key of the table may be incomplete.
    pub key: Option<String>,
    /// The destination that lacks events, if it is known.
    pub destination: Option<String>,
    /// The ID of the first missing event, if it is known.
    pub event: Option<String>,
    pub cause: IncompleteCause,
    pub description: String,
}

impl IncompleteStatus {
    pub fn of(entries: &[IncompleteEntry]) -> Self {
        let status = |entry: &IncompleteEntry| IncompleteKeyStatus {
            table: entry.table.to_string(),
            key: entry.key_name(),
            destination: entry.missing.destination.clone(),
            event: Some(entry.missing.event.clone()).filter(|id| !id.is_empty()),
            cause: entry.missing.cause,
            description: entry.describe(),
        };
        let mut keys: Vec<_> = entries.iter().map(status).collect();
        keys.sort_by_key(|it| it.key.is_some());
        Self(keys)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the problem to report and its fix, or `None` if no key is incomplete.
    pub fn problem(&self) -> Option<Advice> {
        let keys: HashSet<_> = self.0.iter().map(|it| (&it.table, &it.key)).collect();
        // If a whole table is affected, the number of keys is unknown.
        let has_whole_table = self.0.first()?.key.is_none();
        let subject =
            if has_whole_table { "keys".to_owned() } else { counted(keys.len() as u64, "key") };
        let examples =
            Vec::from_iter(self.0.iter().take(MAX_EXAMPLES).map(|it| &*it.description)).join("; ");
        let rest = if self.0.len() > MAX_EXAMPLES {
            format!("; `{RESEND} --incomplete --dry-run` lists all")
        } else {
            String::new()
        };

        let dismiss = format!("`{RESEND} --dismiss --reason WHY`");
        // Another resend can deliver the missing events, with two exceptions: the routes changed
        // during the resend (`Rerouted`), or the row of the key's newest event was deleted.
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
