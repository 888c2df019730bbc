//! Defines the timeouts and planner settings that a caller of `SqlSession` can give a statement.
//!
//! A session derives both the server's settings and its own deadline from one [`Limits`], so the
//! client never times out on a statement that the server still allows to run.

use std::time::Duration;

/// The server stores a timeout as a signed 32-bit number of milliseconds. This is a round number
/// within that range.
const MAX_TIMEOUT_MILLIS: u32 = 2_000_000_000;

/// The settings that a statement overrides. It inherits all others from its open transaction or
/// its session. As in PostgreSQL, a timeout of zero means that there is none.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    statement_millis: Option<u32>,
    lock_millis: Option<u32>,
    idle_in_transaction_millis: Option<u32>,
    /// The `statement_timeout` to which the SQL text itself switches partway through. See
    /// [`Limits::followed_by`].
    later_statement_millis: Option<u32>,
    /// The settings to apply, with one bit for each [`QuerySetting`].
    setting_bits: u16,
}

/// A planner, memory or row security setting, together with the value that a statement needs.
#[derive(Clone, Copy, Debug)]
pub enum QuerySetting {
    /// Makes the statement fail if a policy would hide rows from it.
    NoRowSecurity,
    NoSeqScan,
    NoIndexScan,
    NoBitmapScan,
    NoSort,
    NoNestedLoop,
    NoParallelWorkers,
    TidScan,
    PartitionPruning,
    GenericPlan,
    /// Lets the statement sort and buffer a page, or a list of row locations, without a temporary
    /// file. The server allocates only what those rows need.
    PageMemory,
}

const ASSIGNMENTS: [(QuerySetting, &str); 11] = [
    (QuerySetting::NoRowSecurity, "row_security = off"),
    (QuerySetting::NoSeqScan, "enable_seqscan = off"),
    (QuerySetting::NoIndexScan, "enable_indexscan = off"),
    (QuerySetting::NoBitmapScan, "enable_bitmapscan = off"),
    (QuerySetting::NoNestedLoop, "enable_nestloop = off"),
    (QuerySetting::NoSort, "enable_sort = off"),
    (QuerySetting::NoParallelWorkers, "max_parallel_workers_per_gather = 0"),
    (QuerySetting::TidScan, "enable_tidscan = on"),
    (QuerySetting::PartitionPruning, "enable_partition_pruning = on"),
    (QuerySetting::PageMemory, "work_mem = '64MB'"),
    (QuerySetting::GenericPlan, "plan_cache_mode = force_generic_plan"),
];

impl QuerySetting {
    const fn bit(self) -> u16 {
        1 << (self as u16)
    }
}

impl Limits {
    /// The limits that override nothing.
    pub const INHERITED: Self = Self {
        statement_millis: None,
        lock_millis: None,
        idle_in_transaction_millis: None,
        later_statement_millis: None,
        setting_bits: 0,
    };

    /// The limits for a statement that must use an index, if there is one, instead of reading a
    /// whole table.
    pub const LOOKUP: Self = Self::INHERITED
        .with(QuerySetting::NoRowSecurity)
        .with(QuerySetting::NoSeqScan)
        .with_statement(Duration::from_secs(30));

    /// The limits for reading one page of rows. The lock timeout is short, so that one locked table
    /// does not delay the others.
    pub const PAGE: Self =
        Self::LOOKUP.with(QuerySetting::PageMemory).with_lock(Duration::from_millis(100));

    /// The limits for a statement that may read a whole table.
    pub const SCAN: Self = Self::INHERITED
        .with(QuerySetting::NoRowSecurity)
        .with_statement(Duration::from_secs(10 * 60))
        .with_lock(Duration::from_millis(200));

    /// The limits for a count that is not worth a long wait.
    pub const COUNT: Self = Self::SCAN.with_statement(Duration::from_secs(5));

    /// Sets `statement_timeout`.
    pub const fn with_statement(self, timeout: Duration) -> Self {
        Self { statement_millis: Some(clamped_millis(timeout)), ..self }
    }

    /// Sets `lock_timeout`.
    pub const fn with_lock(self, timeout: Duration) -> Self {
        Self { lock_millis: Some(clamped_millis(timeout)), ..self }
    }

    /// Sets `idle_in_transaction_session_timeout`.
    pub const fn with_idle_in_transaction(self, timeout: Duration) -> Self {
        Self { idle_in_transaction_millis: Some(clamped_millis(timeout)), ..self }
    }

    pub const fn with(self, setting: QuerySetting) -> Self {
        Self { setting_bits: self.setting_bits | setting.bit(), ..self }
    }

    /// Extends the client's deadline for a string of several statements, which starts under `self`
    /// and switches to `later` partway through. The client then waits for the longer of the two
    /// statement timeouts.
    ///
    /// This does not send `later` to the server. The caller must put `later.local_sql()` into the
    /// string where the switch belongs.
    pub const fn followed_by(self, later: Self) -> Self {
        Self { later_statement_millis: later.statement_millis, ..self }
    }

    /// The statements that apply the limits until the transaction ends.
    pub fn local_sql(self) -> String {
        self.assignments("SET LOCAL")
    }

    /// The statements that apply the limits until the connection closes.
    pub fn session_sql(self) -> String {
        self.assignments("SET")
    }

    /// Returns the timeouts from [`Self::with_statement`] and [`Self::followed_by`], where set. The
    /// client's deadline must allow for the longest.
    pub(super) fn statement_timeouts(self) -> impl Iterator<Item = Duration> {
        let timeouts = self.statement_millis.into_iter().chain(self.later_statement_millis);
        timeouts.map(|millis| Duration::from_millis(u64::from(millis)))
    }

    /// Returns one statement for each overridden setting. `command` is `SET` or `SET LOCAL`.
    fn assignments(self, command: &str) -> String {
        let mut sql = String::new();
        for (setting, assignment) in ASSIGNMENTS {
            if self.setting_bits & setting.bit() != 0 {
                sql.push_str(&format!("{command} {assignment}; "));
            }
        }

        let timeouts = [
            ("statement_timeout", self.statement_millis),
            ("lock_timeout", self.lock_millis),
            ("idle_in_transaction_session_timeout", self.idle_in_transaction_millis),
        ];
        for (name, millis) in timeouts {
            if let Some(millis) = millis {
                sql.push_str(&format!("{command} {name} = {millis}; "));
            }
        }
        sql
    }
}

const fn clamped_millis(timeout: Duration) -> u32 {
    let millis = timeout.as_millis();
    if millis > MAX_TIMEOUT_MILLIS as u128 { MAX_TIMEOUT_MILLIS } else { millis as u32 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_overridden_settings_are_sent() {
        assert_eq!(Limits::INHERITED.followed_by(Limits::SCAN).local_sql(), "");
        assert_eq!(
            Limits::COUNT.local_sql(),
            "SET LOCAL row_security = off; SET LOCAL statement_timeout = 5000; SET LOCAL lock_timeout = 200; "
        );
        assert_eq!(
            Limits::LOOKUP.local_sql(),
            "SET LOCAL row_security = off; SET LOCAL enable_seqscan = off; SET LOCAL statement_timeout = 30000; "
        );
    }

    #[test]
    fn a_timeout_stays_within_the_range_of_the_server() {
        let limits = Limits::INHERITED.with_statement(Duration::MAX).with_lock(Duration::ZERO);
        assert_eq!(
            limits.session_sql(),
            "SET statement_timeout = 2000000000; SET lock_timeout = 0; "
        );
    }
}
