//! Notes in `pgoutbox.relay` how far the relay is, renews its lease with that, and marks delivered rows.
//!
//! What was handed over waits here until the relay confirms it. Writes are gathered, and need not reach the disk at once: one
//! that is lost costs copies, not events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant};
use tokio_postgres::types::ToSql;

use super::incarnation::Incarnation;
use super::lease::{LEASE, ThisProcess};
use super::page::id_array;
use super::polled_table::{PolledTable, PollingWay, ReadOnce};
use super::snapshot::{snapshot, whole_xid};
use super::status_column::RowMark;
use crate::config::SourceConfig;
use crate::outbox::Position;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::TableName;
use crate::postgres::replication::rows::TEXT_FORMAT;
use crate::postgres::replication::slot::SlotStart;
use crate::postgres::store::parked::{OTHER_HOLDER, ParkingHolder};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// Between two writes while events flow.
const PACE: Duration = Duration::from_millis(250);

const WRITING: &str = "writing `pgoutbox.relay`";

/// A snapshot that sees no row: transactions of clients begin with 3.
pub(super) const NOTHING_SEEN: &str = "3:3:";

// From here on the slot's marker says how far the relay is.
const HAND_OVER: &str = "\
UPDATE pgoutbox.relay
SET created_lsn = $3::text::pg_lsn, created_at = now(), slot_limit = NULL,
    published_from = $4::text::pg_snapshot, published_to = $4::text::pg_snapshot,
    published_at = $5::text::timestamptz, published_of = NULL,
    polled = NULL, held_by = NULL, held_until = NULL, updated_at = now()
WHERE slot = $1 AND epoch = $2 AND $same_server$
RETURNING set_config('synchronous_commit', 'local', true)";

const READ: &str = "\
SELECT published_to::text AS seen, published_at::text AS seen_at, polled::json
FROM pgoutbox.relay
WHERE slot = $1 AND published_to IS NOT NULL AND published_at IS NOT NULL";

// The function is called before the commit.
const WRITE: &str = "\
UPDATE pgoutbox.relay
SET published_to = $3::text::pg_snapshot, published_at = $4::text::timestamptz, published_of = NULL,
    polled = $5, held_by = $6, held_until = clock_timestamp() + $7 * interval '1 second',
    updated_at = now()
WHERE slot = $1 AND epoch = $2 AND $same_server$
RETURNING set_config('synchronous_commit', 'off', true)";

/// How far a relay is: everything that the snapshot `seen` sees is settled, and of a later one what `polled` says.
#[derive(Clone, Debug, Deserialize)]
pub struct Progress {
    pub(super) seen: String,
    /// When the snapshot was taken, as PostgreSQL prints it in UTC.
    pub(super) seen_at: String,
    pub(super) polled: Option<Polled>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Polled {
    /// Where the WAL ended when the last round began.
    pub(super) lsn: Lsn,
    /// Events of the round so far.
    pub(super) rows: u32,
    /// What is done of a round that is not over.
    pub(super) round: Option<HalfRound>,
    /// The slot that will go on, once everything before it is settled.
    pub(super) slot: Option<SlotStart>,
    /// If the tables are read only until then.
    pub(super) once: Option<ReadOnce>,
    /// Tables that could not be read, by their names in SQL, each with the last snapshot up to which it was.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) held: BTreeMap<String, String>,
    /// All tables that the relay reads, by their names in SQL, so that it holds back no rows of others. `None` if a pattern
    /// may take up more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tables: Option<Vec<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct HalfRound {
    /// The snapshot that it goes up to, and when that was taken.
    pub(super) to: String,
    pub(super) to_at: String,
    /// The table that was read last, by its name in SQL.
    pub(super) table: String,
    /// The last place there; `None`: all of it is done.
    pub(super) after: Option<i64>,
}

impl Progress {
    /// That of the last relay called `name`.
    pub async fn read(session: &SqlSession, name: &str) -> Result<Self, Failure> {
        let doing = format!("reading the position of relay `{name}`");
        session.read(&doing, READ, &[&name]).await?.pop().ok_or_else(|| {
            let message = format!("`pgoutbox.relay` has no stored position for relay `{name}`");
            Failure::fixable(message)
                .fix("run `pgoutbox init`; rows that exist at that time are treated as sent")
        })
    }

    /// The slot that the relay was going over to.
    pub fn slot(&self) -> Option<&SlotStart> {
        self.polled.as_ref()?.slot.as_ref()
    }

    /// If the relay has not polled its tables, and reads them only up to its next slot.
    pub(super) fn once(&self) -> Option<&ReadOnce> {
        self.polled.as_ref()?.once.as_ref()
    }

