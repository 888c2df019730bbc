//! Injects deliberate bugs and crashes, so that tests can prove that their checks are able to fail.
//!
//! With the Cargo feature `sabotage`, the environment variable `PGOUTBOX_SABOTAGE` names one [`Fault`]. The code that
//! implements a fault is guarded by a call to [`active`]. Without the feature, `active` is always `false`, and the compiler
//! removes that code. The module also has the settings with which tests shorten the relay's timers.
//!
//! The descriptions of the faults use these terms:
//!
//! - The *shared progress* is the stored snapshot that says which rows are processed, for all tables that are not pinned.
//! - A *catalog check* verifies that the publication still covers the outbox tables.
//! - An *in-progress transaction* is a large one that pgoutput protocol 2 sends before it commits.
//! - A *live event* comes from the source's stream, and not from a resend or from the store of parked events.
//! - An *order column* is an identity or serial column, by which rows that are read from a table are sorted.

/// A deliberate bug or crash. `PGOUTBOX_SABOTAGE` names it in snake case, as in `confirm_early`.
///
/// Each comment says what the relay does while the fault is active. Most faults disable a rule of docs/internals/design.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "sabotage", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Fault {
    /// Never pins a table, so that its progress advances even if the slot may have missed some of its rows.
    NeverPin,
    /// Applies the shared progress to a new table immediately, although its existing rows have not been read.
    TrustNewTables,
    /// Decides whether a row is processed by its `xid` column alone. It ignores the progress horizon, which is the
    /// transaction ID before which all rows count as processed.
    IgnoreHorizon,
    /// Keeps using the progress in memory after a failover or a crash of the server.
    IgnoreIncarnation,
    /// Trusts stored state that was restored from a dump, although its transaction IDs may be another cluster's.
    TrustCopies,
    /// Dispatches polled rows before their commits are flushed.
    SkipFlush,
    /// Accepts a slot at any position, without checking it against the stored state.
    TrustSlot,
    /// Determines the range of rows for a backfill without waiting for the open transactions that write to the table.
    SkipFirstWait,
    /// Starts a backfill without waiting for the open transactions that may still commit rows within its range.
    SkipSecondWait,
    /// Lets a backfill read beyond the range of rows that was determined for it.
    UnboundedBackfill,
    /// Streams rows after a Relation message without a catalog check.
    SkipGate,
    /// Discards every streamed event that a backfill could have read.
    DiscardOverlap,
    /// Backfills a table without an order column automatically.
    BackfillUnordered,
    /// Switches to polling without first delivering the events that remain in the slot.
    DropUndrained,
    /// Keeps the WAL positions of parked events after a restore, although they refer to another server's WAL.
    KeepForeignPositions,
    /// Reads rows from a table again without checking whether their events are already parked or skipped.
    IgnoreCopies,
    /// Lets two polling relays use the same status column.
    ShareMark,
    /// Confirms a position before the record of the pinned tables is as durable as the slot, so a failover can lose it.
    SkipBarrier,
    /// Gives a backfill's events places after those of the newer events that the slot streams later.
    NumberBackfillLast,
    /// Streams a table whose backfill has to wait for a repair of its publication or its columns.
    StreamPastBlockedGap,
    /// Streams the backlog of a table that was renamed before its backfill.
    StreamRenamedGap,
    /// Reads the tables' write statistics after taking the snapshot, so they can count writes that the snapshot does not see.
    StatisticsAfterSnapshot,
    /// Forgets the time of the last event when a progress snapshot replaces one that is not stored yet.
    DropEventTime,
    /// Discards an in-progress transaction although it has rows of published tables.
    DiscardStreamedRows,
    /// Discards an in-progress transaction although the catalog changed while it was open.
    IgnoreCatalogChange,
    /// Advances past the commit of an in-progress transaction without a later catalog check.
    SkipCommitCheck,
    /// Accepts a slot at any position after reconnecting with another version of the pgoutput protocol.
    TrustReconnect,
    /// Confirms a position before the receipts of its events are stored.
    ConfirmBeforeReceipt,
    /// Removes delivered events from the store before their receipts are stored.
    RemoveBeforeReceipt,
    /// Keeps the receipt horizon after a failover, although the slot may be ahead of the stored receipts.
    KeepHorizon,
    /// Stores progress past rows whose receipts were discarded, without exempting those rows from the audit.
    OmitExemption,
    /// Ignores the tag that the previous process encoded in the slot's position to say that it had discarded receipts.
    IgnoreReceiptTag,
    /// Confirms a transaction before its events are acknowledged.
    ConfirmEarly,
    /// Treats a failed delivery as acknowledged, instead of retrying it.
    SkipResend,
    /// Has several Kafka batches of a partition in flight, although their timestamps are so old that the broker may have
    /// expired the idempotent producer's state.
    PipelineOldRecords,
    /// Takes a Kafka delivery report without an offset as proof of delivery.
    TrustMissingOffset,
    /// Treats an event that RabbitMQ has returned as unroutable as delivered.
    IgnoreReturn,
    /// Treats an event that RabbitMQ has rejected with a nack as delivered.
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
    DieWhileDraining,
    /// Aborts the process just before delivered events are removed from the store, which returns their key to live delivery.
    DieBeforeReturn,
    /// Aborts the process just after delivered events are removed from the store.
    DieAfterReturn,
    /// Ends the resend of a key without repeating the live events that arrived meanwhile, so the key ends on a stale event.
    EndStale,
    /// Sends a key's held events before its last parked event has been removed from the store.
    ReturnEarly,
    /// Retries only one of the keys that failed for the same cause, instead of each key with its own backoff.
    ShareBackoff,
    /// Never opens a circuit breaker, so that the events of a failing destination stay in the window.
    NeverOpenBreaker,
    /// Lets one destination use all concurrent requests of its sink, regardless of its responses.
    FixedConcurrency,
    /// Resends a key's later events although an earlier one has failed.
    ResendPastFailure,
    /// Suppresses the streamed duplicate of a backfilled event, although the stream has repeated an earlier event of its key.
    SuppressPerEvent,
    /// Reads a table even if the query that finds which of its rows are already parked has failed.
    IgnoreFailedComparison,
    /// Forgets the cursor when the polling of a table is suspended, so that rows are read again when it resumes.
    DropCursor,
    /// Backfills an updated row without the later rows of its key.
    BackfillRowAlone,
    /// Marks the later rows of a key while an earlier one is locked.
    MarkPastLock,
    /// Keeps sending when another process may own the stream.
    SendWithoutLease,
    /// Retries a dead letter as the original event.
    RerouteLetter,
    /// Resends keys before the resend's stored progress records that they may have been started.
    SendUnreserved,
    /// Does not record the keys that a resend leaves incomplete.
    ForgetIncomplete,
    /// Records a table as incomplete although a resend has completed it.
    InventIncomplete,
    /// Records a key as failed although a resend has completed it.
    InventIncompleteKey,
    /// Records an incomplete key under a destination other than the one that lacks its events.
    MisnameDestination,
    /// Lists a resend's rows before queries see the transactions that were already streamed.
    ListBeforeVisible,
    /// Reads the live events that a resend repeats before queries see their transactions.
    ReadBeforeVisible,
    /// Makes a resend wait until the transaction IDs of polled and backfilled rows are visible, as if they were streamed.
    AwaitPolledXids,
    /// Resends rows without waiting until the table's earlier rows are delivered.
    IgnoreBacklog,
    /// Uses a topic's new partitions without draining the session first.
    SwitchLanesEarly,
    /// A resumed resend retries the rows that were rejected.
    RetryRejected,
    /// Does not repeat a backfill when the slot afterwards streams a row that is older than the backfilled ones.
    NeverRepeatBackfill,
    /// An outage never parks events, whatever the lag.
    IgnoreWalBudget,
    /// Rejects an event that violates the loaded schema versions, without waiting for a refresh from the registry.
    SkipSchemaRefresh,
    /// Leaves the first Kafka producer without a usable broker address. This imitates librdkafka after a metadata response
    /// that lists no brokers.
    ForgetBrokers,
    /// Leaves parked events under the sink and ordering key of an earlier configuration.
    SkipReroute,
    /// Scans Cassandra buckets again for rows that were written late, but does not send the rows that it finds.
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

