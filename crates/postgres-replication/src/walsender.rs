//! Inspects the relay's walsender, and the settings that affect it, through an ordinary SQL
//! session.
//!
//! It finds out what the walsender is doing, and whether the server would treat the relay as a
//! synchronous standby.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use tokio_postgres::Row;

/// The first `server_version_num` in which the default `wal_level = replica` suffices, because a
/// logical slot raises the level.
pub const DYNAMIC_WAL_LEVEL_VERSION: i32 = 190_000;

/// An SQL condition that holds while a walsender is decoding. The query must alias its row of
/// `pg_stat_activity` as `activity`.
///
/// A walsender that waits for WAL, its client or a standby has the wait event type `Client`, and
/// `Activity` means that it idles in its main loop. A role can see these columns for its own
/// sessions without `pg_monitor`.
pub const IS_BUSY_SQL: &str = "(activity.state = 'active' AND coalesce(activity.wait_event_type, '') NOT IN ('Client', 'Activity'))";

/// An SQL expression for the time at which the server has started, as text that no setting affects.
/// Two connections get the same value only if they have reached the same server.
pub const SERVER_START_SQL: &str =
    "extract(epoch FROM pg_catalog.pg_postmaster_start_time())::text";

/// The first minor releases of PostgreSQL 15, 16 and 17 that can safely stream a transaction before
/// it commits. Earlier releases have one of two bugs in cache invalidation: they can omit rows
/// after concurrent DDL, or they leak memory.
const FIRST_STREAMING_SAFE_VERSIONS: [i32; 3] = [150_014, 160_010, 170_006];

/// What a walsender is doing, according to its wait event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalsenderActivity {
    /// It is decoding, and may not answer its client meanwhile.
    Busy,
    /// It waits for WAL, a standby or room in its socket, and answers its client meanwhile.
    Waiting,
    /// It cannot exit or release its slot until its last error fits into its socket.
    Exiting,
}

impl WalsenderActivity {
    /// Returns an SQL expression for the text that [`Self::parse`] reads. It is NULL if the process
    /// has ended, or if the role may not see its state.
    ///
    /// A walsender sends its stream without blocking, and waits for room in `WalSenderWriteData`.
    /// Only a message such as an error is sent by a blocking write, which shows as `ClientWrite`.
    fn sql(pid: i32) -> String {
        format!(
            "(SELECT CASE WHEN activity.wait_event = 'ClientWrite' THEN 'exiting'
                          WHEN activity.wait_event_type IN ('Client', 'Activity') THEN 'waiting'
                          WHEN {IS_BUSY_SQL} THEN 'busy' END
              FROM pg_stat_get_activity({pid}) AS activity)"
        )
    }

    fn parse(text: &str) -> Option<Self> {
        match text {
            "busy" => Some(Self::Busy),
            "waiting" => Some(Self::Waiting),
            "exiting" => Some(Self::Exiting),
            _ => None,
        }
    }
}

/// One sample of the walsender's state and of the server's WAL.
#[derive(Clone, Debug)]
pub struct WalsenderSample {
    /// Whether `synchronous_standby_names` matches the relay's application name.
    pub is_synchronous: bool,
    /// The text of the current snapshot, or `None` if `synchronous_standby_names` is empty.
    pub snapshot: Option<String>,
    /// The value of [`SERVER_START_SQL`].
    pub server_start: String,
    /// This is `None` if no process ID was given, or if the server does not show the activity.
    pub activity: Option<WalsenderActivity>,
    pub wal_end: Lsn,
    /// `max_slot_wal_keep_size` in bytes, or `None` if it is unlimited.
    pub slot_limit: Option<u64>,
    /// By how many snapshot files a slot may lag before Neon drops it. `None` on other servers, or
    /// if it is unlimited.
    pub max_snapshot_files: Option<u32>,
}

impl WalsenderSample {
    /// Takes a sample. `pid` is as in [`Self::columns_sql`].
    pub async fn read(
        session: &SqlSession,
        application_name: &str,
        pid: Option<i32>,
    ) -> Result<Self, Failure> {
        let sql = format!("SELECT {}", Self::columns_sql(pid));
        let row = session.query_one("checking the walsender", &sql, &[]).await?;
        Ok(Self::from_row(&row, application_name))
    }

