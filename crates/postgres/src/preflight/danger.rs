//! Describes the conditions that endanger a slot, or the server because of the slot.
//!
//! Each has one message and one fix, so that `check`, the slot monitor, the alerts and `status` use
//! the same words.
//!
//! Most fixes change a server setting ([`Remedy::Reload`]). The value `…` stands for one that the
//! operator chooses.

use std::fmt;

use pgoutbox_postgres_client::ManagedServer;
use pgoutbox_postgres_client::RenderRemedy as _;
use pgoutbox_postgres_client::WithRemedy as _;
use pgoutbox_report::finding::{Finding, Remedy};

/// A dangerous condition. `subject` and `message` together form a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Danger {
    /// The affected object or setting, such as "slot `orders`".
    pub subject: String,
    pub message: String,
    pub remedy: Remedy,
}

/// The advice for a slot whose walsender spills large transactions to disk while it decodes them.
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

/// The fix for a server that treats the relay as a synchronous standby, or would do so once the
/// relay connects.
pub fn list_standbys_by_name() -> Remedy {
    Remedy::set("synchronous_standby_names", "…", "list only the standbys, by name")
}

/// The fix for a server that retains unlimited WAL.
pub fn limit_wal() -> Remedy {
    let note = "choose more than the WAL written during the longest outage and less than the free \
                disk space; a slot that exceeds the limit is lost";
    Remedy::set("max_slot_wal_keep_size", "100GB", note)
}

/// The fix for a failover slot that waits for an unavailable standby; `remaining` lists the other
/// standbys' slots.
pub fn stop_waiting_for_standby(remaining: &str) -> Remedy {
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
    /// The server treats the relay as a synchronous standby. The relay then disconnects, so that no
    /// commit succeeds without a real standby.
    pub fn synchronous_standby() -> Self {
        Self {
            subject: "`synchronous_standby_names`".to_owned(),
            message: "matches the relay, so it disconnects: commits wait for a real standby, and must not succeed without one".to_owned(),
            remedy: list_standbys_by_name(),
        }
    }

    /// The server lets the slot retain unlimited WAL.
    pub fn unlimited_wal(slot: &str) -> Self {
        Self {
            subject: "`max_slot_wal_keep_size`".to_owned(),
            message: format!(
                "is unlimited: while slot `{slot}` is inactive, WAL grows until the disk is full"
            ),
            remedy: limit_wal(),
        }
    }

    /// Returns a danger if the slot may lose WAL that it needs, or has lost it, and `None` if
    /// `wal_status` is `reserved`. `reason` is the slot's `invalidation_reason`.
    pub fn from_wal_status(slot: &str, wal_status: &str, reason: Option<&str>) -> Option<Self> {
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

    /// Formats the danger and its fix as one line. `managed` is the service that hosts the server,
    /// if any.
    pub fn describe_with_fix(&self, managed: Option<&ManagedServer>) -> String {
        format!("{self}; fix: {}", self.remedy.render(managed))
    }
}

impl fmt::Display for Danger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.subject, self.message)
    }
}
