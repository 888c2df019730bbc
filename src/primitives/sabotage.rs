//! Faults on purpose, for the tests of the tests.
//!
//! A checker that never fails proves nothing. With the cargo feature `sabotage`, the environment
//! variable `PGOUTBOX_SABOTAGE` names one [`Fault`], and the place that commits it asks [`active`].
//! Without the feature `active` is the constant `false`, and the compiler removes the place.

/// A way to break a guarantee. `PGOUTBOX_SABOTAGE` names it as in `confirm_early`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "sabotage", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Fault {
    /// Advances a table's progress without a proof. This and the following faults each disable a rule of docs/internals/design.md.
    NeverPin,
    /// Lets a new table follow the shared progress at once.
    TrustNewTables,
    /// Judges rows by their `xid` column alone.
    IgnoreHorizon,
    /// Uses in-memory progress after a failover or a crash.
    IgnoreIncarnation,
    /// Trusts state that a dump has brought.
    TrustCopies,
    /// Dispatches polled rows before their commits are flushed.
    SkipFlush,
    /// Accepts a slot at any position.
    TrustSlot,
    /// Measures a backfill without waiting for earlier writers.
    SkipFirstWait,
    /// Starts a backfill without waiting for the writers within its range.
    SkipSecondWait,
    /// Backfills beyond the measured range.
    UnboundedBackfill,
    /// Streams rows after a Relation message without a catalog check.
    SkipGate,
    /// Discards every streamed event that a backfill could have read.
    DiscardOverlap,
    /// Backfills a table without an order column automatically.
    BackfillUnordered,
    /// Switches to polling without draining the slot.
    DropUndrained,
    /// Keeps the positions of parked events after a restore.
    KeepForeignPositions,
    /// Reads rows again regardless of their parked or skipped copies.
    IgnoreCopies,
    /// Lets two relays poll by one status column.
    ShareMark,
    /// Reports a position to the slot before the pins that justify it are as durable as the slot.
    SkipBarrier,
    /// Numbers a backfill's events after those that the slot streams later.
    NumberBackfillLast,
    /// Streams a table whose backfill has to wait for a repair of its publication or its columns.
    StreamPastBlockedGap,
    /// Streams the backlog of a table that was renamed before its backfill.
    StreamRenamedGap,
    /// Reads the tables' statistics after the snapshot, which then misses writes that they count.
    StatisticsAfterSnapshot,
    /// Forgets the time of the last event when a snapshot replaces one that is not stored yet.
    DropEventTime,
    /// Discards a streamed transaction although it has published rows.
    DiscardStreamedRows,
    /// Discards a streamed transaction that overlaps a change of the catalog.
    IgnoreCatalogChange,
    /// Passes a streamed commit without a later catalog check.
    SkipCommitCheck,
    /// Accepts a slot at any position after a change of protocol.
    TrustReconnect,
    /// Confirms a position before the receipts of its events are stored.
    ConfirmBeforeReceipt,
    /// Removes delivered events from the store before their receipts are stored.
    RemoveBeforeReceipt,
    /// Exempts no rows after a failover, although the slot may be ahead of the receipts.
    KeepHorizon,
    /// Stores progress past discarded receipts without their exemption.
    OmitExemption,
    /// Ignores a slot position which says that the previous process discarded receipts.
    IgnoreReceiptTag,
    /// Confirms a transaction before its events are acknowledged.
    ConfirmEarly,
    /// Takes a failed delivery for an acknowledged one.
    SkipResend,
    /// Sends several Kafka batches of a partition at once, although the broker may have forgotten the producer of such old records.
    PipelineOldRecords,
    /// Takes a Kafka delivery report without an offset as proof of delivery.
    TrustMissingOffset,
    /// Takes an event that a broker has returned, since it could not route it, for an acknowledged one.
    IgnoreReturn,
    /// Takes an event that a broker has refused (nack) for an acknowledged one.
    AcceptNack,
    /// Sends an event that came back behind later ones of its ordering key.
    ResendLate,
    /// Swaps two events of one ordering key.
    Reorder,
    /// Sends an event again with another payload.
    ChangeCopy,
    /// Delivers an event of a transaction that was rolled back.
    InventEvent,
    /// The process ends at once when events are about to be parked, or have just been.
    DieBeforeParking,
    DieAfterParking,
    /// The same when the first event from the table has been delivered.
    DieWhileDraining,
    /// The same before the last events of a key leave the table, and right after.
    DieBeforeReturn,
    DieAfterReturn,
    /// Ends a key that is sent again without the live events that it has got meanwhile.
    EndStale,
    /// Lets the events of a key go that wait in memory before the last one has left the table.
    ReturnEarly,
    /// Retries one key per failure group, instead of each key with its own backoff.
    ShareBackoff,
    /// Keeps the events of a failing destination in the window.
    NeverOpenBreaker,
    /// Lets any destination take all request slots, whatever it answers.
    FixedConcurrency,
    /// Resends a key's later events although an earlier one has failed.
    ResendPastFailure,
    /// Suppresses a backfilled event although the stream has repeated an earlier one of its key.
    SuppressPerEvent,
    /// Reads a table that could not be compared with its parked events.
    IgnoreFailedComparison,
    /// Reads a suspended table again from the start of its round.
    DropCursor,
    /// Backfills an updated row without the later rows of its key.
    BackfillRowAlone,
    /// Marks the later rows of a key while an earlier one is locked.
    MarkPastLock,
    /// Keeps sending when another process may own the stream.
    SendWithoutLease,
    /// Retries a dead letter as the original event.
    RerouteLetter,
    /// Sends a resend's keys before their range is stored.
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
    /// Makes a resend wait for the transaction IDs of polled and backfilled rows.
    AwaitPolledXids,
    /// Resends rows without waiting until the table's earlier rows are delivered.
    IgnoreBacklog,
    /// Uses a topic's new partitions without draining the session first.
    SwitchLanesEarly,
    /// A resumed resend retries the rows that were rejected.
    RetryRejected,
    /// Lets a row from before a gap follow the backfill without repeating it.
    NeverRepeatBackfill,
    /// An outage never parks events, whatever the lag.
    IgnoreWalBudget,
    /// Judges an event by the loaded schema versions, without waiting for a refresh.
    SkipSchemaRefresh,
    /// The first Kafka producer has no address of a broker, as librdkafka after one said that the cluster has none.
    ForgetBrokers,
    /// Leaves parked events under the sink and ordering key of an earlier configuration.
    SkipReroute,
    /// Completes a sweep of Cassandra buckets without sending the late rows that it finds.
    #[cfg(feature = "cassandra")]
    SkipSweep,
}

