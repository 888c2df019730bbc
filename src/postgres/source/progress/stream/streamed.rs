//! The reader's rules for `large_transactions: stream` (docs/internals/design.md, "Large transactions").
//!
//! Protocol 2 can omit committed rows and include rolled-back ones, so it serves only to discard a transaction that
//! provably has no events. Any other is read again with protocol 1.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use super::super::{Protocol, Urgency};
use super::{StreamState, VISIBILITY};
use crate::postgres::replication::pgoutput::Streamed;
use crate::primitives::sabotage::{self, Fault};

/// How long a commit may stay invisible. A synchronous standby can be seconds behind after a bulk job.
const MAX_INVISIBLE: Duration = Duration::from_secs(30);
/// A transaction that the origin filter excludes may end without a message, so its entry stays.
const MAX_ROLLED_BACK: usize = 1000;

/// The state of one connection.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    is_open: bool,
    /// Open transactions that have rolled back a streamed savepoint.
    rolled_back: BTreeSet<u32>,
    needs_fallback: bool,
}

enum Verdict {
    Discard,
    AwaitCheck,
    Reread(&'static str),
}

impl StreamState {
    pub fn protocol(&self) -> Protocol {
        self.report.protocol
    }

    pub fn is_in_block(&self) -> bool {
        self.blocks.is_open
    }

    /// Nothing more may be read from this connection.
    pub fn needs_fallback(&self) -> bool {
        self.blocks.needs_fallback
    }

    /// Returns false if the reader is blocked, and must pass the message again with the next permit.
    pub fn on_streamed(&mut self, now: Instant, message: Streamed) -> bool {
        let since = self.report.blocked_since.take().unwrap_or(now);
        match self.judge(message, since) {
            Verdict::Discard => self.discard(message),
            Verdict::Reread(reason) => self.fall_back(reason),
            Verdict::AwaitCheck => {
                self.report.blocked_since = Some(since);
                self.request_check(if now < since + VISIBILITY {
                    Urgency::Immediate
                } else {
                    Urgency::Routine
                });
            }
        }
        self.report.blocked_since.is_none()
    }

    pub fn fall_back(&mut self, reason: &str) {
        info!(reason, "falling back to pgoutput protocol 1");
        self.blocks.needs_fallback = true;
        self.report.protocol = Protocol::V1;
    }

    /// The protocol with which to reconnect at [`StreamState::received`]. Ask only between transactions.
    pub fn next_protocol(&self) -> Option<Protocol> {
        if self.blocks.needs_fallback {
            return Some(Protocol::V1);
        }
        (self.permit.ends_fallback == Some(self.report.reconnects)).then_some(Protocol::V2)
    }

    /// The new walsender has acquired the slot.
    pub fn on_reconnected(&mut self, protocol: Protocol) {
        self.blocks = Blocks::default();
        self.report.protocol = protocol;
        self.report.reconnects += 1;
    }

    /// Whether the tracker has verified that nobody used the slot between two connections. If not, the reader is blocked.
    pub fn admit_connection(&mut self, now: Instant) -> bool {
        let since = self.report.blocked_since.take().unwrap_or(now);
        if !self.is_verified() {
            self.report.blocked_since = Some(since);
            self.request_check(Urgency::Immediate);
        }
        self.is_verified()
    }

    pub(super) fn is_verified(&self) -> bool {
        self.permit.verified_reconnects == self.report.reconnects
    }

    fn judge(&self, message: Streamed, since: Instant) -> Verdict {
        let (xid, is_commit) = match message {
            Streamed::Content if sabotage::active(Fault::DiscardStreamedRows) => {
                return Verdict::Discard;
            }
            Streamed::Content => {
                return Verdict::Reread("a streamed transaction has published changes");
            }
            Streamed::Abort { .. } if self.blocks.rolled_back.len() >= MAX_ROLLED_BACK => {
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
        let full_xid = snapshot.whole(xid);
        if sabotage::active(Fault::IgnoreCatalogChange) {
            Verdict::Discard
        } else if full_xid < stable.first_xid {
            Verdict::Reread(
                "the outbox tables or the publication may have changed during a large transaction",
            )
        } else if stable.can_hide_changes && self.blocks.rolled_back.contains(&xid) {
            Verdict::Reread("a large transaction has rolled back a savepoint")
        } else if !is_commit || snapshot.sees(full_xid) || sabotage::active(Fault::SkipCommitCheck)
        {
            Verdict::Discard
        } else if *checked_at < since + MAX_INVISIBLE {
            Verdict::AwaitCheck
        } else {
            Verdict::Reread("a large transaction has committed but is not visible")
        }
    }

    fn discard(&mut self, message: Streamed) {
        match message {
            Streamed::Start { .. } => {
                self.blocks.is_open = true;
                self.request_check(Urgency::Routine);
            }
            Streamed::Content => {}
            Streamed::Stop => self.blocks.is_open = false,
            Streamed::Abort { xid, subxid } if xid != subxid => {
                _ = self.blocks.rolled_back.insert(xid);
            }
            Streamed::Abort { xid, .. } => _ = self.blocks.rolled_back.remove(&xid),
            Streamed::Commit { xid, end_lsn } => {
                self.blocks.rolled_back.remove(&xid);
                self.keepalive(end_lsn, false);
            }
        }
    }
}
