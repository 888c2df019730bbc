//! Keeps in `pgoutbox.relay` how far the slot may get, and which rows are published (docs/guarantees.md, 13).
//!
//! *The limit* is written ahead of what is confirmed, by about a minute's WAL, so a server at rest gets no
//! write but at the start: each session has a limit of its own before it confirms anything, and so leaves a
//! trace for the one that had the slot before.
//!
//! *What is published* is a snapshot S of the server's transactions, taken together with the WAL's end L: once
//! the slot is confirmed up to L, every row that S sees is out. No confirmation waits for either, unless the
//! server writes more in a moment than it did in the minute before.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;
use tracing::warn;

use super::Subscription;
use super::watermarks::Watermarks;
use crate::failure::{Failure, with_file};
use crate::lsn::Lsn;
use crate::postgres::SqlSession;
use crate::replication::marker::{self, LEAST_AHEAD, Marker, Published, Unsent};
use crate::replication::publication::{self, Places};
use crate::replication::quote::TableName;

/// How far ahead the limit is until it is known how fast the server writes: one segment.
const FIRST: u64 = 16 << 20;
/// Above this, the transactions that ran are left out of a snapshot; some rows then count as unpublished
/// that are not.
const RUNNING: usize = 100;
/// Between two snapshots.
const PACE: Duration = Duration::from_secs(2);

// The snapshot is the statement's own, and so older than the WAL's end that it asks for.
const NOW: &str = "\
SELECT pg_current_snapshot()::text AS snapshot,
       now()::text AS at,
       pg_current_wal_insert_lsn() AS end,
       EXISTS (SELECT FROM pg_replication_slots
               WHERE slot_name = $1::text::name AND active_pid = $2) AS is_ours,
       (SELECT published_of::json FROM pgoutbox.relay WHERE slot = $1) AS places,
       (SELECT published_at::text FROM pgoutbox.relay
        WHERE slot = $1 AND published_from::text IS DISTINCT FROM published_to::text) AS sent_at";

/// What was written last, by which a later session sees whether the server still has it. Noted before the
/// write, since the connection may end before the answer: what is not there after all costs copies, not events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    pub(super) limit: Option<Lsn>,
    pub(super) snapshot: Option<String>,
}

impl Written {
    /// What the marker has at the start of a session.
    pub(super) fn of(marker: &Marker) -> Self {
        let snapshot = marker.published.as_ref().map(|published| published.snapshot.clone());
        Self { limit: marker.limit, snapshot }
    }

    /// Whether the marker bounds what was confirmed.
    pub fn has_limit(&self) -> bool {
        self.limit.is_some()
    }

    /// Whether this is what the server has: no other client has used the slot since, and the server was not
    /// restored to an earlier state.
    pub fn is_in(&self, marker: &Marker) -> bool {
        *self == Self::of(marker)
    }
}

#[derive(Debug)]
pub(super) struct Record {
    subscription: Arc<Subscription>,
    slot: String,
    /// The server's process that streams to us: what another server says is of no use.
    walsender: i32,
    /// The places that were last reported as not the stored ones.
    warned_of: Option<Places>,
    /// Bytes that the limit is ahead of the WAL's end.
    ahead: u64,
    looked: Option<(Instant, Lsn)>,
    /// Transactions with events whose rows a stored snapshot sees, and those that were read at the last
    /// look: a row may come before a query can see it.
    marked: u64,
    read: u64,
    waiting: Option<Snapshot>,
    has_stored: bool,
    /// Events are of transactions before this one.
    events_before: u64,
    /// All transactions before this one had ended at the stored snapshot. While that is lower, rows without their writer's
    /// transaction may count as unpublished.
    ended_before: u64,
    /// When the last snapshot was taken.
    taken: Option<Instant>,
    has_failed: bool,
}

/// What is published once everything before `end` is confirmed.
#[derive(Debug)]
struct Snapshot {
    published: Published,
    end: Lsn,
    /// Transactions with events that it sees for certain.
    transactions: u64,
}

#[derive(Deserialize)]
struct Now {
    snapshot: String,
    at: String,
    end: Lsn,
    /// Whether this is the server that streams.
    is_ours: bool,
    /// What the marker has.
    places: Option<Places>,
    /// When events were last known to be sent, if any were.
    sent_at: Option<String>,
}

