//! Runs the SQL of one move of a batch of due rows.
//!
//! A move begins with the read-only query [`FIND_DUE`], which finds out whether a row
//! is due. If one is, catalog queries and the move follow.
//!
//! [`FRAGMENTS`] and [`MoveBatch::sql`] fill in most placeholders. The table supplies its name
//! (`$schedule$`, and `$schedule_name$` as a literal), the possible names of its aggregate ID
//! column (`$keys$`), and a query for the logical replication subscription that writes it
//! (`$subscription$`).

use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::cursor::ScanStart;
use super::table::{INDEX_SCAN_LIMITS, ScheduleTable, do_block};

/// The statement timeout of a scan for due rows. It equals the one in [`INDEX_SCAN_LIMITS`].
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits while a batch is selected. The lock timeout is below `deadlock_timeout`, so the relay
/// yields in a deadlock.
const SELECT_LIMITS: Limits =
    Limits::INHERITED.with_statement(SCAN_TIMEOUT).with_lock(Duration::from_millis(100));

/// How many deferred rows one move retries, as SQL. `move.sql` limits its subtransactions, because
/// more than 64 would slow down every snapshot on the server. Each retried row takes one, and this
/// limit leaves enough for the other rows.
const MAX_RETRIED_ROWS: &str = "25";

/// The SQLSTATE `null_value_not_allowed`, which `select.sql` raises if a migration has destroyed a
/// value of a due row.
const LOST_VALUES: &str = "22004";

/// Finds and locks a batch of due rows.
const SELECT: &str = include_str!("select.sql");
/// Inserts the locked rows into the outbox, and deletes them from the schedule table.
const MOVE: &str = include_str!("move.sql");
/// Returns whether any row or retry is due, the position from which to scan, and the seconds that
/// this query took. The array `due` has the `ctid` of the first due row, if any. `OFFSET 0` keeps
/// the planner from repeating that search for each use.
const FIND_DUE: &str = "SELECT coalesce(due[1], ($retried_rows$ ORDER BY schedule_retry_at LIMIT 1)) IS NOT NULL, $first_due$, $elapsed$
    FROM (SELECT ARRAY($due_rows$ ORDER BY deliver_at, schedule_id LIMIT 1) AS due OFFSET 0) AS found";
/// Returns the subscription that writes the table, and the name of its aggregate ID column. This is
/// separate from [`FIND_DUE`], which an idle relay repeats in every interval.
const CATALOG: &str = "SELECT $subscription$,
    (SELECT name FROM unnest($keys$) AS name WHERE EXISTS (SELECT FROM pg_attribute WHERE attrelid = $schedule_name$::regclass AND attname = name) LIMIT 1)";

/// The placeholders that the statements share, with their SQL. They are expanded in order, so each
/// may use later ones.
const FRAGMENTS: [(&str, &str); 10] = [
    ("$due_rows$", "SELECT ctid FROM $schedule$ AS candidate WHERE error IS NULL AND (deliver_at, schedule_id) >= ($start$) AND deliver_at <= now()"),
    ("$retried_rows$", "SELECT ctid FROM $schedule$ AS candidate WHERE $is_retried$ AND schedule_retry_at <= now()"),
    ("$is_retried$", "error IS NOT NULL AND schedule_retry_at IS NOT NULL AND deliver_at <= now()"),
    // The PL/pgSQL variable `blocked` is a JSON object that maps each blocked key to the position after which its rows must wait.
    ("$is_blocked$", "coalesce((deliver_at, schedule_id) >
        ((blocked -> candidate.$key$::text ->> 0)::timestamptz, (blocked -> candidate.$key$::text ->> 1)::bigint), false)"),
    // This begins a query that merges the entries of several such objects, and keeps each key's earliest position. It sorts the
    // positions in descending order, because `jsonb_object_agg` keeps the last value of a duplicate key.
    ("$earliest$", "SELECT coalesce(jsonb_object_agg(key, value ORDER BY (value ->> 0)::timestamptz DESC, (value ->> 1)::bigint DESC), '{}') FROM"),
    // The variable `horizon` is the last position that the scan may visit.
    ("$is_in_range$", "deliver_at <= horizon.deliver_at AND (deliver_at, schedule_id) <= (horizon.deliver_at, horizon.schedule_id)"),
    // The next scan starts at the first due row (`due[1]`), but no later than the time
    // `$lookback$`.
    ("$first_due$", "coalesce((SELECT format('%L, %s', deliver_at, schedule_id) FROM $schedule$ WHERE ctid = due[1] AND deliver_at < $lookback$), $recent$)"),
    // This is the position at the time `$lookback$`.
    ("$recent$", "pg_catalog.format('%L, 0', $lookback$)"),
    // Every scan covers the last few seconds again, because a row that is due now may commit a
    // little later.
    ("$lookback$", "now() - interval '5 s'"),
    ("$elapsed$", "extract(epoch FROM clock_timestamp() - now())"),
];

