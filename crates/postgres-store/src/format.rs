//! Checks that this binary can run on a relay's stored state (docs/upgrading.md).
//!
//! | Format | Content of `pgoutbox.relay` |
//! |---|---|
//! | 0 | One row per relay, which records only that its slot existed |
//! | 1 | Further columns in that row, with the relay's progress |
//! | 2 | The same columns, and a second row, `<slot>/state`, with the progress of each table as JSON |
//!
//! Format 0 needs `init`, because only an administrator can add the columns. The relay converts
//! format 1 itself, and refuses a format that is newer than its own. The version belongs to the
//! relay's row: relays that share a database are upgraded independently.

use pgoutbox_postgres_client::{HasSqlState as _, SqlSession, SqlState};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use crate::schema::{RELAY_COLUMNS, TableState, table_state};

/// The newest format that this binary can read.
pub(super) const NEWEST_FORMAT: u32 = 2;

/// Creates the schema and the relay's tables, or adds what tables of an earlier release lack.
pub const CREATE_TABLES_SQL: &str = concat!(
    include_str!("../../../migrations/0002_relay.sql"),
    include_str!("../../../migrations/0005_parked.sql"),
    include_str!("../../../migrations/0010_format.sql")
);

/// Adds the column `format`, which holds the version, and the unused `probe_epoch`. Formats 1 and 2
/// work without them.
pub const ADD_VERSION_SQL: &str = include_str!("../../../migrations/0010_format.sql");

/// Selects the format of each row of the relay `$1`. The relay row has it in the column `format`,
/// and the state row in the JSON of the column `polled`. Rows are converted to JSON, because older
/// formats lack those columns.
const ROW_FORMATS_SQL: &str = "\
SELECT CASE WHEN slot = $1 THEN coalesce((state ->> 'format')::integer, 1)
            ELSE coalesce(((state ->> 'polled')::json ->> 'version')::integer, 1) END AS format
FROM pgoutbox.relay, to_jsonb(relay) AS state
WHERE slot IN ($1, $1 || '/state')";

/// Fails if the state of the relay `slot` is newer than this binary supports. A missing or
/// unreadable table passes.
#[boxed]
pub async fn refuse_newer(session: &SqlSession, slot: &str) -> Result<(), Failure> {
    #[derive(Deserialize)]
    struct Row {
        format: u32,
    }
    if table_state(session, "relay", /* required_columns */ &[]).await? == TableState::Missing {
        return Ok(());
    }
    let rows: Vec<Row> =
        match session.read("reading the state format", ROW_FORMATS_SQL, &[&slot]).await {
            // The caller cannot use the state either, and reports the missing privilege with its
            // fix.
            Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => Vec::new(),
            rows => rows?,
        };
    rows.iter().try_for_each(|row| require_supported(slot, row.format))
}

/// Like [`refuse_newer`], but also fails if `pgoutbox.relay` [needs a migration](needs_migration).
#[boxed]
pub async fn require_current(session: &SqlSession, slot: &str) -> Result<(), Failure> {
    refuse_newer(session, slot).await?;
    if !needs_migration(session).await? {
        return Ok(());
    }
    Err(Failure::fixable("table `pgoutbox.relay` was created by an earlier release")
        .fix(format!("`{INIT} --url ADMIN` as an administrator")))
}

/// Whether `pgoutbox.relay` exists, but lacks columns that `init` must add.
#[boxed]
pub async fn needs_migration(session: &SqlSession) -> Result<bool, Failure> {
    let state = table_state(session, "relay", RELAY_COLUMNS).await?;
    Ok(matches!(state, TableState::LacksColumns(_)))
}

/// Whether `pgoutbox.relay` has both columns that [`ADD_VERSION_SQL`] adds.
#[boxed]
pub async fn has_version_column(session: &SqlSession) -> Result<bool, Failure> {
    Ok(table_state(session, "relay", &["format", "probe_epoch"]).await? == TableState::Ready)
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
