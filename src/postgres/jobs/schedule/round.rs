//! The requests of one round: a probe that writes nothing and, if a row is due, a catalog query and the move of one batch.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::cursor::ScanStart;
use super::status::BY_INDEX;
use super::table::{ScheduleTable, block};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;

/// As in [`BY_INDEX`].
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits while a batch is selected. The lock timeout is below `deadlock_timeout`, so the relay
/// yields in a deadlock.
const SELECT_LIMITS: Limits =
    Limits::INHERITED.with_statement(SCAN_TIMEOUT).with_lock(Duration::from_millis(100));

/// Each retry takes a subtransaction, and half of those are left for the other rows.
const MAX_RETRIES: &str = "25";

const SELECT: &str = include_str!("select.sql");
const MOVE: &str = include_str!("move.sql");
const PROBE: &str = "SELECT coalesce(due[1], ($retried_rows$ ORDER BY schedule_retry_at LIMIT 1)) IS NOT NULL, $first_due$, $elapsed$
    FROM (SELECT ARRAY($due_rows$ ORDER BY deliver_at, schedule_id LIMIT 1) AS due OFFSET 0) AS found";
/// Not part of the probe, which an idle relay repeats four times a second.
const CATALOG: &str = "SELECT $subscription$,
    (SELECT name FROM unnest($keys$) AS name WHERE EXISTS (SELECT FROM pg_attribute WHERE attrelid = $schedule_name$::regclass AND attname = name) LIMIT 1)";

/// Expanded in this order, so each may use the later ones.
const FRAGMENTS: [(&str, &str); 10] = [
    ("$due_rows$", "SELECT ctid FROM $schedule$ AS candidate WHERE error IS NULL AND (deliver_at, schedule_id) >= ($start$) AND deliver_at <= now()"),
    ("$retried_rows$", "SELECT ctid FROM $schedule$ AS candidate WHERE $is_retried$ AND schedule_retry_at <= now()"),
    ("$is_retried$", "error IS NOT NULL AND schedule_retry_at IS NOT NULL AND deliver_at <= now()"),
    ("$is_blocked$", "coalesce((deliver_at, schedule_id) >
        ((blocked -> candidate.$key$::text ->> 0)::timestamptz, (blocked -> candidate.$key$::text ->> 1)::bigint), false)"),
    // Merges maps of blocked keys. Of duplicate keys, the object keeps the last.
    ("$earliest$", "SELECT coalesce(jsonb_object_agg(key, value ORDER BY (value ->> 0)::timestamptz DESC, (value ->> 1)::bigint DESC), '{}') FROM"),
    ("$is_in_range$", "deliver_at <= horizon.deliver_at AND (deliver_at, schedule_id) <= (horizon.deliver_at, horizon.schedule_id)"),
    ("$first_due$", "coalesce((SELECT format('%L, %s', deliver_at, schedule_id) FROM $schedule$ WHERE ctid = due[1] AND deliver_at < $lookback$), $recent$)"),
    ("$recent$", "pg_catalog.format('%L, 0', $lookback$)"),
    // Every scan covers these rows again, because a row that is due now commits a little later.
    ("$lookback$", "now() - interval '5 s'"),
    ("$elapsed$", "extract(epoch FROM clock_timestamp() - now())"),
];

pub(super) struct MoveRound<'a> {
    pub(super) table: &'a ScheduleTable,
    pub(super) start: &'a ScanStart,
    pub(super) batch: u64,
    /// The most overdue rows that the scan visits.
    pub(super) scan_limit: u64,
    pub(super) skips_locked: bool,
    pub(super) includes_retries: bool,
}

#[derive(Debug, Default)]
pub(super) struct RoundOutcome {
    /// Where the next scan may start. `None` if another relay was moving rows.
    pub(super) next: Option<ScanStart>,
    /// The server's time for finding the rows.
    pub(super) scan_time: Duration,
    /// Set if a row is due, but this subscription writes the table. Its publisher moves the rows.
    pub(super) subscription: Option<String>,
    /// `None` if no row was due.
    pub(super) batch: Option<MovedBatch>,
}

#[derive(Debug)]
pub(super) struct MovedBatch {
    pub(super) rows: u64,
    /// The server's time, without the scan.
    pub(super) time: Duration,
    /// A lock has made it defer a row.
    pub(super) has_deferred: bool,
    /// A retry has succeeded.
    pub(super) has_recovered: bool,
    /// A row has failed for the first time.
    pub(super) has_set_aside: bool,
    /// The scan has reached its limit among blocked rows.
    pub(super) is_at_horizon: bool,
}

