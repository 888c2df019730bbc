//! Contains the background jobs, which run beside the stream of new events on connections of their
//! own.
//!
//! `resend` sends delivered rows again, `audit` compares rows with their receipts, `retention`
//! deletes delivered rows, and `schedule` moves due rows into an outbox table. No job uses
//! `postgres::source`, and no source uses a job.

pub mod resend;
pub mod audit;
pub mod retention;
pub mod schedule;
