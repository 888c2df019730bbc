//! The steps that the resender asks for, and their results.

use serde::Deserialize;
use tokio::time::Instant;

use crate::outbox::OutboxEvent;
use crate::postgres::store::incomplete::{IncompleteEdit, IncompleteKey};
use crate::postgres::store::resend_job::{ResendJob, TableLayout};
use crate::report::resend::ResendCursor;

/// The most keys that are watched at once.
pub const BATCH_KEYS: usize = 5000;

/// Each step names the method that takes its result. That method, or `on_error`, must be the next call.
///
/// A query first waits until the transactions `xids` are visible. With `awaits_backlog`, it then waits until the rows that
/// the table has by then are delivered. A wait that takes too long fails the step.
#[derive(Debug)]
pub enum ResendStep {
    /// `on_loaded`
    Load,
    /// `on_tables`
    Describe(Box<ResendJob>),
    /// `on_keys`
    FindKeys { oid: u32, cursor: ResendCursor, awaits_backlog: bool },
    /// `on_watched`
    Watch(Vec<u64>),
    /// `on_rows`
    ListRows { oid: u32, keys: Vec<ResendKey>, xids: Vec<u32>, awaits_backlog: bool },
    /// `on_read`
    Read { oid: u32, rows: Vec<ResendRow>, xids: Vec<u32> },
    /// `on_saved`, after one transaction.
    Save(Option<Box<ResendJob>>, Vec<IncompleteEdit>),
    /// Until then, or until `on_report` or `on_wake`.
    Wait(Option<Instant>),
}

/// The relay's limits, of which a resend takes at most half.
#[derive(Clone, Copy, Debug)]
pub struct ResendLimits {
    pub max_rate: Option<usize>,
    pub window_events: usize,
}

#[derive(Clone, Debug)]
pub struct SelectedTable {
    pub layout: TableLayout,
    /// A hash of each of its routes, in order.
    pub routes: Vec<u32>,
    /// The job's filter excludes none of its events.
    pub has_all_rows: bool,
}

#[derive(Clone, Debug)]
pub struct ResendKey {
    /// Its number in the table, which determines the order of keys.
    pub key: i64,
    /// Its hash in the core; `None` for an event without an ordering key.
    pub ordering_key: Option<u64>,
    pub parts: Vec<Option<String>>,
    /// The place of its first selected row.
    pub first: i64,
}

impl ResendKey {
    pub fn identity(&self) -> IncompleteKey {
        IncompleteKey { parts: self.parts.clone(), number: self.key }
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct ResendRow {
    pub key: i64,
    /// Its order within the key. Rows can share a place.
    pub place: i64,
    pub id: String,
}

#[derive(Clone, Debug)]
pub struct ReadRow {
    pub event: OutboxEvent,
    pub xid: u32,
    pub place: i64,
    /// It is parked, skipped or dead, so its key is complete without it.
    pub is_stored: bool,
}