impl MoveRound<'_> {
    pub(super) async fn run(&self, session: &SqlSession) -> Result<RoundOutcome, Failure> {
        let doing = format!("moving scheduled events from `{}`", self.table.name);
        let probed = session.texts(&doing, BY_INDEX, &self.sql(PROBE, "")).await?;
        let [is_due, position, probe_time] = values(&probed);
        let idle = RoundOutcome { scan_time: duration(probe_time), ..RoundOutcome::default() };
        if is_due != "t" {
            let next = Some(ScanStart { position: position.to_owned(), ..self.start.clone() });
            return Ok(RoundOutcome { next, ..idle });
        }
        let catalog = session.texts(&doing, Limits::INHERITED, &self.sql(CATALOG, "")).await?;
        let [subscription, key] = values(&catalog);
        if !subscription.is_empty() {
            return Ok(RoundOutcome { subscription: Some(subscription.to_owned()), ..idle });
        }
        // Without an aggregate ID, each row is its own key.
        let key = escape_identifier(if key.is_empty() { "schedule_id" } else { key });
        let limits = SELECT_LIMITS.followed_by(self.move_limits());
        let moved = session.texts(&doing, limits, &self.move_sql(&key, position)).await?;
        let [
            position,
            blocked,
            scan_time,
            at_horizon,
            rows,
            deferred,
            recovered,
            set_aside,
            total_time,
        ] = values(&moved);
        Ok(RoundOutcome {
            next: (!position.is_empty()).then(|| self.start.followed_by(position, blocked)),
            subscription: None,
            scan_time: duration(probe_time) + duration(scan_time),
            batch: Some(MovedBatch {
                rows: rows.parse().unwrap_or(0),
                time: duration(total_time).saturating_sub(duration(scan_time)),
                has_deferred: deferred == "on",
                has_recovered: recovered == "on",
                has_set_aside: set_aside == "on",
                is_at_horizon: at_horizon == "on",
            }),
        })
    }

    /// The move has its own statement timeout, because a smaller batch would not make the scan faster.
    fn move_limits(&self) -> Limits {
        let timeout =
            if self.batch > 1 { Duration::from_millis(800) } else { Duration::from_secs(10) };
        Limits::INHERITED.with_statement(timeout)
    }

    /// One transaction that selects a batch and moves it.
    fn move_sql(&self, key: &str, probed: &str) -> String {
        format!(
            "SET LOCAL client_min_messages = error;
             SET LOCAL pgoutbox.due = '{{}}'; SET LOCAL pgoutbox.retried = '{{}}'; SET LOCAL pgoutbox.position = '';
             SET LOCAL pgoutbox.scanned = 0; SET LOCAL pgoutbox.moved = 0; SET LOCAL pgoutbox.deferred = off;
             SET LOCAL pgoutbox.recovered = off; SET LOCAL pgoutbox.set_aside = off; SET LOCAL pgoutbox.is_partial = off;
             SET LOCAL pgoutbox.at_horizon = off; SET LOCAL pgoutbox.blocked = {};
             {} {} {}
             SELECT current_setting('pgoutbox.position'), current_setting('pgoutbox.blocked'), current_setting('pgoutbox.scanned'), current_setting('pgoutbox.at_horizon'),
                    current_setting('pgoutbox.moved'), current_setting('pgoutbox.deferred'), current_setting('pgoutbox.recovered'), current_setting('pgoutbox.set_aside'), {}",
            literal(self.start.blocked_keys.as_deref().unwrap_or("{}")),
            block(&self.sql(&SELECT.replace("$probed$", probed), key)),
            self.move_limits().local_sql(),
            block(&self.sql(MOVE, key)),
            self.sql("$elapsed$", key),
        )
    }

    fn sql(&self, template: &str, key: &str) -> String {
        let template =
            FRAGMENTS.iter().fold(template.to_owned(), |sql, (name, text)| sql.replace(name, text));
        self.table.sql_with_key(
            &template
                .replace("$start$", &self.start.position)
                .replace("$limit$", &self.batch.to_string())
                .replace("$scan_limit$", &self.scan_limit.to_string())
                .replace("$has_more_blocked$", &self.start.blocked_keys.is_none().to_string())
                .replace("$retries$", if self.includes_retries { MAX_RETRIES } else { "0" })
                .replace("$skips_locked$", &self.skips_locked.to_string()),
            key,
        )
    }
}

fn values<const N: usize>(rows: &[SimpleQueryRow]) -> [&str; N] {
    std::array::from_fn(|column| rows.first().and_then(|row| row.get(column)).unwrap_or_default())
}

/// Zero if the server's clock has stepped back.
fn duration(seconds: &str) -> Duration {
    seconds.parse().ok().and_then(|it| Duration::try_from_secs_f64(it).ok()).unwrap_or_default()
}
