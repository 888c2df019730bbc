//! The two requests of one round: a probe that writes nothing, and the move of one batch.

use std::time::Duration;

use tokio_postgres::SimpleQueryRow;

use super::status::BY_INDEX;
use super::table::{ScheduleTable, block};
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// As in [`BY_INDEX`].
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Each retry takes a subtransaction, and half of those are left for the other rows.
const MAX_RETRIES: &str = "25";

const SELECT: &str = include_str!("select.sql");
const MOVE: &str = include_str!("move.sql");
const PROBE: &str = "SELECT coalesce(($due_rows$ LIMIT 1), ($retried_rows$ LIMIT 1)) IS NOT NULL, $recent$, $elapsed$";

/// Expanded in this order, so each may use the later ones.
const FRAGMENTS: [(&str, &str); 5] = [
    ("$due_rows$", "SELECT ctid FROM $schedule$ WHERE error IS NULL AND (deliver_at, schedule_id) >= ($start$) AND deliver_at <= now()
        ORDER BY deliver_at, schedule_id"),
    ("$retried_rows$", "SELECT ctid FROM $schedule$ WHERE error IS NOT NULL AND schedule_retry_at <= now() AND deliver_at <= now() ORDER BY schedule_retry_at"),
    ("$recent$", "pg_catalog.format('%L, 0', $lookback$)"),
    // Every scan covers these rows again, because a row that is due now commits a little later.
    ("$lookback$", "now() - interval '5 s'"),
    ("$elapsed$", "extract(epoch FROM clock_timestamp() - now())"),
];

pub(super) struct MoveRound<'a> {
    pub(super) table: &'a ScheduleTable,
    /// From [`super::cursor::ScanCursor`].
    pub(super) start: &'a str,
    pub(super) batch: u64,
    pub(super) skips_locked: bool,
    pub(super) includes_retries: bool,
}

#[derive(Debug)]
pub(super) struct RoundOutcome {
    /// Where the next scan may start. `None` if another relay was moving rows.
    pub(super) position: Option<String>,
    /// The server's time for finding the rows.
    pub(super) scan_time: Duration,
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
}

impl MoveRound<'_> {
    pub(super) async fn run(&self, session: &SqlSession) -> Result<RoundOutcome, Failure> {
        let doing = format!("moving scheduled events from `{}`", self.table.name);
        let probed = session.texts(&doing, &format!("{BY_INDEX} {}", self.sql(PROBE))).await?;
        let [is_due, position, probe_time] = values(&probed);
        if is_due != "t" {
            let (position, scan_time) = (Some(position.to_owned()), duration(probe_time));
            return Ok(RoundOutcome { position, scan_time, batch: None });
        }
        let moved = session.texts(&doing, &self.move_sql()).await?;
        let [position, scan_time, rows, deferred, recovered, set_aside, total_time] =
            values(&moved);
        Ok(RoundOutcome {
            position: (!position.is_empty()).then(|| position.to_owned()),
            scan_time: duration(probe_time) + duration(scan_time),
            batch: Some(MovedBatch {
                rows: rows.parse().unwrap_or(0),
                time: duration(total_time).saturating_sub(duration(scan_time)),
                has_deferred: deferred == "on",
                has_recovered: recovered == "on",
                has_set_aside: set_aside == "on",
            }),
        })
    }

    /// One transaction. Its lock timeout is below `deadlock_timeout`, so the relay yields in a deadlock. The scan has its own
    /// statement timeout, because a smaller batch would not make it faster.
    fn move_sql(&self) -> String {
        format!(
            "SET LOCAL lock_timeout = '100ms'; SET LOCAL statement_timeout = {}; SET LOCAL client_min_messages = error;
             SET LOCAL pgoutbox.due = '{{}}'; SET LOCAL pgoutbox.retried = '{{}}'; SET LOCAL pgoutbox.position = '';
             SET LOCAL pgoutbox.scanned = 0; SET LOCAL pgoutbox.moved = 0; SET LOCAL pgoutbox.deferred = off;
             SET LOCAL pgoutbox.recovered = off; SET LOCAL pgoutbox.set_aside = off;
             {} SET LOCAL statement_timeout = '{}'; {}
             SELECT current_setting('pgoutbox.position'), current_setting('pgoutbox.scanned'), current_setting('pgoutbox.moved'),
                    current_setting('pgoutbox.deferred'), current_setting('pgoutbox.recovered'), current_setting('pgoutbox.set_aside'), {}",
            SCAN_TIMEOUT.as_millis(),
            block(&self.sql(SELECT)),
            if self.batch > 1 { "800ms" } else { "10s" },
            block(&self.sql(MOVE)),
            self.sql("$elapsed$"),
        )
    }

    fn sql(&self, template: &str) -> String {
        let template =
            FRAGMENTS.iter().fold(template.to_owned(), |sql, (name, text)| sql.replace(name, text));
        self.table.sql(
            &template
                .replace("$start$", self.start)
                .replace("$limit$", &self.batch.to_string())
                .replace("$retries$", if self.includes_retries { MAX_RETRIES } else { "0" })
                .replace("$skips_locked$", &self.skips_locked.to_string()),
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
