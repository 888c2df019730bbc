//! Describes the releases that the upgrade tests start from, and which features each one has.
//!
//! These are the releases, oldest first. Each keeps the features of the earlier ones.
//!
//! | Commit | Adds |
//! |---|---|
//! | `08730b5` | Streaming, with state format 0 |
//! | `a9d4912`, `2892459` | Parking, polling and resends, with state format 1 |
//! | `c3383a2` | State format 2 |
//! | `536c7c07` | Receipts |
//! | `c7366a4d` | Scheduled events |
//! | `3f6b1437` | Incomplete keys |
//! | `d0cc09b1` | Pauses and the column history |
//! | `f3683194` | The list of instances |
//! | `fa2b59475` | Fixtures with a schedule table, with shards and for Cassandra |
//! | `971bd4f87` | Directories of relays, the token, the salt, held tables, waits for a grant and erased events |
//!
//! Commit hashes have no order, so the methods express "later than release X" as "has the feature
//! that X added, but is not X".

use std::env;
use std::path::PathBuf;

use crate::common::REPOSITORY;

/// A release, identified by its commit hash in `tests/upgrade/releases.txt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Release(pub(super) &'static str);

/// How the relay reads the outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Wal,
    Polling,
}

impl Release {
    /// The first release, which supports neither parking, polling nor resends.
    pub(super) const FIRST: Self = Self("08730b5");
    const FIRST_WITH_RECEIPTS: Self = Self("536c7c07");
    const FIRST_WITH_SCHEDULE: Self = Self("c7366a4d");
    const LAST_WITHOUT_PAUSE: Self = Self("3f6b1437");
    const LAST_WITHOUT_INSTANCE_LIST: Self = Self("d0cc09b1");
    const LAST_WITHOUT_FULL_FIXTURES: Self = Self("f3683194");
    const LAST_WITHOUT_MEMBERS: Self = Self("fa2b59475");

    /// Returns all releases, oldest first.
    fn all() -> impl DoubleEndedIterator<Item = Self> {
        include_str!("../../../upgrade/releases.txt").lines().map(Self)
    }

    /// Returns the latest release, which is the only one that must run beside the current binary.
    pub(super) fn previous() -> Self {
        Self::all().next_back().unwrap()
    }

    /// Returns the release whose fixtures `dev/test-upgrade record` rewrites.
    pub(super) fn selected_for_recording() -> Self {
        let commit = env::var("PGOUTBOX_RELEASE").expect("run `dev/test-upgrade record`");
        Self::all().find(|release| release.0 == commit).expect("the commit is not a release")
    }

    /// Returns the releases that support `mode`, oldest first.
    pub(super) fn all_supporting(mode: Mode) -> impl Iterator<Item = Self> {
        Self::all().filter(move |release| release.supports(mode))
    }

    /// Returns the releases for which [`Self::has_full_fixtures`] holds, oldest first.
    pub(super) fn all_with_full_fixtures() -> impl Iterator<Item = Self> {
        Self::all().filter(|release| release.has_full_fixtures())
    }

    /// Returns the releases for which [`Self::has_members`] holds, oldest first.
    pub(super) fn all_with_members() -> impl Iterator<Item = Self> {
        Self::all().filter(|release| release.has_members())
    }

    pub(super) fn supports(self, mode: Mode) -> bool {
        mode == Mode::Wal || self != Self::FIRST
    }

    pub(super) fn parks_and_resends(self) -> bool {
        self != Self::FIRST
    }

    pub(super) fn has_receipts(self) -> bool {
        !["08730b5", "a9d4912", "2892459", "c3383a2"].contains(&self.0)
    }

    fn has_schedule(self) -> bool {
        self.has_receipts() && self != Self::FIRST_WITH_RECEIPTS
    }

    /// Returns whether the release stores incomplete keys and parks dead letters.
    pub(super) fn has_incomplete_keys(self) -> bool {
        self.has_schedule() && self != Self::FIRST_WITH_SCHEDULE
    }

    pub(super) fn has_pauses(self) -> bool {
        self.has_incomplete_keys() && self != Self::LAST_WITHOUT_PAUSE
    }

    /// Returns whether the release follows renamed columns, which came in the same release as
    /// pauses.
    pub(super) fn has_column_history(self) -> bool {
        self.has_pauses()
    }

    /// Returns whether the release's fixtures have a schedule table, and whether it has further
    /// fixtures with shards and for Cassandra.
    pub(super) fn has_full_fixtures(self) -> bool {
        let earlier = [Self::LAST_WITHOUT_INSTANCE_LIST, Self::LAST_WITHOUT_FULL_FIXTURES];
        self.has_pauses() && !earlier.contains(&self)
    }

    /// Returns whether the release can run a directory of relays, and has a fixture of a member.
    pub(super) fn has_members(self) -> bool {
        self.has_full_fixtures() && self != Self::LAST_WITHOUT_MEMBERS
    }

    /// Returns whether the release generates an HTTP token, which came in the same release as
    /// members.
    pub(super) fn has_token(self) -> bool {
        self.has_members()
    }

    /// Returns whether the release can erase events, which came in the same release as members.
    pub(super) fn has_erasure(self) -> bool {
        self.has_members()
    }

    /// Returns the path of the release's binary, which `dev/test-upgrade` builds.
    pub(super) fn binary(self) -> PathBuf {
        let directory = env::var_os("PGOUTBOX_RELEASES");
        PathBuf::from(directory.expect("PGOUTBOX_RELEASES is not set: run `make test-upgrade`"))
            .join(self.0)
    }

    /// Returns the path of the release's fixture whose name ends with `suffix`, such as `wal.sql`.
    pub(super) fn fixture_path(self, suffix: &str) -> String {
        format!("{REPOSITORY}/tests/upgrade/{}-{suffix}", self.0)
    }
}

impl Mode {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Wal => "wal",
            Self::Polling => "polling",
        }
    }
}
