//! Implements the WAL reader's rules for `large_transactions: stream` (docs/internals/design.md,
//! "Large transactions").
//!
//! With pgoutput protocol 2, the server sends a large transaction before its commit, in *blocks*
//! between Stream Start and Stream Stop. The blocks can omit committed rows and include rolled-back
//! ones, so they serve only to discard a transaction that provably has no events. For any other,
//! the reader *falls back*: it reconnects with protocol 1.
//!
//! The proof needs empty blocks and a stable catalog: the tracker's checks must have found the same
//! tables and publication from before the transaction until after its commit.

use std::collections::BTreeSet;
use std::time::Duration;

use pgoutbox_postgres_replication::pgoutput::Streamed;
use pgoutbox_primitives::log::info;
use pgoutbox_primitives::sabotage::{self, Fault};
use tokio::time::Instant;

use super::super::{Protocol, Urgency};
use super::{StreamState, VISIBILITY_TIMEOUT};

/// How long to wait until a check's snapshot sees a commit. A synchronous standby can delay that by
/// seconds after a bulk job.
const COMMIT_VISIBILITY_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits the size of [`Blocks::rolled_back`]. With the setting `origin: none`, the server may send
/// neither a commit nor an abort for a transaction that has a replication origin, so that its ID is
/// never removed.
const MAX_ROLLED_BACK_XIDS: usize = 1000;

/// The state of the blocks on one replication connection.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    /// Whether the reader is within a block.
    is_open: bool,
    /// The IDs of the open transactions that have rolled back a streamed savepoint.
    rolled_back: BTreeSet<u32>,
    needs_fallback: bool,
}

/// The decision about one message of a streamed transaction.
enum Verdict {
    /// The message cannot hide an event, so the reader drops it.
    Discard,
    /// The reader waits for the tracker's next check, and then decides again.
    AwaitCheck,
    /// The reader falls back, and logs this reason.
    Reread(&'static str),
}

impl StreamState {
    pub fn protocol(&self) -> Protocol {
        self.reader_progress.protocol
    }

    pub fn is_in_block(&self) -> bool {
        self.blocks.is_open
    }

    /// Whether the reader must reconnect with protocol 1, and may read nothing more from this
    /// connection.
    pub fn needs_fallback(&self) -> bool {
        self.blocks.needs_fallback
    }

    /// Handles a message of a streamed transaction. Returns `false` if the reader is blocked, and
    /// must pass the message again with the next permit.
    pub fn on_streamed(&mut self, now: Instant, message: Streamed) -> bool {
        let blocked_since = self.reader_progress.blocked_since.take().unwrap_or(now);
        match self.verdict_for(message, blocked_since) {
            Verdict::Discard => self.discard(message),
            Verdict::Reread(reason) => self.fall_back(reason),
            Verdict::AwaitCheck => {
                self.reader_progress.blocked_since = Some(blocked_since);
                // A commit usually becomes visible within the short `VISIBILITY_TIMEOUT`, so ask
                // for immediate checks until then. Afterwards, routine checks
                // continue until the much longer `COMMIT_VISIBILITY_TIMEOUT` ends the wait.
                self.request_check(if now < blocked_since + VISIBILITY_TIMEOUT {
                    Urgency::Immediate
                } else {
                    Urgency::Routine
                });
            }
        }
        self.reader_progress.blocked_since.is_none()
    }

    /// Records that the reader must reconnect with protocol 1, and logs `reason`.
    pub fn fall_back(&mut self, reason: &str) {
        info!(reason, "falling back to pgoutput protocol 1");
        self.blocks.needs_fallback = true;
        self.reader_progress.protocol = Protocol::V1;
    }

    /// Returns the protocol with which to reconnect, or `None` to keep the connection. Call this
    /// only between transactions.
    pub fn next_protocol(&self) -> Option<Protocol> {
        if self.blocks.needs_fallback {
            return Some(Protocol::V1);
        }
        // The permit allows a return to protocol 2 for one connection only, which it names by the
        // number of reconnects. An old permit therefore cannot end a later fallback.
        (self.permit.end_fallback_at_reconnects == Some(self.reader_progress.reconnects))
            .then_some(Protocol::V2)
    }

