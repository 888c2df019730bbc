//! Injects deliberate bugs and crashes, so that tests can prove that their checks are able to fail.
//!
//! With the Cargo feature `sabotage`, the environment variable `PGOUTBOX_SABOTAGE` names one
//! [`Fault`]. The code that implements a fault is guarded by a call to [`active`]. Without the
//! feature, `active` is always `false`, and the compiler removes that code. The module also has the
//! settings with which tests shorten the relay's timers.
//!
//! The descriptions of the faults use these terms:
//!
//! - The *progress* is a stored PostgreSQL snapshot: the rows of the transactions that it sees are
//!   processed. All tables that are not pinned use the same snapshot, the *shared progress*.
//! - A *catalog check* verifies that the publication still covers the outbox tables.
//! - An *in-progress transaction* is a large one that pgoutput protocol 2 sends before it commits.
//!   The relay may discard it only if it certainly has no outbox rows. Otherwise the relay must
//!   read it again with protocol 1.
//! - A *live event* comes from the source's stream, and not from a resend or from the store of
//!   parked events. If live events of a key arrive during its resend, the resend repeats them, so
//!   that the key ends on its newest event.
//! - An *order column* is an identity or serial column, by which rows that are read from a table
//!   are sorted.
//! - The *overlap* is the rows that a backfill has sent and that the slot then streams as well. The
//!   relay tries to suppress these duplicates.
//! - A transaction is *visible* once queries see its rows. The slot can stream a commit before
//!   then, so a resend waits for recently streamed transactions to become visible before it queries
//!   the table.

