//! Tests the PostgreSQL backend: streaming and polling, stored state, background jobs
//! and monitoring.
//!
//! The tests share these conventions:
//!
//! - A test's database, relay role, slot and publication have one unique name, for which `$name`
//!   stands in SQL. The string that a test passes to create a database, topics or a fixture only
//!   becomes part of such a name. The relay is named `orders`.
//! - The setting `mode` is `wal` to stream from a slot, or `table` to poll.
//! - `database.insert(aggregate_type, aggregate_id, n)` commits event `n`, whose payload is `{"n":
//!   n}`. `read_count(n)` waits until `n` records have arrived in total.
//! - A `Workload` writes random events, and returns the *history* of those that it committed.
//!   `judge_topics` compares the delivered records with that history.
//! - `small_unless_soak(a, b)` is `b` in the long *soak run*, and `a` otherwise.
//! - `Settings::halting` makes the relay halt on a rejected event instead of parking it, and
//!   `with_short_waits` shortens its backoff and its waits before it parks or audits.
//! - `Refusal::from_run` runs a relay that must refuse to start, and `code_spans` returns the
//!   commands that a printed fix has between backticks.
//! - The text passed to a function such as `wait_until` appears only in the message of a timeout.
//!   If the function's closure returns `Err`, that value is the progress so far, and the wait times
//!   out once it stops changing.

pub(crate) mod monitor;
pub(crate) mod source;
pub(crate) mod large_transactions;
pub(crate) mod polling;
pub(crate) mod backfill;
mod page_sizes;
mod prepared_statements;
pub(crate) mod server_changes;
mod column_changes;
pub(crate) mod state_format;
pub(crate) mod progress;
pub(crate) mod redaction;
mod resend;
pub(crate) mod cleaning;
pub(crate) mod receipts;
pub(crate) mod shards;
pub(crate) mod schedule;