    /// Records that the new connection's walsender has acquired the slot.
    pub fn on_reconnected(&mut self, protocol: Protocol) {
        self.blocks = Blocks::default();
        self.reader_progress.protocol = protocol;
        self.reader_progress.reconnects += 1;
    }

    /// Whether the tracker has verified that nobody used the slot between two connections. If not,
    /// the reader is blocked.
    pub fn admit_connection(&mut self, now: Instant) -> bool {
        let blocked_since = self.reader_progress.blocked_since.take().unwrap_or(now);
        if !self.is_connection_verified() {
            self.reader_progress.blocked_since = Some(blocked_since);
            self.request_check(Urgency::Immediate);
        }
        self.is_connection_verified()
    }

    /// Whether a check has found the slot unchanged since the last reconnect. This always holds for
    /// the first connection.
    pub(super) fn is_connection_verified(&self) -> bool {
        self.permit.verified_reconnects == self.reader_progress.reconnects
    }

    /// Decides about a message that has been waiting since `blocked_since`.
    fn verdict_for(&self, message: Streamed, blocked_since: Instant) -> Verdict {
        let (xid, is_commit) = match message {
            Streamed::Content if sabotage::active(Fault::DiscardStreamedRows) => {
                return Verdict::Discard;
            }
            // `Content` is a row, logical message, Relation or Type within a block, so the
            // transaction may have events.
            Streamed::Content => {
                return Verdict::Reread("a streamed transaction has published changes");
            }
            Streamed::Abort { .. } if self.blocks.rolled_back.len() >= MAX_ROLLED_BACK_XIDS => {
                return Verdict::Reread("too many large transactions are open");
            }
            Streamed::Stop | Streamed::Abort { .. } => return Verdict::Discard,
            Streamed::Start { xid } => (xid, false),
            Streamed::Commit { xid, .. } => (xid, true),
        };

        let (Some(stable), Some((snapshot, checked_at))) =
            (self.permit.stable_catalog, &self.permit.catalog_check)
        else {
            return Verdict::AwaitCheck;
        };

        // Extend pgoutput's 32-bit transaction ID to 64 bits, so that it can be compared across a
        // wraparound.
        let full_xid = snapshot.widen_xid(xid);
        if sabotage::active(Fault::IgnoreCatalogChange) {
            Verdict::Discard
        } else if full_xid < stable.first_xid {
            // The transaction may have begun before the period in which the catalog was stable.
            Verdict::Reread(
                "the outbox tables or the publication may have changed during a large transaction",
            )
        } else if stable.can_hide_changes && self.blocks.rolled_back.contains(&xid) {
            // `can_hide_changes` means that a partition or table could come and go between two
            // checks. If one was added during a savepoint that was rolled back, protocol 2 may omit
            // its later rows.
            Verdict::Reread("a large transaction has rolled back a savepoint")
        } else if !is_commit || snapshot.sees(full_xid) || sabotage::active(Fault::SkipCommitCheck)
        {
            // Only a commit must wait for a check that sees it, which proves that the catalog was
            // stable to the end.
            Verdict::Discard
        } else if *checked_at < blocked_since + COMMIT_VISIBILITY_TIMEOUT {
            Verdict::AwaitCheck
        } else {
            Verdict::Reread("a large transaction has committed but is not visible")
        }
    }

    /// Drops a message, and only tracks the block, the rollback or the position that it carries.
    fn discard(&mut self, message: Streamed) {
        match message {
            Streamed::Start { .. } => {
                self.blocks.is_open = true;
                self.request_check(Urgency::Routine);
            }
            Streamed::Content => {}
            Streamed::Stop => self.blocks.is_open = false,
            // Different IDs mean that only a savepoint was rolled back, and the transaction
            // continues.
            Streamed::Abort { xid, subxid } if xid != subxid => {
                self.blocks.rolled_back.insert(xid);
            }
            Streamed::Abort { xid, .. } => {
                self.blocks.rolled_back.remove(&xid);
            }
            Streamed::Commit { xid, end_lsn } => {
                self.blocks.rolled_back.remove(&xid);
                // A commit without events advances the position like a keepalive.
                let in_transaction = false;
                self.on_keepalive(end_lsn, in_transaction);
            }
        }
    }
}