/// A deliberate bug or crash. `PGOUTBOX_SABOTAGE` names it in snake case, as in `confirm_early`.
///
/// Each comment says what the relay does while the fault is active. Most faults disable a rule of
/// docs/internals/design.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "sabotage", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Fault {
    /// Never pins a table, so that its progress advances even if the slot may have missed some of
    /// its rows.
    NeverPin,
    /// Applies the shared progress to a new table immediately, although its existing rows have not
    /// been read.
    TrustNewTables,
    /// Ignores the *progress horizon*: a stored transaction ID, such that every row with an earlier
    /// `xmin` counts as processed. Only the transaction ID in a row's own `xid` column then
    /// decides whether the row is processed.
    IgnoreHorizon,
    /// Keeps using the progress in memory after a crash or failover has started a new *incarnation*
    /// of the server.
    IgnoreIncarnation,
    /// Trusts stored state that was restored from a dump, although its transaction IDs may be
    /// another cluster's.
    TrustCopies,
    /// Sends polled rows before the server has flushed their commits to the WAL, so a crash could
    /// still undo them.
    SkipFlush,
    /// Accepts a slot at any position, without checking it against the stored state.
    TrustSlot,
    /// Starts a stream at the stored position, without verifying that position during the takeover.
    SkipResumeCheck,
    /// Keeps the stored position of the previous stream, although this one starts before it.
    KeepStreamedPosition,
    /// Sends a transaction's events although its commit may still wait for a synchronous standby.
    SendInvisibleCommits,
    /// Determines the range of rows for a backfill without waiting for the open transactions that
    /// write to the table.
    SkipFirstWait,
    /// Starts a backfill without waiting for the open transactions that may still commit rows
    /// within its range.
    SkipSecondWait,
    /// Lets a backfill read beyond the range of rows that was determined for it.
    UnboundedBackfill,
    /// Streams a table's rows without waiting for a catalog check after pgoutput's Relation
    /// message, although that message can mean that the table or its publication has changed.
    SkipGate,
    /// Discards every streamed event that may be in the overlap, without checking that the backfill
    /// has really sent it.
    DiscardOverlap,
    /// Starts the backfill of a table without an order column automatically, even if that reorders
    /// events or repeats old ones.
    BackfillUnordered,
    /// When the relay changes from reading a slot to polling, does not first deliver the events
    /// that remain in the slot.
    DropUndrained,
    /// Keeps the WAL positions of parked events after a restore, although they refer to another
    /// server's WAL.
    KeepForeignPositions,
    /// Reads rows from a table again without checking whether their events are already parked or
    /// skipped.
    IgnoreCopies,
    /// Lets two polling relays use the same status column.
    ShareMark,
    /// Confirms a position before the record of the pinned tables is as durable as the slot, so a
    /// failover can lose it.
    SkipBarrier,
    /// Gives backfilled events later places than the newer events that the slot streams afterwards,
    /// inverting their order.
    NumberBackfillLast,
    /// Streams a table's newer rows ahead of its gap, while the backfill of that gap waits for a
    /// repair of the publication or of the table's columns, or for `recover`.
    StreamPastBlockedGap,
    /// Does not hold back a table that was renamed while it had a gap. The rows that the slot still
    /// has under the old name are then streamed before the backfill.
    StreamRenamedGap,
    /// Reads PostgreSQL's counts of the writes to the outbox tables after taking a snapshot for the
    /// progress, instead of before. The counts can then include writes that the snapshot does
    /// not see.
    StatisticsAfterSnapshot,
    /// Loses the time of the latest events when their snapshot is replaced before it is stored. If
    /// the new snapshot has no events of its own, the stored progress then keeps an outdated time.
    DropEventTime,
    /// Discards an in-progress transaction although it has rows of tables in the publication.
    DiscardStreamedRows,
    /// Discards an in-progress transaction although the catalog changed while it was open.
    IgnoreCatalogChange,
    /// Discards an in-progress transaction at its commit, without waiting for a catalog check that
    /// sees the commit.
    SkipCommitCheck,
    /// Accepts a slot at any position after reconnecting with another version of the pgoutput
    /// protocol.
    TrustReconnect,
    /// Confirms a position before the receipts of its events are stored.
    ConfirmBeforeReceipt,
    /// Removes delivered events from the store before their receipts are stored.
    RemoveBeforeReceipt,
    /// Exempts no rows from the audit after a failover, although the new primary may lack the
    /// receipts of events that its slot has already passed.
    KeepHorizon,
    /// Records rows as processed after giving up on storing their receipts, but does not exempt
    /// those rows from the audit.
    OmitExemption,
    /// Does not exempt rows from the audit after the previous process has discarded their receipts.
    /// That process reports the loss by tagging its position with 2 bytes instead of 1.
    IgnoreReceiptTag,
    /// Confirms a transaction before its events are acknowledged.
    ConfirmEarly,
    /// Treats a failed delivery as acknowledged, instead of retrying it.
    SkipResend,
    /// Has several Kafka batches of a partition in flight, although their timestamps are so old
    /// that the broker may have expired the idempotent producer's state.
    PipelineOldRecords,
    /// Takes a Kafka delivery report without an offset as proof of delivery.
    TrustMissingOffset,
    /// Does not raise a key's floor at a repeat in a Kafka partition's tail, so that the key can
    /// end on an old event.
    IgnoreFloor,
    /// Uses a Kafka partition's tail although it was not read to its end.
    EndTailEarly,
    /// Counts a late record in a Kafka partition's tail with its send time, instead of the event's
    /// own time.
    TrustSendTime,
    /// Treats an event as delivered although RabbitMQ has returned it as unroutable.
    IgnoreReturn,
    /// Treats an event as delivered although RabbitMQ has rejected it with a nack.
    AcceptNack,
    /// Retries a failed event after the later events of its ordering key.
    ResendLate,
    /// Swaps two events of one ordering key.
    Reorder,
    /// Sends a duplicate of an event with a different payload.
    ChangeCopy,
    /// Delivers an event of a transaction that was rolled back.
    InventEvent,
    /// Aborts the process just before events are parked.
    DieBeforeParking,
    /// Aborts the process just after events are parked.
    DieAfterParking,
    /// Aborts the process once the first parked event has been delivered.
    #[cfg_attr(feature = "sabotage", serde(alias = "die_while_draining"))]
    DieAfterParkedDelivery,
    /// Aborts the process just before delivered events are removed from the store, which returns
    /// their key to live delivery.
    DieBeforeReturn,
    /// Aborts the process just after delivered events are removed from the store.
    DieAfterReturn,
    /// Aborts a standby just after it has stored a request for the active instance.
    DieAfterStoringRequest,
    /// Aborts the active instance just after it has accepted a forwarded request.
    DieAfterAcceptingRequest,
    /// Aborts the active instance after it has run a forwarded request, before it stores the
    /// answer.
    DieBeforeStoringAnswer,
    /// Ends the resend of a key without repeating the live events that arrived meanwhile, so the
    /// key ends on a stale event.
    EndStale,
    /// Sends a key's held events before its last parked event has been removed from the store.
    ReturnEarly,
    /// When several keys have failed for the same cause, retries only one of them. Each should have
    /// its own backoff.
    ShareBackoff,
    /// Treats every parked event as large, so that only one page is loaded at a time. This is not a
    /// bug: it lets tests with small events exercise the limit on large ones.
    TreatEventsAsLarge,
    /// Never opens a circuit breaker, so that the events of a failing destination stay in the
    /// window.
    NeverOpenBreaker,
    /// Lets one destination use all concurrent requests of its sink, regardless of its responses.
    FixedConcurrency,
    /// Resends a key's later events although an earlier one has failed.
    ResendPastFailure,
    /// Keeps suppressing a key's duplicates in the overlap after an earlier event of that key was
    /// sent again. The key then ends on that earlier event instead of its newest one.
    SuppressPerEvent,
    /// Reads a table even if the query that finds which of its rows are already parked has failed.
    IgnoreFailedComparison,
    /// Forgets how far polling has read a table when that table is pinned, so that rows are read
    /// again when it resumes.
    DropCursor,
    /// Unpins a table at the end of a backfill that has lost its slot, so that the rows between its
    /// extent and the new slot are skipped.
    SkipSecondBackfill,
    /// Sends an old row again in a backfill because it was updated, but does not follow it with the
    /// later rows of its key.
    BackfillRowAlone,
    /// Sets the status column of a key's later rows while another transaction's lock keeps an
    /// earlier row unmarked.
    MarkPastLock,
    /// Keeps sending when another process may own the stream.
    SendWithoutLease,
    /// Leaves the events in flight in the sinks' clients when the ownership of the stream ends.
    KeepEventsInClient,
    /// Lets the kernel keep sending what a sink's closed socket has not delivered.
    LingerAfterClose,
    /// Keeps a replication connection open although its walsender cannot exit, because its last
    /// error does not fit into the socket.
    IgnoreExitingWalsender,
    /// Waits for the usual timeout if the replication connection stays silent after a long pause.
    TolerateSilenceAfterPause,
    /// Retries a dead letter by sending the original event to its normal destination, instead of
    /// the dead-letter message.
    RerouteLetter,
    /// Resends keys without first storing that it is about to start them. After a crash, nothing
    /// then shows that those keys may be incomplete.
    SendUnreserved,
    /// Does not record the keys that a resend leaves incomplete.
    ForgetIncomplete,
    /// Records that any key of a table may be incomplete, although the resend has finished the
    /// whole table.
    InventIncomplete,
    /// Records a key as failed although a resend has completed it.
    InventIncompleteKey,
    /// Records an incomplete key under a destination other than the one that lacks its events.
    MisnameDestination,
    /// Queries which rows to resend before the transactions that were already streamed are visible,
    /// and so can miss rows.
    ListBeforeVisible,
    /// Queries the rows of the live events that a resend must repeat before their transactions are
    /// visible.
    ReadBeforeVisible,
    /// Makes a resend also wait for the transactions of polled and backfilled rows. Their IDs may
    /// come from another server, and then never become visible.
    AwaitPolledXids,
    /// Resends a table's rows while older rows of that table still await their first delivery.
    IgnoreBacklog,
    /// Uses a topic's new partitions without waiting for the events in flight, so a key that moves
    /// to another partition can be reordered.
    SwitchLanesEarly,
    /// When an interrupted resend continues, retries the rows that it has already recorded as
    /// rejected.
    RetryRejected,
    /// Resends the events that are skipped or dead.
    ResendSetAside,
    /// Does not repeat a backfill when the slot afterwards streams a row that is older than the
    /// backfilled ones. That row's key can then end on a stale event.
    NeverRepeatBackfill,
    /// Finds no receipt during an audit, which therefore sends delivered history again.
    AuditIgnoresReceipts,
    /// Never parks events during an outage, however much WAL the slot retains.
    IgnoreWalBudget,
    /// Rejects an event that violates the loaded schema versions, without waiting for a refresh
    /// from the registry.
    SkipSchemaRefresh,
    /// Leaves the first Kafka producer without a usable broker address. This imitates librdkafka
    /// after a metadata response that lists no brokers.
    ForgetBrokers,
    /// Does not route parked events again after a configuration change, so they keep their old sink
    /// and ordering key.
    SkipReroute,
    /// Evaluates no critical alert rule, so that only warnings fire when delivery stops.
    MuteCriticalAlerts,
    /// Never replaces a report of the active instance that lists a problem, so a standby keeps
    /// showing that problem after it has ended.
    KeepEndedProblem,
    /// Counts a relay that is starting as halted, so that a restart or a reload fires a critical
    /// alert.
    PageWhileStarting,
    /// Never starts a Cassandra sweep, so rows that were written late are not sent.
    #[cfg(feature = "cassandra")]
    SkipSweep,
}

