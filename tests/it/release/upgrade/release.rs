//! The released commits, and the features that each one had.

use std::env;
use std::path::PathBuf;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Release(pub(super) &'static str);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Wal,
    Polling,
}

impl Release {
    /// Had no parked events, polling or resend.
    pub(super) const FIRST: Self = Self("08730b5");

    /// The releases that support a source mode. A commit in `PGOUTBOX_RELEASE` selects only that one.
    pub(super) fn with(mode: Mode) -> impl Iterator<Item = Self> {
        let all = include_str!("../../../upgrade/releases.txt").lines().map(Self);
        let only = env::var("PGOUTBOX_RELEASE").unwrap_or_default();
        let all = all.filter(move |release| only.is_empty() || only == release.0);
        all.filter(move |release| mode == Mode::Wal || *release != Self::FIRST)
    }

    pub(super) fn parks_and_resends(self) -> bool {
        self != Self::FIRST
    }

    pub(super) fn has_receipts(self) -> bool {
        self.supports_format(2) && self.0 != "c3383a2"
    }

    pub(super) fn has_schedule(self) -> bool {
        self.has_receipts() && self.0 != "536c7c07"
    }

    /// Whether it stores incomplete keys, and parks dead letters.
    pub(super) fn has_incomplete_keys(self) -> bool {
        self.has_schedule() && self.0 != "c7366a4d"
    }

    pub(super) fn supports_format(self, format: u32) -> bool {
        format <= self.format()
    }

    /// The state format that it writes.
    pub(super) fn format(self) -> u32 {
        match self.0 {
            "08730b5" => 0,
            "a9d4912" | "2892459" => 1,
            _ => 2,
        }
    }

    pub(super) fn binary(self) -> PathBuf {
        let directory = env::var_os("PGOUTBOX_RELEASES");
        PathBuf::from(directory.expect("PGOUTBOX_RELEASES is not set: run `make test-upgrade`"))
            .join(self.0)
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
