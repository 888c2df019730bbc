//! Tests the stored progress per table, whose rules are in docs/internals/design.md under "Stored state".
//!
//! Most tests are *scenarios*: functions that take a fixture, and return an `Err` if the relay violates a guarantee.
//! A scenario may name a *fault*, which is a sabotage that disables the rule under test.

use self::fixture::run as run_scenario;

/// Registers each `async fn(Fixture) -> ScenarioResult` as the test `<function>::holds`, which runs it with a new server and
/// outbox. With `unless "fault"`, it adds a second test, which enables that sabotage and requires the scenario to fail.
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
mod backfills;
mod slots;
mod servers;
mod existing_rows;
mod polling;
mod parked;
mod repeated_reads;
mod database_defaults;
mod maintenance;
mod partition_conversion;
mod detached_partitions;
mod large_tables;
mod other_status;
mod skipped;
mod missing_state;
mod wait;
