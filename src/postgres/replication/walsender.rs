//! What an ordinary connection can tell about the relay's walsender.

use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// Whether the row `activity` of `pg_stat_activity` is a walsender at work. Waits for WAL, the client or a standby have the
/// type `Client`. A role sees this for its own sessions without `pg_monitor`.
pub const IS_BUSY: &str = "(activity.state = 'active' AND coalesce(activity.wait_event_type, '') NOT IN ('Client', 'Activity'))";

/// The first releases of PostgreSQL 15, 16 and 17 that pass concurrent DDL on to the transactions being decoded, without the
/// memory leak of the releases before them.
const INVALIDATION_FIXES: [i32; 3] = [150_014, 160_010, 170_006];

#[derive(Clone, Copy, Debug)]
pub struct WalsenderProbe {
    /// `synchronous_standby_names` matches it.
    pub is_synchronous: bool,
    pub is_busy: bool,
    pub wal_end: Lsn,
    /// `max_slot_wal_keep_size`.
    pub slot_limit: Option<u64>,
}

impl WalsenderProbe {
    /// Reads the activity only if `pid` is given, because that copies the state of every backend.
    pub async fn read(
        session: &SqlSession,
        application_name: &str,
        pid: Option<i32>,
    ) -> Result<Self, Failure> {
        let is_busy = pid.map(|pid| {
            format!("EXISTS (SELECT FROM pg_stat_get_activity({pid}) AS activity WHERE {IS_BUSY})")
        });
        let sql = format!(
            "SELECT current_setting('synchronous_standby_names'), {}, (pg_current_wal_lsn() - '0/0')::bigint,
                    pg_size_bytes(current_setting('max_slot_wal_keep_size'))",
            is_busy.as_deref().unwrap_or("false")
        );
        let row = session.query_one("checking the walsender", &sql, &[]).await?;
        Ok(Self {
            is_synchronous: matching_standby_name(row.get(0), application_name).is_some(),
            is_busy: row.get(1),
            wal_end: Lsn::new(row.get::<_, i64>(2).cast_unsigned()),
            slot_limit: row.get::<_, i64>(3).try_into().ok(),
        })
    }
}

/// Whether `large_transactions: stream` is safe with this `server_version_num`.
pub fn can_stream(version: i32) -> bool {
    !INVALIDATION_FIXES.iter().any(|fixed| fixed / 10_000 == version / 10_000 && version < *fixed)
}

/// The entry of `synchronous_standby_names` that matches a walsender.
pub fn matching_standby_name(setting: &str, application_name: &str) -> Option<String> {
    standby_names(setting)
        .into_iter()
        .find(|name| name == "*" || name.eq_ignore_ascii_case(application_name))
}

/// The names in `a, "B"`, `2 (a, b)`, `FIRST 2 (a, b)` or `ANY 2 (a, b)`.
pub(in crate::postgres) fn standby_names(setting: &str) -> Vec<String> {
    // A quoted name may hold anything; the number and the word before the list may not.
    let in_brackets = setting.split_once('(').filter(|(head, _)| !head.contains('"'));
    list(in_brackets.map_or(setting, |(_, tail)| tail.trim_end().trim_end_matches(')')))
}

/// A list of identifiers: between commas, `"…"` around what is not a plain word, `""` for `"`.
pub(in crate::postgres) fn list(text: &str) -> Vec<String> {
    let mut names = vec![String::new()];
    let mut quoted = false;
    for char in text.chars() {
        match char {
            '"' => quoted = !quoted,
            ',' if !quoted => names.push(String::new()),
            char => names.last_mut().into_iter().for_each(|name| name.push(char)),
        }
    }
    names.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_releases_with_the_invalidation_fixes_can_stream() {
        assert!([150_014, 160_010, 170_006, 180_000].into_iter().all(can_stream));
        assert!(![150_013, 160_000, 170_005].into_iter().any(can_stream));
    }
}
