//! Defines the steps that the resend state machine asks its worker to perform, and the results that
//! the worker returns.

use pgoutbox_outbox::OutboxEvent;
use pgoutbox_postgres_store::extra_row::incomplete::{IncompleteEdit, IncompleteKey};
use pgoutbox_postgres_store::resend_job::{ResendJob, TableLayout};
use pgoutbox_relay::parked::ParkedState;
use pgoutbox_report::resend::ResendCursor;
use tokio::time::Instant;

/// What the worker must do next. Each step names the machine's method that takes its result. That
/// method, or `on_error`, must be the next call.
///
/// `oid` identifies the outbox table. Two other fields make a step wait, and the step fails if that
/// takes too long:
///
/// - `xids` are the transactions of live events. The slot can stream a commit before other SQL
///   sessions see it, so the step delays its query until these transactions are visible.
/// - With `awaits_backlog`, the step waits after its query until the relay has delivered the
///   table's current rows. This keeps the resend from overtaking rows that still await their first
///   delivery.
#[derive(Debug)]
pub enum ResendStep {
    /// Have the core stop its log, read the stored job and the incomplete keys, and call
    /// `on_loaded`.
    Load,
    /// Look up the tables that the job selects, and call `on_tables`.
    Describe(Box<ResendJob>),
    /// Have the core record the IDs of all live events from now on, and call `on_log_started`.
    StartLog,
    /// List the table's next keys and row IDs after the cursor, and call `on_list`. The scan covers
    /// as many keys as should fill a list if the table has `expected_rows` rows to resend.
    ListRows {
        oid: u32,
        cursor: ResendCursor,
        expected_rows: u64,
        xids: Vec<u32>,
        awaits_backlog: bool,
    },
    /// Have the core record the IDs of live events for exactly the keys with these
    /// [`ResendKey::ordering_key`] hashes, and call `on_watched`.
    Watch(Vec<u64>),
    /// Read as many of these rows as fit into a page, and call `on_read`.
    Read { oid: u32, rows: Vec<ResendRow>, xids: Vec<u32> },
    /// Store the job and the edits of the incomplete keys in one transaction, and call `on_saved`.
    /// The job is `None` if none is running, and then only the edits are stored.
    Save(Option<Box<ResendJob>>, Vec<IncompleteEdit>),
    /// Wait until this time, if any. If the core reports on resent events first, call `on_update`.
    /// If a command notifies the relay of a request first, call `on_wake`.
    Wait(Option<Instant>),
}

/// The relay's rate limit and window size. A resend uses only a share of each, to leave room for
/// live events.
#[derive(Clone, Copy, Debug)]
pub struct ResendLimits {
    /// The rate limit in events per second, if there is one.
    pub max_rate: Option<usize>,
    /// How many events the window holds.
    pub window_events: usize,
}

/// An outbox table from which a job resends events.
#[derive(Clone, Debug)]
pub struct SelectedTable {
    /// The table's OID and name, and the SQL expressions for a row's key and place.
    pub layout: TableLayout,
    /// A hash of the settings of each of the table's routes, in order. A resumed job compares them
    /// to detect changed routes.
    pub routes: Vec<u32>,
    /// Whether the job's filter selects every event of the table.
    pub has_all_rows: bool,
}

/// An ordering key with rows to resend, or an event that has no ordering key.
#[derive(Clone, Debug)]
pub struct ResendKey {
    /// The key's number.
    pub key: i64,
    /// The hash by which the core identifies the key; `None` for an event without an ordering key.
    pub ordering_key: Option<u64>,
    /// The values that the ordering key consists of.
    pub parts: Vec<Option<String>>,
    /// The place of its first selected row.
    pub first_place: i64,
}

impl ResendKey {
    /// The form in which the list of incomplete keys names this key.
    pub fn identity(&self) -> IncompleteKey {
        IncompleteKey { parts: self.parts.clone(), number: self.key }
    }
}

/// Identifies a row to resend, without its payload.
#[derive(Clone, Debug)]
pub struct ResendRow {
    /// The number of the row's key.
    pub key: i64,
    /// The value of the table's order column, or else the row's creation time in microseconds, or
    /// else 0. Rows can share a place.
    pub place: i64,
    pub id: String,
}

/// A row that was read with its payload.
#[derive(Clone, Debug)]
pub struct ReadRow {
    pub event: OutboxEvent,
    pub xid: u32,
    pub place: i64,
    /// The event's state in `pgoutbox.parked`, if it is stored there. A skipped or dead event is
    /// not resent. If a destination rejects any other stored event during the resend, its key
    /// does not count as incomplete.
    pub stored_state: Option<ParkedState>,
}