/// The parameters of one move.
pub(super) struct MoveBatch<'a> {
    pub(super) table: &'a mut ScheduleTable,
    pub(super) source: &'a PostgresConfig,
    /// Where the scan starts, and which keys are already blocked there.
    pub(super) start: &'a ScanStart,
    /// The most rows to move.
    pub(super) batch_rows: u64,
    /// The limit on how many overdue rows the scan visits.
    pub(super) scan_limit: u64,
    /// Whether a row whose move would wait for a lock is deferred, instead of failing the batch.
    pub(super) skips_locked: bool,
    /// Whether deferred rows are retried.
    pub(super) includes_retries: bool,
}

#[derive(Debug, Default)]
pub(super) struct MoveOutcome {
    /// Where the next scan may start. `None` if another relay was moving rows.
    pub(super) next: Option<ScanStart>,
    /// The server's time for finding the rows.
    pub(super) scan_time: Duration,
    /// The logical replication subscription that writes the table, which is looked up only when a
    /// row is due. If there is one, the table is a replica. This relay then moves nothing,
    /// because the relay of the publishing database does.
    pub(super) subscription: Option<String>,
    /// The result of the move, or `None` if none was attempted.
    pub(super) batch: Option<MovedBatch>,
}

#[derive(Debug)]
pub(super) struct MovedBatch {
    pub(super) rows: u64,
    /// How long the move took on the server, without the scan.
    pub(super) time: Duration,
    /// Whether a row was deferred because of a lock.
    pub(super) has_deferred: bool,
    /// Whether the retry of a deferred row has succeeded.
    pub(super) has_successful_retry: bool,
    /// Whether a row has failed for the first time.
    pub(super) has_new_failure: bool,
    /// Whether the scan reached its row limit before the batch was full, because it had to pass
    /// blocked rows.
    pub(super) hit_scan_limit: bool,
}