/// Whether this build can inject faults.
pub const IS_COMPILED_IN: bool = cfg!(feature = "sabotage");

/// Simulates a crash: aborts the process without any cleanup if `fault` is active.
pub fn abort_if_active(fault: Fault) {
    if active(fault) {
        std::process::abort();
    }
}

/// Panics if the file that `PGOUTBOX_PANIC_FILE` names contains the name `worker`. A test can thus
/// choose the moment of a panic. This does nothing in a release.
#[track_caller]
pub fn panic_if_requested(worker: &str) {
    if IS_COMPILED_IN && let Some(path) = std::env::var_os("PGOUTBOX_PANIC_FILE") {
        let is_requested = std::fs::read_to_string(path).is_ok_and(|name| name == worker);
        assert!(!is_requested, "a test has requested a panic in `{worker}`");
    }
}

/// Returns `false`, because no fault is active without the feature `sabotage`.
#[cfg(not(feature = "sabotage"))]
pub const fn active(_fault: Fault) -> bool {
    false
}

/// Returns the limit that tests put on waits. Without the feature `sabotage`, there is none.
#[cfg(not(feature = "sabotage"))]
pub const fn max_wait() -> std::time::Duration {
    std::time::Duration::MAX
}

/// Returns the limit that `PGOUTBOX_MAX_WAIT_MS` puts on waits, for tests that would otherwise wait
/// up to a minute for a backoff or a periodic check.
#[cfg(feature = "sabotage")]
pub fn max_wait() -> std::time::Duration {
    static LIMIT: std::sync::LazyLock<Option<u64>> =
        std::sync::LazyLock::new(|| std::env::var("PGOUTBOX_MAX_WAIT_MS").ok()?.parse().ok());
    LIMIT.map_or(std::time::Duration::MAX, std::time::Duration::from_millis)
}

