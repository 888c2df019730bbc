//! Progress per table (docs/internals/design.md). A scenario that names a fault must fail once that fault disables its rule.

/// Registers each `async fn(Scene) -> Verdict` as a test, and as a second one with its fault.
macro_rules! scenarios {
    ($($name:ident $(unless $fault:literal)?),* $(,)?) => {$(
        mod $name {
            use $crate::postgres::progress::scene::run;

            #[tokio::test(flavor = "multi_thread")]
            async fn holds() {
                run(stringify!($name), None, super::$name).await;
            }

            $(#[tokio::test(flavor = "multi_thread")]
            async fn fails_if_sabotaged() {
                run(stringify!($name), Some($fault), super::$name).await;
            })?
        }
    )*};
}

mod scene;
mod tables;
mod backfills;
mod slots;
mod servers;
mod existing;
mod polling;
mod parked;
mod repeated_reads;
mod defaults;
mod maintenance;
mod conversion;
mod detached;
mod large_tables;
mod other_status;
mod skipped;
mod missing_state;
mod wait;