    /// Returns the select list of a sample. It reads the walsender's activity only if its `pid` is
    /// given, because the server copies the state of every backend to answer that.
    pub fn columns_sql(pid: Option<i32>) -> String {
        let activity = pid.map(WalsenderActivity::sql);
        format!(
            "current_setting('synchronous_standby_names'), {}, (pg_current_wal_lsn() - '0/0')::bigint,
             pg_size_bytes(current_setting('max_slot_wal_keep_size')),
             current_setting('neon.logical_replication_max_snap_files', true),
             CASE WHEN current_setting('synchronous_standby_names') <> '' THEN pg_current_snapshot()::text END,
             {SERVER_START_SQL}",
            activity.as_deref().unwrap_or("NULL::text")
        )
    }

    /// Reads a row that begins with [`Self::columns_sql`].
    pub fn from_row(row: &Row, application_name: &str) -> Self {
        Self {
            is_synchronous: matching_standby_name(row.get(0), application_name).is_some(),
            snapshot: row.get(5),
            server_start: row.get(6),
            activity: row.get::<_, Option<&str>>(1).and_then(WalsenderActivity::parse),
            wal_end: Lsn::new(row.get::<_, i64>(2).cast_unsigned()),
            // The value -1, which means unlimited, fails the conversion and becomes `None`.
            slot_limit: row.get::<_, i64>(3).try_into().ok(),
            max_snapshot_files: row.get::<_, Option<&str>>(4).and_then(|text| text.parse().ok()),
        }
    }
}

/// Whether `large_transactions: stream` is safe with this `server_version_num`.
pub fn can_stream_large_transactions(version: i32) -> bool {
    let major = |version_number: i32| version_number / 10_000;
    let lacks_fix = FIRST_STREAMING_SAFE_VERSIONS
        .iter()
        .any(|&fixed| major(fixed) == major(version) && version < fixed);
    !lacks_fix
}

/// Returns the entry of `setting`, the value of `synchronous_standby_names`, that matches
/// `application_name`.
pub fn matching_standby_name(setting: &str, application_name: &str) -> Option<String> {
    standby_names(setting)
        .into_iter()
        .find(|name| name == "*" || name.eq_ignore_ascii_case(application_name))
}

/// Parses the names in `synchronous_standby_names`: `a, "B"`, `2 (a, b)`, `FIRST 2 (a, b)` or `ANY
/// 2 (a, b)`.
pub fn standby_names(setting: &str) -> Vec<String> {
    // A parenthesis opens the list only if no quote precedes it. Otherwise, it is part of a quoted
    // name.
    let names = match setting.split_once('(') {
        Some((head, tail)) if !head.contains('"') => tail.trim_end().trim_end_matches(')'),
        _ => setting,
    };
    parse_identifier_list(names)
}

/// Splits a comma-separated list of identifiers as PostgreSQL does, which folds an unquoted name to
/// lower case. Within quotes, a comma is literal and `""` is one quote.
pub fn parse_identifier_list(text: &str) -> Vec<String> {
    let mut names = vec![String::new()];
    let mut quoted = false;
    let mut chars = text.chars().peekable();
    while let Some(char) = chars.next() {
        let is_escaped_quote = quoted && char == '"' && chars.next_if_eq(&'"').is_some();
        match char {
            '"' if !is_escaped_quote => quoted = !quoted,
            ',' if !quoted => names.push(String::new()),
            char => {
                if let Some(name) = names.last_mut() {
                    name.push(if quoted { char } else { char.to_ascii_lowercase() });
                }
            }
        }
    }
    names.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubled_quote_is_part_of_a_quoted_name() {
        assert_eq!(parse_identifier_list(r#""a""b", "", "c"",d""#), ["a\"b", "c\",d"]);
    }

    #[test]
    fn only_unquoted_names_are_folded_to_lower_case() {
        assert_eq!(parse_identifier_list(r#"Standby, "Standby""#), ["standby", "Standby"]);
    }

    #[test]
    fn only_releases_with_the_invalidation_fixes_can_stream() {
        assert!(
            [150_014, 160_010, 170_006, 180_000].into_iter().all(can_stream_large_transactions)
        );
        assert!(![150_013, 160_000, 170_005].into_iter().any(can_stream_large_transactions));
    }
}