/// Returns the time limit of a step in reopening a session. That is `limit`, unless a test has
/// replaced it with `PGOUTBOX_REOPEN_LIMIT_MS`, because a busy host would exceed it.
pub fn reopen_limit(limit: std::time::Duration) -> std::time::Duration {
    static LIMIT: std::sync::LazyLock<Option<u64>> =
        std::sync::LazyLock::new(|| std::env::var("PGOUTBOX_REOPEN_LIMIT_MS").ok()?.parse().ok());
    if IS_COMPILED_IN { LIMIT.map_or(limit, std::time::Duration::from_millis) } else { limit }
}

/// Returns whether `PGOUTBOX_RETIRE_TOPICS` is set. It is always false in a release.
///
/// With this variable, a Kafka sink stops monitoring every healthy topic that has nothing in
/// flight, without waiting for it to be idle.
pub fn retires_topics_eagerly() -> bool {
    IS_COMPILED_IN && std::env::var_os("PGOUTBOX_RETIRE_TOPICS").is_some()
}

/// Returns the digest in `PGOUTBOX_CONFIG_DIGEST`, which an instance announces in place of its
/// configuration's. Instances with different proxies to a broker then count as having the same
/// configuration. It is always `None` in a release.
pub fn config_digest() -> Option<String> {
    if IS_COMPILED_IN { std::env::var("PGOUTBOX_CONFIG_DIGEST").ok() } else { None }
}