    /// See [`Polled::held`].
    pub(super) fn held(&self) -> BTreeMap<String, String> {
        self.polled.as_ref().map(|polled| polled.held.clone()).unwrap_or_default()
    }

    /// Makes every row of the table with this SQL name unpublished.
    pub(super) fn rewind(&mut self, table: String) {
        self.polled.get_or_insert_default().held.insert(table, NOTHING_SEEN.to_owned());
    }

    /// Forgets that, since there is no such slot any more.
    pub fn without_slot(mut self) -> Self {
        if let Some(polled) = &mut self.polled {
            polled.slot = None;
        }
        self
    }

    /// In SQL, whether the tables bring the event of a transaction again, of whose number `xid` has the lower half.
    pub fn brings_again(&self, xid: &str) -> Result<String, Failure> {
        let xid = whole_xid(xid, snapshot(&self.seen)?.xmax);
        Ok(format!("NOT pg_visible_in_snapshot({xid}, '{}')", self.seen))
    }

    /// Everything up to here is settled.
    pub fn position(&self) -> Position {
        let polled = self.polled.as_ref();
        polled
            .map(|polled| Position::new(polled.lsn.as_u64(), polled.rows.into()))
            .unwrap_or_default()
    }
}

/// Rows that are to be marked, by their ids.
#[derive(Debug)]
pub(super) struct MarkedRows {
    pub(super) table: Arc<PolledTable>,
    pub(super) mark: RowMark,
    pub(super) ids: Vec<String>,
    /// See [`RowMark::identity`]; empty if the ids are unique.
    pub(super) identities: Vec<String>,
}

/// What holds once `position` is confirmed.
#[derive(Debug)]
struct PolledStep {
    position: Position,
    progress: Progress,
    marked: Option<MarkedRows>,
    is_idle: bool,
}

#[derive(Debug)]
pub(super) struct Ledger {
    holder: ParkingHolder,
    /// The server that `progress` belongs to.
    pub(super) incarnation: Incarnation,
    me: ThisProcess,
    steps: VecDeque<PolledStep>,
    /// As of the last confirmed step.
    progress: Progress,
    marked: Vec<MarkedRows>,
    /// See [`Polled::slot`].
    slot: Option<SlotStart>,
    /// See [`Polled::once`].
    once: Option<ReadOnce>,
    /// See [`Polled::tables`].
    tables: Option<Vec<String>>,
    has_news: bool,
    written_at: Instant,
}

impl Ledger {
    /// The lease has just been taken, to poll the tables of `source`.
    pub(super) fn new(
        holder: ParkingHolder,
        incarnation: Incarnation,
        progress: Progress,
        source: &SourceConfig,
    ) -> Self {
        let names = source.tables.iter().map(|table| TableName::from(table).sql());
        Self {
            tables: source.patterns.is_empty().then(|| names.collect()),
            holder,
            incarnation,
            me: ThisProcess::new(),
            steps: VecDeque::new(),
            once: progress.once().cloned(),
            progress,
            marked: Vec::new(),
            slot: None,
            has_news: false,
            written_at: Instant::now(),
        }
    }

    /// What was handed over up to `position`, with the rows that get a mark for it.
    pub(super) fn add(
        &mut self,
        position: Position,
        progress: Progress,
        marked: Option<MarkedRows>,
    ) {
        self.steps.push_back(PolledStep { position, progress, marked, is_idle: false });
    }

    /// Nothing new was found up to `position`.
    pub(super) fn add_idle(&mut self, position: Position, progress: Progress) {
        // That alone is not worth a write, and one such step stands for all before it.
        if self.steps.is_empty() {
            self.progress = progress;
            return;
        }
        if self.steps.back().is_some_and(|last| last.is_idle) {
            self.steps.pop_back();
        }
        self.steps.push_back(PolledStep { position, progress, marked: None, is_idle: true });
    }

    /// See [`Polled::once`].
    pub(super) fn once(&self) -> Option<&ReadOnce> {
        self.once.as_ref()
    }

    /// Notes the slot that the relay goes over to.
    pub(super) fn goes_over_to(&mut self, slot: &SlotStart) {
        (self.slot, self.has_news) = (Some(slot.clone()), true);
    }

    /// Whether everything that was handed over is confirmed.
    pub(super) fn is_settled(&self) -> bool {
        self.steps.is_empty()
    }

    /// Leaves the rest to the slot.
    pub(super) async fn hand_over(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let Some(SlotStart { position, snapshot, taken_at }) = self.slot.clone() else {
            return Ok(());
        };
        self.note(session, HAND_OVER, &[&position.to_string(), &snapshot, &taken_at]).await
    }

    fn superseded(&self) -> Failure {
        let message =
            format!("another process has taken over polling for relay `{}`", self.holder.slot);
        Failure::transient(message).code(OTHER_HOLDER)
    }

