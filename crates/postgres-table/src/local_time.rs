//! Builds the SQL for `timestamp` columns. They have no time zone, so they may hold the
//! application's local time, whereas the relay's SQL sessions read them as UTC.

use std::time::Duration;

use pgoutbox_outbox::types;
use pgoutbox_postgres_replication::quote::literal;

use super::Table;

/// The largest difference between a local time and UTC.
pub const MAX_UTC_OFFSET: Duration = Duration::from_secs(14 * 3600);

/// Estimates the time zone of the application's sessions. It cannot use the current setting,
/// because the relay sets its own SQL sessions to UTC. It takes the first of these that exists:
///
/// 1. The setting for all roles (`setrole = 0`) in this database, or else in all databases
///    (`setdatabase = 0`).
/// 2. `reset_val`, the zone that this session had at login. It comes last because it may be
///    specific to the relay's role.
const DEFAULT_ZONE_SQL: &str = "\
coalesce(
    (SELECT split_part(setting, '=', 2)
     FROM pg_db_role_setting, unnest(setconfig) AS setting
     WHERE setrole = 0 AND setting ILIKE 'timezone=%'
       AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
     ORDER BY setdatabase DESC LIMIT 1),
    (SELECT reset_val FROM pg_settings WHERE name = 'TimeZone'))";

impl Table {
    /// Whether `column` exists and is a `timestamp` without time zone.
    pub fn lacks_time_zone(&self, column: &str) -> bool {
        self.column(column).is_some_and(|it| it.type_oid == types::TIMESTAMP)
    }

    /// Returns an SQL expression for the name of the time zone in which the application probably
    /// writes `column`, or `None` unless that is a `timestamp` without time zone.
    ///
    /// The zone is the database's, unless the column's default converts to UTC. Such a default is
    /// recognized by a quoted zone name like `'UTC'` or `'Etc/GMT'`.
    pub fn local_zone_sql(&self, column: &str) -> Option<String> {
        if !self.lacks_time_zone(column) {
            return None;
        }
        let converts_to_utc = format!(
            "EXISTS (SELECT FROM pg_attribute JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
                     WHERE attrelid = {}::oid AND attname = {} AND pg_get_expr(adbin, adrelid) ~* {})",
            self.oid,
            literal(column),
            literal("'(etc/)?(utc|gmt)'")
        );
        Some(format!("CASE WHEN {converts_to_utc} THEN 'UTC' ELSE {DEFAULT_ZONE_SQL} END"))
    }
}
