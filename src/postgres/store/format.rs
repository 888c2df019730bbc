//! Detects the format version of a relay's stored state, and rejects one that is too new
//! (docs/upgrading.md).
//!
//! | Format | Content of `pgoutbox.relay` |
//! |---|---|
//! | 0 | One row per relay, which records only that its slot existed |
//! | 1 | Further columns in that row, with the relay's progress |
//! | 2 | The same columns, and a second row, `<slot>/state`, with the progress of each table as JSON |
//!
//! The relay's role usually has no DDL privileges, so a new binary must run on every older format
//! until an administrator runs `init`. The version belongs to the relay's row: relays that share a
//! database are upgraded independently.

use serde::Deserialize;

use crate::postgres::client::{HasSqlState as _, SqlSession, SqlState};
use crate::postgres::store::schema::{TABLES, TableState, table_state};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;

/// The newest format that this binary can read.
pub(super) const NEWEST_FORMAT: u32 = 2;

/// Creates the schema and the relay's tables, or adds what tables of an earlier release lack.
pub const CREATE_TABLES_SQL: &str = concat!(
    include_str!("../../../migrations/0002_relay.sql"),
    include_str!("../../../migrations/0005_parked.sql"),
    include_str!("../../../migrations/0010_format.sql")
);

/// Adds two columns: `format` holds the version, and `probe_epoch` helps to detect a downgrade.
/// Formats 1 and 2 work without them.
pub const ADD_VERSION_SQL: &str = include_str!("../../../migrations/0010_format.sql");

/// Selects a [`VersionedRow`] for each row of the relay `$1`. Rows are converted to JSON, because
/// older formats lack some columns.
///
/// - `format`: the relay row has its version in the column `format`, and the state row in the JSON
///   of the column `polled`.
/// - `awaits_grants`: the relay has not run since the tables were migrated, and lacks the privilege
///   to insert into `pgoutbox.parked`. A run would have raised its `epoch` above 0, or stored
///   progress in `published_to`.
const ROW_VERSIONS_SQL: &str = "\
SELECT CASE WHEN slot = $1 THEN coalesce((state ->> 'format')::integer, 1)
            ELSE coalesce(((state ->> 'polled')::json ->> 'version')::integer, 1) END AS format,
       coalesce(state ->> 'epoch' = '0' AND state ->> 'published_to' IS NULL
                AND NOT has_table_privilege(to_regclass('pgoutbox.parked'), 'INSERT'), false) AS awaits_grants
FROM pgoutbox.relay, to_jsonb(relay) AS state
WHERE slot IN ($1, $1 || '/state')";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StateFormat {
    /// Records only that the slot existed. The relay streams without checkpoints, parking or
    /// retention.
    V0,
    /// All features work. The state has format 1 or 2, or does not exist yet. The relay converts
    /// format 1 without DDL.
    #[default]
    Current,
}

#[derive(Deserialize)]
struct VersionedRow {
    format: u32,
    /// Whether the shared tables were migrated for another relay, but `init` has not yet granted
    /// this relay's role access to them. Until it does, this relay runs as with format 0.
    awaits_grants: bool,
}

impl StateFormat {
    /// Reads the format of the relay with this `slot`. Fails if it is newer than this binary
    /// supports.
    pub async fn read(session: &SqlSession, slot: &str) -> Result<Self, Failure> {
        let awaits_grants =
            read_row_versions(session, slot).await?.iter().any(|it| it.awaits_grants);
        if awaits_grants { Ok(Self::V0) } else { Self::of_table(session).await }
    }

    /// Returns the format that the columns of `pgoutbox.relay` allow.
    pub async fn of_table(session: &SqlSession) -> Result<Self, Failure> {
        // `TABLES` pairs the name of each state table with a list of columns. For `relay`, these
        // are the columns that came after format 0, so the table has that format if it
        // lacks all of them.
        let [(relay_table, added_columns), _parked_table] = TABLES;
        Ok(match table_state(session, relay_table, added_columns).await? {
            TableState::LacksColumns(columns) if columns.len() == added_columns.len() => Self::V0,
            _ => Self::Current,
        })
    }

    /// Fails unless the relay's state is [`StateFormat::Current`].
    pub async fn require_current(session: &SqlSession, slot: &str) -> Result<(), Failure> {
        match Self::read(session, slot).await? {
            Self::V0 => Err(Self::migration_needed()),
            Self::Current => Ok(()),
        }
    }

    /// Whether `pgoutbox.relay` has both columns that [`ADD_VERSION_SQL`] adds.
    pub async fn has_version_column(session: &SqlSession) -> Result<bool, Failure> {
        Ok(table_state(session, "relay", &["format", "probe_epoch"]).await? == TableState::Ready)
    }

    /// Returns a failure that lists what is disabled under [`StateFormat::V0`], with the command
    /// that enables it.
    pub fn migration_needed() -> Failure {
        Failure::fixable(
            "table `pgoutbox.relay` has state format 0: parking, dead letters, polling, status columns, retention, \
             resend, verify and recovery are disabled until it is migrated",
        )
        .fix(format!("as an administrator: `{INIT} --url ADMIN`"))
    }
}

/// Reads the versions of the relay's rows, and fails if one is too new. A missing or unreadable
/// table has no rows.
async fn read_row_versions(session: &SqlSession, slot: &str) -> Result<Vec<VersionedRow>, Failure> {
    if table_state(session, "relay", /* required_columns */ &[]).await? == TableState::Missing {
        return Ok(Vec::new());
    }
    let rows: Vec<VersionedRow> =
        match session.read("reading the state format", ROW_VERSIONS_SQL, &[&slot]).await {
            // The caller cannot use the state either, and reports the missing privilege with its
            // fix.
            Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => Vec::new(),
            rows => rows?,
        };
    rows.iter().try_for_each(|row| require_supported(slot, row.format))?;
    Ok(rows)
}

pub(super) fn require_supported(slot: &str, format: u32) -> Result<(), Failure> {
    if format <= NEWEST_FORMAT {
        return Ok(());
    }
    Err(Failure::definite(format!(
        "slot `{slot}` has state format {format}, but pgoutbox {} supports formats up to {NEWEST_FORMAT}",
        env!("CARGO_PKG_VERSION")
    ))
    .fix("upgrade pgoutbox to the release that wrote this state, or a later one"))
}
