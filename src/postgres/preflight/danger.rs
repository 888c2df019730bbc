//! What endangers a slot, or its server because of the slot: one sentence and one fix each, which `check`,
//! the slot monitor, the alerts and `status` all quote.

use std::fmt;

use crate::postgres::client::Managed;
use crate::report::finding::{Finding, Remedy};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Danger {
    /// What it is about: "slot `orders`".
    pub subject: String,
    pub message: String,
    /// What to type.
    pub remedy: Remedy,
}

/// The advice for a slot that spills to disk.
pub const STREAM_LARGE_TRANSACTIONS: &str = "if large transactions on other tables delay events, set `source.postgres.large_transactions: stream`";

/// The fix for a slot that needs more WAL than it may retain.
pub fn retain_more_wal() -> Remedy {
    Remedy::Reload {
        intro: "until the slot advances again, retain more WAL: ",
        name: "max_slot_wal_keep_size",
        value: "…".to_owned(),
        note: "",
    }
}

/// The fix for a server that treats the relay as a synchronous standby, or would.
pub fn name_standbys() -> Remedy {
    Remedy::set("synchronous_standby_names", "…", "list only the standbys, by name")
}

/// The fix for a server that retains unlimited WAL.
pub fn limit_wal() -> Remedy {
    let note = "choose more than the WAL written during the longest outage and less than the free \
                disk space; a slot that exceeds the limit is lost";
    Remedy::set("max_slot_wal_keep_size", "100GB", note)
}

/// The fix for a failover slot that waits for an unavailable standby; `remaining` lists the other standbys' slots.
pub fn release_standby(remaining: &str) -> Remedy {
    Remedy::Reload {
        intro: "start that standby, or remove its slot from the list: ",
        name: "synchronized_standby_slots",
        value: remaining.to_owned(),
        note: "",
    }
}

impl From<Danger> for Finding {
    fn from(Danger { subject, message, remedy }: Danger) -> Self {
        Self::warning(subject, message).remedy(remedy)
    }
}

impl Danger {
    pub fn synchronous() -> Self {
        Self {
            subject: "`synchronous_standby_names`".to_owned(),
            message: "matches the relay, so it disconnects: commits wait for a real standby, and must not succeed without one".to_owned(),
            remedy: name_standbys(),
        }
    }

    pub fn unlimited(slot: &str) -> Self {
        Self {
            subject: "`max_slot_wal_keep_size`".to_owned(),
            message: format!(
                "is unlimited: while slot `{slot}` is inactive, WAL grows until the disk is full"
            ),
            remedy: limit_wal(),
        }
    }

    /// The slot may lose WAL that it needs, or has lost it; `None` if its `wal_status` is `reserved`.
    pub fn of_wal_status(slot: &str, wal_status: &str, reason: Option<&str>) -> Option<Self> {
        let (meaning, remedy) = match wal_status {
            "extended" => ("retains more WAL than `max_wal_size`", retain_more_wal()),
            "unreserved" => {
                ("is about to be lost: the next checkpoint may remove its WAL", retain_more_wal())
            }
            "lost" => ("is lost, and the relay cannot resume from it", Remedy::Recover),
            _ => return None,
        };
        let reason = reason.map_or_else(String::new, |reason| format!(", {reason}"));
        let message = format!("{meaning} (`wal_status` {wal_status}{reason})");
        Some(Self { subject: format!("slot `{slot}`"), message, remedy })
    }

    pub fn with_fix(&self, managed: Option<&Managed>) -> String {
        format!("{self}; fix: {}", self.remedy.render(managed))
    }
}

impl fmt::Display for Danger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.subject, self.message)
    }
}