impl Record {
    /// `None` for a temporary slot, which has no marker, and under state format 0.
    pub(super) fn new(subscription: &Arc<Subscription>, walsender: i32) -> Option<Self> {
        Some(Self {
            subscription: Arc::clone(subscription),
            slot: subscription.checkpointed_slot()?.to_owned(),
            walsender,
            warned_of: None,
            ahead: FIRST,
            looked: None,
            marked: 0,
            read: 0,
            waiting: None,
            has_stored: false,
            events_before: 0,
            ended_before: 0,
            taken: None,
            has_failed: false,
        })
    }

    /// Writes what there is to write; `places` are those of the tables, while the publication covers them all.
    /// If that fails, it is tried again at the next look.
    pub(super) async fn keep(
        &mut self,
        session: &SqlSession,
        marks: &Watermarks,
        places: Option<&Places>,
    ) {
        match self.try_keep(session, marks, places).await {
            Ok(()) => self.has_failed = false,
            Err(failure) => {
                marks.lift_limit_if_reached();
                if !std::mem::replace(&mut self.has_failed, true) {
                    warn!(
                        %failure,
                        "cannot write `pgoutbox.relay`; if the relay stops before a write \
                         succeeds, it may reject the slot as replaced at the next start"
                    );
                }
            }
        }
    }

    async fn try_keep(
        &mut self,
        session: &SqlSession,
        marks: &Watermarks,
        places: Option<&Places>,
    ) -> Result<(), Failure> {
        let doing = "reading the server's position";
        let now = session.read::<Now>(doing, NOW, &[&self.slot, &self.walsender]).await?;
        let Some(now) = now.into_iter().next().filter(|now| now.is_ours) else {
            // This is not the server that streams, so no limit can be kept here.
            marks.lift_limit();
            return Ok(());
        };
        self.measure(now.end);
        if marks.written_limit().is_none_or(|limit| limit < now.end.plus(self.ahead / 2)) {
            // Never the same twice, so that another session's can be distinguished from ours.
            let limit = now.end.plus(self.ahead).plus(rand::random::<u16>().into());
            marks.note(|written| written.limit = Some(limit));
            marker::set_limit(session, &self.slot, limit).await?;
            marks.limit.set(limit);
        }
        match places {
            Some(places) if self.is_continuous(session, places, now.places.as_ref()).await? => {
                self.publish(session, marks, now, places).await
            }
            _ => {
                self.waiting = None;
                Ok(())
            }
        }
    }

    /// Whether the publication has covered the tables ever since the stored snapshot. If not, that stays as it
    /// is, and a warning says how many rows may be missing.
    async fn is_continuous(
        &mut self,
        session: &SqlSession,
        places: &Places,
        stored: Option<&Places>,
    ) -> Result<bool, Failure> {
        let Some(stored) = stored else {
            marker::set_places(session, &self.slot, places).await?;
            return Ok(true);
        };
        if places.continue_from(stored) {
            if places.are_all_in(stored) {
                return Ok(true);
            }
            // From now on a gap of a table that has come is noticed too.
            let noted = self.doubted(session, places, stored).await?;
            marker::set_places(session, &self.slot, &noted).await?;
            return Ok(noted == *places);
        }
        if self.warned_of.as_ref() != Some(places) {
            self.warned_of = Some(places.clone());
            let marker = marker::read(session, &self.slot).await?;
            let source = &self.subscription.source;
            let unsent = Unsent::count(session, source, marker.as_ref()).await?;
            let failure = marker::created_again(&unsent);
            let fix = failure.known_fix().unwrap_or_default();
            let fix = with_file(fix, self.subscription.file.as_deref());
            warn!(slot = %self.slot, fix, "{failure}");
        }
        Ok(false)
    }

    /// The places, with doubt about tables that have come by themselves, after their first rows. Those that somebody
    /// has named begin with what is written from then on.
    async fn doubted(
        &self,
        session: &SqlSession,
        places: &Places,
        stored: &Places,
    ) -> Result<Places, Failure> {
        let (source, mut noted) = (&self.subscription.source, places.clone());
        let tables = publication::tables(session, source).await?;
        let tenants = tables
            .iter()
            .filter(|it| !source.tables.contains(it))
            .map(|it| (TableName::from(it), it));
        let children = publication::children(session, source, &tables).await?.into_iter();
        let children = children.filter_map(|child| Some((child.name, tables.get(child.root)?)));
        let unknown: Vec<_> =
            tenants.chain(children).filter(|(name, _)| !stored.has(name)).collect();
        for (name, root) in unknown {
            // Where the rows may not be read, there may be some.
            if publication::came_late(session, &source.publication, &name, &root.into())
                .await
                .unwrap_or(true)
            {
                noted.doubt(&name);
            }
        }
        Ok(noted)
    }

