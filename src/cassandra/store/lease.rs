//! A relay's lease, which fences every change of its state.
//!
//! Each change is one batch that requires the lease's owner and version, and raises the version. An owner alone would not
//! do: a write that timed out could take effect after later ones. After an uncertain outcome, the same batch is repeated
//! before any other.

use std::time::Duration;

use tokio::time::Instant;

use super::progress::Progress;
use super::table::{StatePartition, json};
use crate::cassandra::client::{Consistency, Param, Query};
use crate::primitives::failure::{Class, Failure};
use crate::primitives::host;

const KIND: &str = "lease";
const FENCED: &str = "fenced";

#[derive(Clone, Debug)]
pub struct LeaseRow {
    /// `None` after a clean stop.
    pub owner: Option<String>,
    pub version: i64,
    pub progress: Progress,
}

#[derive(Debug)]
pub struct Lease {
    pub rows: StatePartition,
    /// The owner that the next batch sets, and the one that it requires.
    owner: Option<String>,
    stored_owner: Option<String>,
    version: i64,
    /// A batch whose outcome is not known, and whether it was sent.
    pending: Option<(Vec<Query>, bool)>,
}

/// Tells from a monotonic clock whether the holder has stopped renewing. Wall clocks could disagree.
#[derive(Debug, Default)]
pub struct Expiry(Option<(i64, Instant)>);

impl LeaseRow {
    pub async fn read(rows: &StatePartition) -> Result<Option<Self>, Failure> {
        let query = rows.select("owner, version, meta", KIND, "");
        let found = rows.client.run(&rows.table, &query, Consistency::Quorum).await?;
        let Some(row) = found.rows.first() else { return Ok(None) };
        let owner = row.text(0).map(str::to_owned);
        let version = row.int(1).unwrap_or_default();
        Ok(Some(Self { owner, version, progress: rows.parse(row.text(2))? }))
    }

    pub async fn create(rows: &StatePartition) -> Result<(), Failure> {
        let text = format!(
            "INSERT INTO {} (relay, kind, name, version, meta) VALUES (?, '{KIND}', '', 0, ?) IF NOT EXISTS",
            rows.table.cql()
        );
        rows.apply(Query::new(text, [(*rows.key).into(), Param::Text(json(&Progress::default()))]))
            .await
            .map(drop)
    }

    /// The owner without its random part.
    pub fn holder(&self) -> Option<&str> {
        self.owner.as_deref()?.split(" #").next()
    }
}

impl Expiry {
    pub fn is_free(&mut self, row: &LeaseRow) -> bool {
        let (_, since) = match self.0.filter(|(version, _)| *version == row.version) {
            Some(seen) => seen,
            None => *self.0.insert((row.version, Instant::now())),
        };
        row.owner.is_none() || since.elapsed() >= row.progress.lease
    }
}

impl Lease {
    /// The first write takes the lease, provided that the row is still as it was read.
    pub fn after(rows: StatePartition, row: &LeaseRow) -> Self {
        let owner = format!(
            "pid {} on `{}` #{:016x}",
            std::process::id(),
            host::name(),
            rand::random::<u64>()
        );
        Self {
            rows,
            owner: Some(owner),
            stored_owner: row.owner.clone(),
            version: row.version,
            pending: None,
        }
    }

    pub fn owner(&self) -> Option<&str> {
        self.owner.as_deref()
    }

    /// Stores the progress, which also renews the lease.
    pub async fn save(&mut self, progress: &Progress) -> Result<(), Failure> {
        self.write(vec![self.rows.put(KIND, "", progress, None)]).await
    }

    /// Lets a standby take over at once.
    pub async fn release(&mut self) -> Result<(), Failure> {
        self.flush().await?;
        self.owner = None;
        self.write(Vec::new()).await
    }

    /// Deletes the relay's state, which fences any holder.
    pub async fn destroy(mut self) -> Result<(), Failure> {
        let rows = &self.rows;
        let text = format!("DELETE FROM {} WHERE relay = ?", self.rows.table.cql());
        // The partition's tombstone also covers the update, which has the same timestamp.
        let batch =
            [self.condition("meta = null", Vec::new()), Query::new(text, [(*rows.key).into()])];
        self.pending = Some((batch.into(), false));
        self.flush().await
    }

    pub async fn write(&mut self, changes: Vec<Query>) -> Result<(), Failure> {
        self.flush().await?;
        self.queue(changes);
        self.flush().await
    }

    /// Makes `changes` the pending batch. [`Lease::flush`] must have succeeded.
    pub fn queue(&mut self, mut changes: Vec<Query>) {
        let values = vec![self.owner().into(), (self.version + 1).into()];
        changes.insert(0, self.condition("owner = ?, version = ?", values));
        self.pending = Some((changes, false));
    }

    /// Settles the pending batch. It stays pending unless it has taken effect or certainly never will. Safe to cancel.
    pub async fn flush(&mut self) -> Result<(), Failure> {
        let Some((batch, is_sent)) = &mut self.pending else { return Ok(()) };
        let was_sent = std::mem::replace(is_sent, true);
        let result =
            self.rows.client.batch(&self.rows.table, batch).await.inspect_err(|failure| {
                self.pending.take_if(|_| !was_sent && failure.class() != Class::Transient);
            })?;
        let owner = result.found("owner").and_then(|(row, index)| row.text(index));
        let version = result.found("version").and_then(|(row, index)| row.int(index));
        if !(result.is_applied() || (owner, version) == (self.owner(), Some(self.version + 1))) {
            return Err(
                Failure::transient("another process has taken or removed the lease").code(FENCED)
            );
        }
        (self.stored_owner, self.version, self.pending) =
            (self.owner.clone(), self.version + 1, None);
        Ok(())
    }

    /// Whether a batch may still take effect.
    pub fn is_uncertain(&self) -> bool {
        self.pending.is_some()
    }

    fn condition(&self, set: &str, mut values: Vec<Param>) -> Query {
        let text = format!(
            "UPDATE {} SET {set} WHERE relay = ? AND kind = '{KIND}' AND name = '' IF owner = ? AND version = ?",
            self.rows.table.cql()
        );
        values.extend([
            (*self.rows.key).into(),
            self.stored_owner.as_deref().into(),
            self.version.into(),
        ]);
        Query::new(text, values)
    }
}

/// Whether repeating the operation can succeed.
pub fn is_retriable(failure: &Failure) -> bool {
    failure.class() == Class::Transient && !is_fenced(failure)
}

pub fn is_fenced(failure: &Failure) -> bool {
    failure.peer_code() == Some(FENCED)
}

/// Between two renewals, whatever the event rate.
pub fn renewal_interval(lease: Duration) -> Duration {
    (lease / 4).min(Duration::from_secs(1))
}