/// Returns the limit that `PGOUTBOX_MAX_WAIT_MS` puts on waits, for tests that would otherwise wait up to a minute for a
/// backoff or a periodic check. Held events are parked after a third of the limit, so that this precedes their next retry.
#[cfg(feature = "sabotage")]
pub fn max_wait() -> std::time::Duration {
    static LIMIT: std::sync::LazyLock<Option<u64>> =
        std::sync::LazyLock::new(|| std::env::var("PGOUTBOX_MAX_WAIT_MS").ok()?.parse().ok());
    LIMIT.map_or(std::time::Duration::MAX, std::time::Duration::from_millis)
}

/// Returns whether `PGOUTBOX_RETIRE_TOPICS` is set. Every second, a Kafka sink then retires all healthy topics that have
/// nothing in flight, even those that a route names literally. It is always false in a release.
pub fn retires_topics_eagerly() -> bool {
    IS_COMPILED_IN && std::env::var_os("PGOUTBOX_RETIRE_TOPICS").is_some()
}

/// Returns the interval in `PGOUTBOX_RESIZE_MS`, at which a Kafka sink resizes its producer pool regardless of the load
/// and the pool's size limit. It is always `None` in a release.
pub fn resize_interval() -> Option<std::time::Duration> {
    static INTERVAL: std::sync::LazyLock<Option<u64>> =
        std::sync::LazyLock::new(|| std::env::var("PGOUTBOX_RESIZE_MS").ok()?.parse().ok());
    if IS_COMPILED_IN { INTERVAL.map(std::time::Duration::from_millis) } else { None }
}

#[cfg(feature = "sabotage")]
thread_local! {
    /// Overrides `PGOUTBOX_SABOTAGE` on this thread, so that tests in one process can inject different faults.
    pub static THREAD_FAULT: std::cell::Cell<Option<Fault>> = const { std::cell::Cell::new(None) };
}

/// Returns whether `fault` is to be injected. [`THREAD_FAULT`] overrides `PGOUTBOX_SABOTAGE`, which is read only once.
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
        Some(_) => tracing::warn!(
            fault = name,
            "fault injection is enabled: delivery guarantees do not hold"
        ),
        None => tracing::error!(fault = name, "unknown fault; fault injection is disabled"),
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