    /// A minute's WAL at the speed since the last look; what was more goes down by half a look.
    fn measure(&mut self, end: Lsn) {
        let now = Instant::now();
        if let Some((then, before)) = self.looked.replace((now, end)) {
            let millis = now.duration_since(then).as_millis().max(1);
            let minute = u128::from(end.bytes_since(before)).saturating_mul(60_000) / millis;
            let minute = u64::try_from(minute).unwrap_or(u64::MAX);
            self.ahead = minute.max(self.ahead / 2).max(LEAST_AHEAD);
        }
    }

    /// Stores the snapshot that waits, once it holds, and takes another one while events are read.
    async fn publish(
        &mut self,
        session: &SqlSession,
        marks: &Watermarks,
        now: Now,
        places: &Places,
    ) -> Result<(), Failure> {
        let before = std::mem::replace(&mut self.read, marks.transactions.load(Ordering::Acquire));
        if let Some(waiting) = self.waiting.take_if(|it| it.end <= marks.reported.get()) {
            let Snapshot { published, transactions, .. } = waiting;
            marks.note(|written| written.snapshot = Some(published.snapshot.clone()));
            self.ended_before = bounds(&published.snapshot).0;
            marker::set_published(session, &self.slot, &published).await?;
            marks.published.notify_one();
            (self.marked, self.has_stored) = (transactions, true);
        }
        let is_time = self.taken.is_none_or(|taken| taken.elapsed() >= PACE);
        let has_news = self.marked < self.read;
        // The first one is for what the last session has sent and not noted, and says nothing of events since.
        let is_late = !self.has_stored && now.sent_at.is_some();
        let (oldest_running, next) = bounds(&now.snapshot);
        let is_clearer = self.has_stored
            && self.ended_before < self.events_before
            && self.events_before <= oldest_running;
        if self.waiting.is_none() && (has_news || is_late || is_clearer) && is_time {
            self.taken = Some(Instant::now());
            if has_news || is_late {
                self.events_before = next;
            }
            let Now { snapshot, at, end, sent_at, .. } = now;
            let at = sent_at.filter(|_| !has_news).unwrap_or(at);
            let published = Published { snapshot: coarse(snapshot), at, of: places.clone() };
            self.waiting = Some(Snapshot { published, end, transactions: before });
        }
        Ok(())
    }
}

/// `xmin` and `xmax` of a snapshot: all before the first have ended, and none from the second on has begun.
fn bounds(snapshot: &str) -> (u64, u64) {
    let mut numbers = snapshot.split(':').map(|number| number.parse().unwrap_or_default());
    (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default())
}

/// `xmin:xmax:running,…`, or `xmin:xmin:` where many ran.
fn coarse(snapshot: String) -> String {
    let (xmin, running) = (snapshot.split(':').next(), snapshot.split(',').count());
    match xmin {
        Some(xmin) if running > RUNNING => format!("{xmin}:{xmin}:"),
        _ => snapshot,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_of_many_transactions_keeps_the_oldest_alone() {
        assert_eq!(coarse("7:9:7,8".to_owned()), "7:9:7,8");
        let many: Vec<_> = (7..207).map(|xid| xid.to_string()).collect();
        assert_eq!(coarse(format!("7:207:{}", many.join(","))), "7:7:");
    }

    #[test]
    fn a_restored_server_does_not_have_what_was_written() {
        let marker = |limit, snapshot: &str| Marker {
            system_identifier: "71".to_owned(),
            timeline: 1,
            created_lsn: Lsn::new(1),
            created_at: None,
            limit: Some(Lsn::new(limit)),
            published: Some(Published {
                snapshot: snapshot.to_owned(),
                at: String::new(),
                of: Places::default(),
            }),
            home: None,
            polls: false,
        };
        let written = Written { limit: Some(Lsn::new(9)), snapshot: Some("8:8:".to_owned()) };
        assert!(written.is_in(&marker(9, "8:8:")));
        assert!(!written.is_in(&marker(9, "7:7:")));
        assert!(!written.is_in(&marker(5, "8:8:")));
    }
}
