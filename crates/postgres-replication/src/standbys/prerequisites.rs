//! Finds out what a standby server lacks to keep a copy of the slot, and what to do about it.
//!
//! A server's settings are not replicated, so they are read on the standby itself.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::advice::RECOVER;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use crate::walsender::DYNAMIC_WAL_LEVEL_VERSION;

/// The first `server_version_num` with which a standby can synchronize slots.
const SLOT_SYNCHRONIZATION_VERSION: i32 = 170_000;

/// Returns the [`StandbySettings`]. `primary_conninfo` can contain a password, so the server tests
/// it. `pg_settings` omits that setting if the role may not read it, whereas `current_setting`
/// would fail.
const SETTINGS_SQL: &str = "\
SELECT current_setting('server_version_num')::integer AS version,
       current_setting('wal_level') = 'logical' AS has_logical_wal_level,
       current_setting('primary_slot_name') <> '' AS has_physical_slot,
       (SELECT setting ~ 'dbname *=|://[^/?]*/[^?]' FROM pg_settings
        WHERE name = 'primary_conninfo') AS has_dbname,
       current_setting('hot_standby_feedback') = 'on' AS sends_feedback,
       coalesce(current_setting('sync_replication_slots', true) = 'on', false) AS synchronizes";

/// The settings of a standby on which slot synchronization depends.
#[derive(Deserialize)]
pub(super) struct StandbySettings {
    version: i32,
    has_logical_wal_level: bool,
    has_physical_slot: bool,
    /// Whether `primary_conninfo` names a database. `None` if the role may not read it.
    has_dbname: Option<bool>,
    sends_feedback: bool,
    /// Whether `sync_replication_slots` is on.
    pub(super) synchronizes: bool,
}

/// Something that a standby needs to keep a copy of the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Prerequisite {
    /// The relay also needs this to stream from the server after its promotion.
    WalLevel,
    Version,
    PhysicalSlot,
    Dbname,
    Feedback,
    Synchronization,
}

impl StandbySettings {
    pub(super) async fn read(session: &SqlSession) -> Result<Self, Failure> {
        let doing = "reading a standby's settings";
        let mut rows: Vec<Self> = session.read(doing, SETTINGS_SQL, &[]).await?;
        rows.pop().ok_or_else(|| Failure::transient(doing))
    }

    /// Returns the prerequisites that are known to be unmet, in the order in which to meet them.
    pub(super) fn unmet(&self) -> Vec<Prerequisite> {
        let mut unmet = Vec::new();
        if !self.has_logical_wal_level && self.version < DYNAMIC_WAL_LEVEL_VERSION {
            unmet.push(Prerequisite::WalLevel);
        }
        if self.version < SLOT_SYNCHRONIZATION_VERSION {
            unmet.push(Prerequisite::Version);
            return unmet;
        }

        if !self.has_physical_slot {
            unmet.push(Prerequisite::PhysicalSlot);
        }
        if self.has_dbname == Some(false) {
            unmet.push(Prerequisite::Dbname);
        }
        if !self.sends_feedback {
            unmet.push(Prerequisite::Feedback);
        }
        if !self.synchronizes {
            unmet.push(Prerequisite::Synchronization);
        }
        unmet
    }
}

impl Prerequisite {
    fn name(self) -> &'static str {
        match self {
            Self::WalLevel => "`wal_level = logical`",
            Self::Version => "PostgreSQL 17",
            Self::PhysicalSlot => "`primary_slot_name`",
            Self::Dbname => "a `dbname` in `primary_conninfo`",
            Self::Feedback => "`hot_standby_feedback`",
            Self::Synchronization => "`sync_replication_slots`",
        }
    }

    /// Returns the instruction that meets this prerequisite on the standby.
    fn step(self) -> String {
        match self {
            Self::WalLevel => "set `wal_level = logical`".to_owned(),
            Self::Version => format!(
                "upgrade to PostgreSQL 17, or let Patroni or the extension `pg_failover_slots` \
                 copy the slot; otherwise, run `{RECOVER}` after a failover"
            ),
            Self::PhysicalSlot => {
                "set `primary_slot_name` to a physical slot that you create for it on the primary"
                    .to_owned()
            }
            Self::Dbname => "add `dbname=postgres` to `primary_conninfo`".to_owned(),
            Self::Feedback => "set `hot_standby_feedback = on`".to_owned(),
            Self::Synchronization => "set `sync_replication_slots = on`".to_owned(),
        }
    }
}

/// Lists the names of the `unmet` prerequisites for a message.
pub(super) fn names(unmet: &[Prerequisite]) -> String {
    let names: Vec<_> = unmet.iter().copied().map(Prerequisite::name).collect();
    names.join(", ")
}

/// Returns the fix for a standby that does not copy the slot, and lacks the `unmet` prerequisites.
///
/// While `wal_level` is unmet, the fix has no other step. PostgreSQL 17.5 and older shut down if
/// `sync_replication_slots` is turned on before the restart, and then refuse to start.
pub(super) fn fix(unmet: &[Prerequisite]) -> String {
    match unmet {
        [] => "a new copy can take a minute to appear; otherwise, that standby's log says why it \
               cannot synchronize, see docs/high-availability.md#postgresql-failover"
            .to_owned(),
        [first @ Prerequisite::WalLevel, ..] => format!(
            "on that standby, {} and restart it; do that before any other change, because slot \
             synchronization can otherwise shut it down",
            first.step()
        ),
        [first @ Prerequisite::Version, ..] => first.step(),
        _ => {
            let steps: Vec<_> = unmet.iter().copied().map(Prerequisite::step).collect();
            format!("on that standby, {}, and reload its configuration", steps.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the settings that `pg_basebackup --write-recovery-conf` leaves by default.
    fn new_standby(version: i32) -> StandbySettings {
        StandbySettings {
            version,
            has_logical_wal_level: false,
            has_physical_slot: false,
            has_dbname: Some(false),
            sends_feedback: false,
            synchronizes: false,
        }
    }

    #[test]
    fn wal_level_is_named_first_and_fixed_alone() {
        let unmet = new_standby(170_005).unmet();
        assert_eq!(
            names(&unmet),
            "`wal_level = logical`, `primary_slot_name`, a `dbname` in `primary_conninfo`, \
             `hot_standby_feedback`, `sync_replication_slots`"
        );
        let fix = fix(&unmet);
        assert!(fix.contains("`wal_level = logical` and restart"), "{fix}");
        assert!(!fix.contains("sync_replication_slots"), "{fix}");
    }

    #[test]
    fn version_19_needs_no_wal_level() {
        let fix = fix(&new_standby(190_000).unmet());
        assert!(!fix.contains("wal_level"), "{fix}");
        assert!(fix.contains("`sync_replication_slots = on`"), "{fix}");
    }

    /// A server does not start with an unknown setting in its configuration file.
    #[test]
    fn an_old_server_is_not_given_a_setting_that_it_lacks() {
        let standby = StandbySettings { has_logical_wal_level: true, ..new_standby(160_010) };
        assert_eq!(standby.unmet(), [Prerequisite::Version]);
    }

    #[test]
    fn only_settings_that_are_known_to_be_wrong_are_unmet() {
        let standby = StandbySettings {
            has_logical_wal_level: true,
            has_physical_slot: true,
            has_dbname: None,
            synchronizes: true,
            ..new_standby(180_000)
        };
        assert_eq!(standby.unmet(), [Prerequisite::Feedback]);
    }
}
