//! Implements libpq's `target_session_attrs`, which says what role a server must have. A connection
//! skips the servers in its host list that have another role.

use pgoutbox_primitives::failure::Failure;

/// Returns two text columns: whether the server is a standby (`true`), and whether it is read-only
/// by default (`on`).
pub const SERVER_ROLE_SQL: &str = "\
SELECT pg_catalog.pg_is_in_recovery()::text, pg_catalog.current_setting('default_transaction_read_only')";

/// libpq's `target_session_attrs` (PostgreSQL manual, "Parameter Key Words").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredRole {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    /// A standby if there is one, or else any server.
    PreferStandby,
}

impl RequiredRole {
    const ALL: [Self; 6] = [
        Self::Any,
        Self::ReadWrite,
        Self::ReadOnly,
        Self::Primary,
        Self::Standby,
        Self::PreferStandby,
    ];

    /// Returns the value for a connection string that sets none. Among several servers, the relay
    /// needs the primary, because it cannot write its state on a standby.
    pub(super) const fn default_for(has_several_hosts: bool) -> Self {
        if has_several_hosts { Self::Primary } else { Self::Any }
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
        Self::ALL.into_iter().find(|required_role| required_role.name() == value).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            Failure::configuration(format!("`target_session_attrs` must be one of {names}"))
        })
    }

    /// Returns whether a server with these properties has the required role. `PreferStandby`
    /// accepts any server here. The module `servers` implements the preference, by first trying
    /// each server with `Standby`.
    pub(super) const fn accepts(self, is_standby: bool, is_read_only: bool) -> bool {
        match self {
            Self::Any | Self::PreferStandby => true,
            Self::ReadWrite => !is_standby && !is_read_only,
            Self::ReadOnly => is_standby || is_read_only,
            Self::Primary => !is_standby,
            Self::Standby => is_standby,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_accepts_what_libpq_accepts() {
        // Each case says whether the value accepts a writable primary, a read-only primary and a
        // standby.
        for (required_role, accepted) in [
            ("any", [true, true, true]),
            ("read-write", [true, false, false]),
            ("read-only", [false, true, true]),
            ("primary", [true, true, false]),
            ("standby", [false, false, true]),
            ("prefer-standby", [true, true, true]),
        ] {
            let required_role = RequiredRole::parse(required_role).unwrap();
            let servers = [(false, false), (false, true), (true, true)];
            assert_eq!(
                servers
                    .map(|(is_standby, is_read_only)| required_role
                        .accepts(is_standby, is_read_only)),
                accepted
            );
        }
    }
}