impl MoveBatch<'_> {
    pub(super) async fn run(&mut self, session: &SqlSession) -> Result<MoveOutcome, Failure> {
        let operation = format!("moving scheduled events from `{}`", self.table.name);
        // Only the move needs the key column.
        let no_key = "";
        let found = session
            .query_text_rows(&operation, INDEX_SCAN_LIMITS, &self.sql(FIND_DUE, no_key))
            .await?;
        let [is_due, position, find_time] = first_row_values(&found);
        let idle = MoveOutcome { scan_time: parse_seconds(find_time), ..MoveOutcome::default() };
        if is_due != "t" {
            let next = Some(ScanStart { position: position.to_owned(), ..self.start.clone() });
            return Ok(MoveOutcome { next, ..idle });
        }

        self.table.describe_outbox(session, self.source).await?;
        let catalog = session
            .query_text_rows(&operation, Limits::INHERITED, &self.sql(CATALOG, no_key))
            .await?;
        let [subscription, key] = first_row_values(&catalog);
        if !subscription.is_empty() {
            return Ok(MoveOutcome { subscription: Some(subscription.to_owned()), ..idle });
        }

        if let Some(hold) = self.table.column_hold() {
            return Err(hold);
        }

        // Without an aggregate ID, each row is its own key.
        let key = escape_identifier(if key.is_empty() { "schedule_id" } else { key });
        // The transaction switches to the move's timeout after the selection, so the client must
        // wait for the longer of the two.
        let limits = SELECT_LIMITS.followed_by(self.move_limits());
        Box::pin(self.table.record_columns(session, self.source)).await?;
        let lost_columns = self.table.lost_columns_sql(session).await?;
        let sql = self.move_sql(&key, position, lost_columns.as_deref());
        let moved = match session.query_text_rows(&operation, limits, &sql).await {
            Err(failure) if failure.error_code() == Some(LOST_VALUES) => {
                let explained = Box::pin(self.table.lost_values(session)).await;
                return Err(explained?.unwrap_or(failure));
            }
            moved => moved?,
        };
        let [
            position,
            blocked_keys,
            scan_time,
            hit_scan_limit,
            rows,
            has_deferred,
            has_successful_retry,
            has_new_failure,
            total_time,
        ] = first_row_values(&moved);
        Ok(MoveOutcome {
            // Build the start of the next scan. The position is empty if another relay was moving
            // rows.
            next: (!position.is_empty()).then(|| self.start.followed_by(position, blocked_keys)),
            subscription: None,
            scan_time: parse_seconds(find_time) + parse_seconds(scan_time),
            batch: Some(MovedBatch {
                rows: rows.parse().unwrap_or(0),
                time: parse_seconds(total_time).saturating_sub(parse_seconds(scan_time)),
                has_deferred: has_deferred == "on",
                has_successful_retry: has_successful_retry == "on",
                has_new_failure: has_new_failure == "on",
                hit_scan_limit: hit_scan_limit == "on",
            }),
        })
    }

    /// Returns the move's statement timeout. It is separate from the scan's, because a timeout
    /// shrinks the batch, which would not make the scan faster. A single row gets more time,
    /// since its batch cannot shrink.
    fn move_limits(&self) -> Limits {
        let timeout =
            if self.batch_rows > 1 { Duration::from_millis(800) } else { Duration::from_secs(10) };
        Limits::INHERITED.with_statement(timeout)
    }

    /// Builds the transaction that selects a batch and moves it. It starts at `due_position`,
    /// which [`FIND_DUE`] has returned. `lost_columns` is the SQL for the columns in which a
    /// migration has destroyed a row's value, or `None` if there can be none. `DO` blocks cannot
    /// return values, so they leave their results in `pgoutbox.*` settings. The transaction
    /// initializes these first, and finally selects those that the caller needs.
    ///
    /// | Setting | Meaning |
    /// |---|---|
    /// | `due`, `retried` | The `ctid`s of the locked rows, for their first attempt and for a retry |
    /// | `position`, `blocked` | Where the next scan starts, and the keys that are blocked before that position |
    /// | `scanned` | The seconds that the scan took |
    /// | `is_partial` | Due rows may remain even if the batch is not full |
    /// | `at_horizon` | The scan has reached its row limit |
    /// | `moved` | The number of moved rows |
    /// | `deferred` | A row was deferred because of a lock |
    /// | `recovered` | The retry of a row has succeeded |
    /// | `set_aside` | A row has failed for the first time |
    fn move_sql(&self, key: &str, due_position: &str, lost_columns: Option<&str>) -> String {
        let select = self.sql(&SELECT.replace("$due_position$", due_position), key);
        let select = select.replace("$lost_columns$", lost_columns.unwrap_or("'{}'::text[]"));
        // A migration may outdate `lost_columns` after it was built. `move.sql` therefore compares
        // its text with the current one, and moves nothing if they differ.
        let checked = lost_columns.map_or_else(|| "NULL".to_owned(), literal);
        let move_rows = self.sql(MOVE, key).replace("$checked_lost_columns$", &checked);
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
            do_block(&select),
            self.move_limits().local_sql(),
            do_block(&move_rows),
            self.sql("$elapsed$", key),
        )
    }

    /// Fills in all placeholders of `template`. `key` is the quoted column that has a row's key.
    /// `$has_more_blocked$` is true if the list of blocked keys was too long to keep.
    fn sql(&self, template: &str, key: &str) -> String {
        let template =
            FRAGMENTS.iter().fold(template.to_owned(), |sql, (name, text)| sql.replace(name, text));
        self.table.sql_with_key(
            &template
                .replace("$start$", &self.start.position)
                .replace("$limit$", &self.batch_rows.to_string())
                .replace("$scan_limit$", &self.scan_limit.to_string())
                .replace("$has_more_blocked$", &self.start.blocked_keys.is_none().to_string())
                .replace("$retries$", if self.includes_retries { MAX_RETRIED_ROWS } else { "0" })
                .replace("$skips_locked$", &self.skips_locked.to_string()),
            key,
        )
    }
}

/// Returns the columns of the first row, with an empty string for NULL or a missing value.
fn first_row_values<const N: usize>(rows: &[SimpleQueryRow]) -> [&str; N] {
    std::array::from_fn(|column| rows.first().and_then(|row| row.get(column)).unwrap_or_default())
}

/// Parses a number of seconds. The result is zero if it is negative, as after the server's clock
/// has stepped back.
fn parse_seconds(seconds: &str) -> Duration {
    seconds.parse().ok().and_then(|it| Duration::try_from_secs_f64(it).ok()).unwrap_or_default()
}