/// Whether this build can commit faults at all.
pub const IS_POSSIBLE: bool = cfg!(feature = "sabotage");

/// Ends the process, without a word to anybody, if that is the fault to be committed.
pub fn die_at(point: Fault) {
    if active(point) {
        std::process::abort();
    }
}

/// Whether `fault` is to be committed; never, without the feature `sabotage`.
#[cfg(not(feature = "sabotage"))]
pub const fn active(_fault: Fault) -> bool {
    false
}

/// No limit without the feature `sabotage`.
#[cfg(not(feature = "sabotage"))]
pub const fn max_wait() -> std::time::Duration {
    std::time::Duration::MAX
}

/// `PGOUTBOX_MAX_WAIT_MS`, for tests that would otherwise wait up to a minute for a backoff or a periodic check.
/// Events are then parked after a third of it, which must be shorter than the backoff.
#[cfg(feature = "sabotage")]
pub fn max_wait() -> std::time::Duration {
    static LIMIT: std::sync::LazyLock<Option<u64>> =
        std::sync::LazyLock::new(|| std::env::var("PGOUTBOX_MAX_WAIT_MS").ok()?.parse().ok());
    LIMIT.map_or(std::time::Duration::MAX, std::time::Duration::from_millis)
}

/// Whether `PGOUTBOX_RETIRE_TOPICS` is set. Every second, a Kafka sink then retires all healthy topics that have nothing in flight, even
/// those that a route names literally. It is always false in a release.
pub fn retires_topics_eagerly() -> bool {
    IS_POSSIBLE && std::env::var_os("PGOUTBOX_RETIRE_TOPICS").is_some()
}

/// `PGOUTBOX_RESIZE_MS`: how often a Kafka sink resizes its producer pool regardless of load and limit. Never in a release.
pub fn resize_interval() -> Option<std::time::Duration> {
    static INTERVAL: std::sync::LazyLock<Option<u64>> =
        std::sync::LazyLock::new(|| std::env::var("PGOUTBOX_RESIZE_MS").ok()?.parse().ok());
    IS_POSSIBLE.then(|| INTERVAL.map(std::time::Duration::from_millis))?
}

#[cfg(feature = "sabotage")]
thread_local! {
    /// Overrides `PGOUTBOX_SABOTAGE` on this thread, so that tests in one process can inject different faults.
    pub static THREAD_FAULT: std::cell::Cell<Option<Fault>> = const { std::cell::Cell::new(None) };
}

/// Whether `fault` is [`THREAD_FAULT`], or else the one that `PGOUTBOX_SABOTAGE` named when this was first asked.
#[cfg(feature = "sabotage")]
pub fn active(fault: Fault) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<Fault>> = std::sync::OnceLock::new();
    THREAD_FAULT.get().or(*CHOSEN.get_or_init(chosen)) == Some(fault)
}

#[cfg(feature = "sabotage")]
fn chosen() -> Option<Fault> {
    let name = std::env::var("PGOUTBOX_SABOTAGE").ok()?;
    let fault = named(&name);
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
fn named(name: &str) -> Option<Fault> {
    serde_json::from_value(name.into()).ok()
}

#[cfg(all(test, feature = "sabotage"))]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_found_by_its_name() {
        assert_eq!(named("confirm_early"), Some(Fault::ConfirmEarly));
        assert_eq!(named("reorder"), Some(Fault::Reorder));
        assert_eq!(named("none"), None);
    }

    #[test]
    fn nothing_is_broken_unless_it_was_asked_for() {
        assert!(!active(Fault::ConfirmEarly) && !active(Fault::SkipResend));
    }
}
