//! The SQL of `pgoutbox init`. [`live`] runs the [`statements`], and [`script`] renders the same ones for psql.

pub mod statements;
pub mod script;
pub mod migration;
pub mod index;
pub mod live;
pub mod inbox;
pub mod discovery;
pub mod teardown;

/// The comment on a publication or an index that `run --url` created, by which `drop` recognizes it.
pub const TRIAL_COMMENT: &str = "pgoutbox: created by `pgoutbox run --url`";
