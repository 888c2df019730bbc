//! Which of several servers will do.

use crate::failure::Failure;

/// Answers whether a server will do, as text: whether it is in recovery, and whether sessions only read.
pub const ROLE: &str = "\
SELECT pg_catalog.pg_is_in_recovery()::text, pg_catalog.current_setting('default_transaction_read_only')";

/// libpq's `target_session_attrs` (PostgreSQL manual, "Parameter Key Words").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionTarget {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    /// A standby if there is one, or else any server.
    PreferStandby,
}

impl SessionTarget {
    const ALL: [Self; 6] = [
        Self::Any,
        Self::ReadWrite,
        Self::ReadOnly,
        Self::Primary,
        Self::Standby,
        Self::PreferStandby,
    ];

    /// Where nothing else is said. Of several servers the relay needs the primary: a standby refuses its marker.
    pub(super) const fn usual(has_others: bool) -> Self {
        if has_others { Self::Primary } else { Self::Any }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Any => "any",
            Self::ReadWrite => "read-write",
            Self::ReadOnly => "read-only",
            Self::Primary => "primary",
            Self::Standby => "standby",
            Self::PreferStandby => "prefer-standby",
        }
    }

    pub(super) fn parse(value: &str) -> Result<Self, Failure> {
        Self::ALL.into_iter().find(|target| target.name() == value).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            Failure::configuration(format!("`target_session_attrs` must be one of {names}"))
        })
    }

    pub(super) const fn accepts(self, is_standby: bool, only_reads: bool) -> bool {
        match self {
            Self::Any | Self::PreferStandby => true,
            Self::ReadWrite => !is_standby && !only_reads,
            Self::ReadOnly => is_standby || only_reads,
            Self::Primary => !is_standby,
            Self::Standby => is_standby,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_target_accepts_what_libpq_accepts() {
        // A primary, one that only reads, a standby.
        for (target, accepted) in [
            ("any", [true, true, true]),
            ("read-write", [true, false, false]),
            ("read-only", [false, true, true]),
            ("primary", [true, true, false]),
            ("standby", [false, false, true]),
            ("prefer-standby", [true, true, true]),
        ] {
            let target = SessionTarget::parse(target).unwrap();
            let found = [(false, false), (false, true), (true, true)];
            assert_eq!(found.map(|(standby, reads)| target.accepts(standby, reads)), accepted);
        }
    }
}
