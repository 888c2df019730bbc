//! Tests migrations that rename, replace or drop the outbox's columns. Consumers must get the same
//! records, in the same order, as they would without the migration. That includes parked, scheduled
//! and resent events.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `records` | Builds the expected records, and compares the printed ones with them |
//! | `fixture` | Plays the application, its migrations and the operator |
//! | `renames` | Tests the renames that the relay follows |
//! | `replacements` | Tests added and replaced columns that need no decision |
//! | `holds` | Tests the migrations after which events wait for the setting `former_columns` |
//! | `unfilled` | Tests rows in which nobody has filled the column that replaces the key |
//! | `tenants` | Tests that a fault of one table of a pattern stops no other table |
//! | `vanished_tables` | Tests the rows that are read after their table was renamed or dropped |

/// Registers each `async fn name(fixture: Fixture)` as the tests `name::wal` and `name::polling`.
/// Each test calls the function twice: first with a relay that keeps running during the migrations,
/// and then with one that is down during them.
macro_rules! in_each_mode {
    ($($name:ident),+ $(,)?) => {
        $(mod $name {
            use crate::postgres::column_changes::fixture::{Fixture, Mode, Timing};
            use crate::support::{Server, versions_of};

            async fn run(mode: Mode) {
                for server in versions_of(stringify!($name), Server::BOTH) {
                    for timing in [Timing::Live, Timing::RelayDown] {
                        Box::pin(super::$name(Fixture::new(server, mode, timing).await)).await;
                    }
                }
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn wal() {
                run(Mode::Wal).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn polling() {
                run(Mode::Polling).await;
            }
        })+
    };
}

mod records;
mod fixture;
mod renames;
mod replacements;
mod holds;
mod unfilled;
mod tenants;
mod vanished_tables;
