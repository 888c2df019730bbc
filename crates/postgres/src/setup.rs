//! Contains the SQL with which `pgoutbox init` sets up a database, and `pgoutbox drop` removes a
//! relay from it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`statements`] | Builds the statements that `live` and `script` share |
//! | [`live`] | Runs those statements directly on a connected server |
//! | [`script`] | Renders them as a script for psql |
//! | [`migration`] | Renders only the tables, for the application's migration tool |
//! | [`index`] | Builds indexes without blocking writers |
//! | [`inbox`] | Creates the table with which consumers detect duplicates |
//! | [`discovery`] | Searches a database for outbox tables |
//! | [`parked_readers`] | Keeps a role from getting the parked events of another service |
//! | [`subscribers`] | Warns that the state tables can stop a logical subscriber, and prepares one |
//! | [`teardown`] | Removes a relay's objects |

pub mod statements;
pub mod script;
pub mod migration;
pub mod index;
pub mod live;
pub mod inbox;
pub mod discovery;
pub mod parked_readers;
pub mod subscribers;
pub mod teardown;

/// The comment on a publication or an index that `run --url` created, by which `drop` recognizes
/// it.
pub const TRIAL_COMMENT: &str = "pgoutbox: created by `pgoutbox run --url`";