/// Returns the value of `PGOUTBOX_TEST_TOKEN`, which replaces the token that a process keeps in
/// memory. It is always `None` in a release.
pub fn process_token() -> Option<String> {
    if IS_COMPILED_IN { std::env::var("PGOUTBOX_TEST_TOKEN").ok() } else { None }
}

/// Returns the size in `PGOUTBOX_LOG_QUEUE_BYTES`, which replaces the capacity of the queue of
/// standard error. It is always `None` in a release.
pub fn log_queue_bytes() -> Option<usize> {
    if IS_COMPILED_IN { std::env::var("PGOUTBOX_LOG_QUEUE_BYTES").ok()?.parse().ok() } else { None }
}

/// Returns the interval in `PGOUTBOX_RESIZE_MS`, at which a Kafka sink resizes its producer pool
/// regardless of the load and the pool's size limit. It is always `None` in a release.
pub fn resize_interval() -> Option<std::time::Duration> {
    static INTERVAL: std::sync::LazyLock<Option<u64>> =
        std::sync::LazyLock::new(|| std::env::var("PGOUTBOX_RESIZE_MS").ok()?.parse().ok());
    if IS_COMPILED_IN { INTERVAL.map(std::time::Duration::from_millis) } else { None }
}

#[cfg(feature = "sabotage")]
thread_local! {
    /// Overrides `PGOUTBOX_SABOTAGE` on this thread, so that tests in one process can inject
    /// different faults.
    pub static THREAD_FAULT: std::cell::Cell<Option<Fault>> = const { std::cell::Cell::new(None) };
}

/// Returns whether `fault` is to be injected. [`THREAD_FAULT`] overrides `PGOUTBOX_SABOTAGE`, which
/// is read only once.
#[cfg(feature = "sabotage")]
pub fn active(fault: Fault) -> bool {
    static PROCESS_FAULT: std::sync::OnceLock<Option<Fault>> = std::sync::OnceLock::new();
    let thread_fault = THREAD_FAULT.get();
    let process_fault = *PROCESS_FAULT.get_or_init(fault_from_environment);
    thread_fault.or(process_fault) == Some(fault)
}

#[cfg(feature = "sabotage")]
fn fault_from_environment() -> Option<Fault> {
    let name = std::env::var("PGOUTBOX_SABOTAGE").ok()?;
    let fault = parse_fault(&name);
    match fault {
        Some(_) => crate::log::warn!(
            fault = name,
            "fault injection is enabled: delivery guarantees do not hold"
        ),
        None => crate::log::error!(fault = name, "unknown fault; fault injection is disabled"),
    }
    fault
}

#[cfg(feature = "sabotage")]
fn parse_fault(name: &str) -> Option<Fault> {
    serde_json::from_value(name.into()).ok()
}

#[cfg(all(test, feature = "sabotage"))]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_found_by_its_name() {
        assert_eq!(parse_fault("confirm_early"), Some(Fault::ConfirmEarly));
        assert_eq!(parse_fault("reorder"), Some(Fault::Reorder));
        assert_eq!(parse_fault("none"), None);
    }

    #[test]
    fn no_fault_is_active_by_default() {
        assert!(!active(Fault::ConfirmEarly) && !active(Fault::SkipResend));
    }
}
