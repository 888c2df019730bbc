//! Tests the stored progress per table, whose rules are in docs/internals/design.md under "Stored
//! state".
//!
//! Most tests are *scenarios*: functions that take a fixture, and return an `Err` if the relay
//! violates a guarantee. A scenario may name a *fault*, which is a sabotage that disables the rule
//! under test. `fixture` provides a private PostgreSQL server with an outbox, which is relayed to
//! standard output.
//!
//! | Module | Tests |
//! |---|---|
//! | `tables` | Tables that join or leave the configuration or the publication, or are renamed |
//! | `gap_guard` | Gaps in a table without an identity or serial column |
//! | `deleted_rows` | The alert for rows that are deleted during a gap, or before they are polled |
//! | `grants` | Gaps in tables that the relay's role may not read yet |
//! | `backfills` | Transactions that commit while a backfill is being prepared or is running |
//! | `changed_columns` | Columns that are renamed or dropped while their table awaits a backfill |
//! | `replaced_columns` | Replaced and dropped columns in empty tables, new tenants and restores |
//! | `slots` | A replaced slot, a switch to polling, and `pgoutbox recover` |
//! | `new_slots` | The slot that `init` and `recover` create, and a backfill that loses its slot |
//! | `servers` | Failovers and restores, after which the stored transaction IDs mean other transactions |
//! | `database_copies` | `recover --accept` and `recover --discard-pending` on a copy of the database |
//! | `preflight` | What `check` and a reload say about a switch to polling, a copy on the same server, and a column hold |
//! | `existing_rows` | The selection of the rows that precede the relay's setup, with `init --existing` |
//! | `polling` | Polling on servers with restricted functions, and of locked or altered tables |
//! | `polled_migrations` | A polled table that is replaced, or whose columns change repeatedly, while it has undelivered rows |
//! | `replaced_tables` | A table that is replaced in WAL mode, or stays configured under its new name |
//! | `parked` | Parked and skipped events across restores, backfills and renames |
//! | `repeated_reads` | A backfill that reads the rows of parked and skipped events again |
//! | `database_defaults` | Polling with unusual database settings, and with a cached sequence |
//! | `rewrites` | A table rewrite that commits while a poll waits for its lock |
//! | `maintenance` | Routine maintenance, which must need no operator and cause no redelivery |
//! | `partition_conversion` | The conversion of an outbox to a partitioned table |
//! | `detached_partitions` | A polled partition that is detached, and becomes an outbox table of its own |
//! | `large_tables` | Tables that lack an index, have stale statistics, or take long to read |
//! | `row_order` | Tables that are sorted by their creation time, because no serial column follows their inserts |
//! | `other_status` | Rows whose status column has neither of its two configured values |
//! | `skipped` | What commands report when they skip existing rows |
//! | `missing_state` | A stored state that becomes inaccessible or is dropped while the relay runs |
//! | `wait` | The command `pgoutbox wait` |
//!
//! The fixture starts before `init` has run. Its outbox has the order column `seq` and the
//! transaction ID column `xid`, and its only sink is named `out`. Event `n` has the payload `n`,
//! and all numbered events belong to one aggregate. *Filler* rows are unnumbered events of another
//! aggregate, which the checks ignore. A *tenant* is a table that the relay finds through a
//! pattern. A polling *round* reads the rows that were committed since the previous round.
//!
//! Scenarios use these parts of the fixture:
//!
//! - `expect_first_deliveries` requires exactly the given events in that order, and ignores
//!   duplicates. `delivered_numbers` includes the duplicates.
//! - `rows_left_after_clean` runs `pgoutbox clean`, for which all rows are old enough, and returns
//!   the numbers of the remaining events. `clean_until_empty` thus proves that all rows count as
//!   processed.
//! - `UNPUBLISH_OUTBOX` and `PUBLISH_OUTBOX` remove the outbox from the publication and add it
//!   again, which causes a gap.
//! - `throttled_settings` limits the relay to 20 events per second and five per page.
//! - `poll_by_status_column` replaces `xid` with the status column `processed_at`.
//! - `advance_xid_sql(n)` uses up transaction IDs until the server reaches `n`. Those of a new
//!   server start well below 2000.
//! - `try_admin_command` returns whether a command succeeded, and its output.
//! - `wait_for_stored_state` takes a condition on two JSON values. `checkpoint` holds the progress
//!   and the read cursors. `registry` holds one entry per table, which has a `pin` while the table
//!   is pinned.

use self::fixture::run as run_scenario;

/// Registers each `async fn(Fixture) -> ScenarioResult` as the test `<function>::holds`, which runs
/// it with a new server and outbox. With `unless "fault"`, it adds a second test, which enables
/// that sabotage and requires the scenario to fail.
macro_rules! scenarios {
    ($($name:ident $(unless $fault:literal)?),* $(,)?) => {$(
        mod $name {
            use $crate::postgres::progress::run_scenario;

            #[tokio::test(flavor = "multi_thread")]
            async fn holds() {
                let no_fault = None;
                run_scenario(stringify!($name), no_fault, super::$name).await;
            }

            $(#[tokio::test(flavor = "multi_thread")]
            async fn fails_if_sabotaged() {
                run_scenario(stringify!($name), Some($fault), super::$name).await;
            })?
        }
    )*};
}

mod fixture;
mod tables;
mod gap_guard;
mod deleted_rows;
mod grants;
mod backfills;
mod changed_columns;
mod replaced_columns;
mod slots;
mod new_slots;
mod servers;
mod database_copies;
mod preflight;
mod existing_rows;
mod polling;
mod polled_migrations;
mod replaced_tables;
mod parked;
mod erasure;
mod repeated_reads;
mod database_defaults;
mod rewrites;
mod maintenance;
mod partition_conversion;
mod detached_partitions;
mod large_tables;
mod row_order;
mod other_status;
mod skipped;
mod missing_state;
mod wait;