    /// Rows of `table` that have no mark yet and must not be read again: their identities, or their ids if those are unique.
    pub(super) fn under_way(&self, table: &PolledTable) -> Vec<String> {
        let steps = self.steps.iter().filter_map(|step| step.marked.as_ref());
        let all = steps.chain(&self.marked).filter(|marked| marked.table.name == table.name);
        let is_by_id = matches!(&table.way, PollingWay::Mark(RowMark { identity: None, .. }));
        all.flat_map(|marked| if is_by_id { &marked.ids } else { &marked.identities })
            .cloned()
            .collect()
    }

    /// Whether another process may have taken over by now.
    pub(super) fn has_lapsed(&self) -> bool {
        self.written_at.elapsed() >= LEASE
    }

    /// When there will be something to write.
    pub(super) fn next(&self) -> Instant {
        self.written_at + if self.has_news { PACE } else { LEASE / 3 }
    }

    /// Writes what is due, now that `confirmed` is.
    pub(super) async fn keep(
        &mut self,
        session: &SqlSession,
        confirmed: Position,
    ) -> Result<(), Failure> {
        self.confirm(confirmed);
        if Instant::now() >= self.next() { self.write(session, LEASE).await } else { Ok(()) }
    }

    /// Writes for the last time, and lets others poll.
    pub(super) async fn close(
        &mut self,
        session: &SqlSession,
        confirmed: Position,
    ) -> Result<(), Failure> {
        self.confirm(confirmed);
        self.write(session, Duration::ZERO).await
    }

    pub(super) fn confirm(&mut self, confirmed: Position) {
        while self.steps.front().is_some_and(|step| step.position <= confirmed)
            && let Some(step) = self.steps.pop_front()
        {
            self.progress = step.progress;
            self.marked.extend(step.marked);
            self.has_news |= !step.is_idle;
        }
    }

    async fn write(&mut self, session: &SqlSession, lease: Duration) -> Result<(), Failure> {
        let (now, Progress { seen, seen_at, polled }) = (Instant::now(), self.progress.clone());
        let (slot, once) = (self.slot.clone(), self.once.clone());
        let tables = self.tables.clone();
        let polled = Polled { slot, once, tables, ..polled.unwrap_or_default() };
        let polled = serde_json::to_string(&polled);
        let polled = polled.map_err(|error| Failure::definite(WRITING).cause(error))?;
        let (me, seconds) = (self.me.0.clone(), lease.as_secs().cast_signed());
        self.note(session, WRITE, &[&seen, &seen_at, &polled, &me, &seconds]).await?;
        (self.has_news, self.written_at) = (false, now);
        Ok(())
    }
}

impl Ledger {
    /// Changes the relay's row by `sql`, whose first two parameters name it, and marks the rows that are delivered: both or
    /// neither, since a parked event whose row has a mark is nowhere else.
    async fn note(
        &mut self,
        session: &SqlSession,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<(), Failure> {
        let has_marks = !self.marked.is_empty();
        if has_marks {
            session.batch(WRITING, "BEGIN").await?;
        }
        for marked in &self.marked {
            marked.write(session).await?;
        }
        let ParkingHolder { slot, epoch, .. } = &self.holder;
        let ours: [&(dyn ToSql + Sync); 2] = [slot, epoch];
        let sql = sql.replace("$same_server$", &self.incarnation.condition());
        let written = session.query_opt(WRITING, &sql, &[&ours, parameters].concat()).await?;
        if has_marks {
            // On another server, the same IDs may belong to rows that were never read.
            session.batch(WRITING, if written.is_some() { "COMMIT" } else { "ROLLBACK" }).await?;
        }
        if written.is_none() {
            self.incarnation.verify(session).await?;
            return Err(self.superseded());
        }
        self.marked.clear();
        Ok(())
    }
}

impl MarkedRows {
    async fn write(&self, session: &SqlSession) -> Result<(), Failure> {
        let Self {
            table,
            mark: RowMark { is_unsent, set, id, id_type, identity, .. },
            ids,
            identities,
        } = self;
        let was_read = identity.as_ref().map_or("true".to_owned(), |identity| {
            format!("{identity} = ANY ({})", id_array(identities, "text"))
        });
        let sql = format!(
            "{TEXT_FORMAT}SET LOCAL synchronous_commit = off; \
             UPDATE {} SET {set} WHERE {id} = ANY ({}) AND {was_read} AND {is_unsent}",
            table.name.sql(),
            id_array(ids, id_type)
        );
        let doing = format!("updating the status column of `{}`", table.name);
        session.texts(&doing, &sql).await.map(drop)
    }
}
