//! Tests the delivery guarantees and the lifecycle of a relay, with real databases and brokers.
//!
//! | Submodule | Tests |
//! |---|---|
//! | `delivery_checks` | Random workloads, whose committed events are compared with the delivered ones |
//! | `failure_modes` | Failures that are known from other outbox relays and change data capture tools |
//! | `lifecycle` | Stops, reloads, takeovers and server failures |
//! | `parking` | Undeliverable events, which must hold back only their own keys |
//! | `pausing` | Sinks that an operator pauses and resumes |
//! | `replicas` | An active instance and its standby, which must behave as one relay |
//! | `startup` | Invalid configurations, the defaults, and a missing slot or stored state |
//! | `loss_prevention` | Migrations, failovers and retention, which must lose no events |
//! | `wal_budget` | Sink outages in which the slot retains so much WAL that the relay parks events |
//! | `catch_up` | The delivery of the parked events and the WAL backlog after a sink outage |
//! | `slot_recovery` | The automatic replacement of an invalidated slot |
//!
//! The tests share these conventions:
//!
//! - A test's database, relay role, slot and publication have one unique name. The string that a
//!   test passes to create a database, topics or a fixture, such as `a08`, only becomes part of
//!   such a name. The relay is named `orders`, and its sinks `events` (Kafka), `tasks` (RabbitMQ)
//!   and `out` (stdout). `Settings::bare` configures neither a slot nor a sink.
//! - The setting `mode` is `wal` to stream from a slot, or `table` to poll.
//! - `database.insert(aggregate_type, aggregate_id, n)` commits event `n`, whose type is `happened`
//!   and whose payload is `{"n": n}`. The aggregate type selects the topic or queue.
//!   `read_count(n)` waits until `n` records have arrived in total.
//! - A `Workload` writes random events, and returns the *history* of those that it committed. The
//!   *checker*'s `judge_*` functions compare the deliveries with that history. `assert_clean`
//!   allows identical duplicates, but no lost, altered or reordered event. `assert_newest_last`
//!   also requires that each key ends on its newest event.
//! - The *witness* is a second slot, from which a test reads the end LSN of each commit.
//! - `check_during_status_updates(n, check)` repeats a check until the relay has sent `n` more
//!   status updates to PostgreSQL, to show that a condition keeps holding.
//! - `small_unless_soak(a, b)` is `b` in the long *soak run*, and `a` otherwise.
//! - `Settings::halting` makes the relay halt on a rejected or unmatched event instead of parking
//!   it, and `with_short_waits` makes it park and retry within seconds.
//! - `Refusal::from_run` runs a relay that must refuse to start, and `code_spans` returns the
//!   commands that a printed fix has between backticks.
//! - An `OutageFixture` has a sink that a test can stop. `write(events, keys, unrelated_bytes)`
//!   commits events over that many keys, followed by unrelated WAL. `verify()` waits for all
//!   events, checks their order, and returns the number of duplicates.
//! - `wait_while_progressing` repeats its closure until that returns `Ok`. An `Err` holds the
//!   progress so far, and the wait times out once that value stops changing.

pub(crate) mod delivery_checks;
pub(crate) mod failure_modes;
pub(crate) mod lifecycle;
pub(crate) mod parking;
pub(crate) mod pausing;
pub(crate) mod replicas;
pub(crate) mod startup;
pub(crate) mod loss_prevention;
pub(crate) mod wal_budget;
pub(crate) mod catch_up;
pub(crate) mod slot_recovery;
