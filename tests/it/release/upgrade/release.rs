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

    /// The releases that support a source mode.
    pub(super) fn with(mode: Mode) -> impl Iterator<Item = Self> {
        let all = include_str!("../../../upgrade/releases.txt").lines().map(Self);
        all.filter(move |release| mode == Mode::Wal || *release != Self::FIRST)
    }

    pub(super) fn parks_and_resends(self) -> bool {
        self != Self::FIRST
    }

    pub(super) fn supports_format(self, format: u32) -> bool {
        format <= u32::from(self != Self::FIRST)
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
