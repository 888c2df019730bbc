//! Implements a relay's lease, the row of `pgoutbox_state` that lets only one instance change the
//! relay's state.
//!
//! Each change is one conditional batch that requires the lease's owner and version, and raises the
//! version. Checking the owner alone would not be enough, because a write that timed out could take
//! effect after later ones. After an uncertain outcome, the same batch is repeated before any
//! other. A standby takes over once the version stops changing.

use std::time::Duration;

use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::host;
use tokio::time::Instant;

use super::progress::Progress;
use super::table::{StatePartition, to_json};
use crate::client::{Consistency, Param, Query};

/// The value of the lease row's `kind` column. Its `name` is empty, and its column `meta` has the
/// progress as JSON.
const KIND: &str = "lease";
/// The failure code which means that another process has taken or removed the lease.
const FENCED: &str = "fenced";

/// The lease as it is stored.
#[derive(Clone, Debug)]
pub struct LeaseRow {
    /// The process that holds the lease, or `None` before the first start and after a clean stop.
    pub owner: Option<String>,
    pub version: i64,
    /// How far the relay has read each topic. It also has the holder's lease period, in its field
    /// `lease`.
    pub progress: Progress,
}

/// This process's handle for taking the lease and writing under it.
#[derive(Debug)]
pub struct Lease {
    /// The relay's partition of the state table.
    pub partition: StatePartition,
    /// The owner that the next batch sets. It is this process, or `None` to release the lease.
    owner: Option<String>,
    /// The owner that the next batch expects to find.
    stored_owner: Option<String>,
    /// The version that the next batch expects to find.
    version: i64,
    /// The batch whose outcome is not known yet, and whether it has been sent at least once.
    pending: Option<(Vec<Query>, bool)>,
}

/// Lets a standby detect that the holder has stopped renewing. It remembers the latest version, and
/// when that was first seen. The time is from a monotonic clock, because the wall clocks of two
/// hosts could disagree.
#[derive(Debug, Default)]
pub struct LeaseExpiry(Option<(i64, Instant)>);

impl LeaseRow {
    #[boxed]
    pub async fn read(partition: &StatePartition) -> Result<Option<Self>, Failure> {
        let query = partition.select("owner, version, meta", KIND, /* name */ "");
        let found = partition.client.run(&partition.table, &query, Consistency::Quorum).await?;
        let Some(row) = found.rows.first() else { return Ok(None) };
        let owner = row.text(0).map(str::to_owned);
        let version = row.int(1).unwrap_or_default();
        Ok(Some(Self { owner, version, progress: partition.parse(row.text(2))? }))
    }

    /// Creates the row without an owner, unless it exists.
    #[boxed]
    pub async fn create(partition: &StatePartition) -> Result<(), Failure> {
        let text = format!(
            "INSERT INTO {} (relay, kind, name, version, meta) VALUES (?, '{KIND}', '', 0, ?) IF NOT EXISTS",
            partition.table.cql()
        );
        partition
            .apply(Query::new(
                text,
                [(*partition.key).into(), Param::Text(to_json(&Progress::default()))],
            ))
            .await
            .map(drop)
    }

    /// Returns the owner's process ID and host for messages, without the random suffix.
    pub fn holder(&self) -> Option<&str> {
        // An owner has the form "pid 123 on `host` #<random number>".
        self.owner.as_deref()?.split(" #").next()
    }
}

impl LeaseExpiry {
    /// Observes a freshly read row. Returns whether it has no owner, or has not changed for a whole
    /// lease period.
    pub fn is_free(&mut self, row: &LeaseRow) -> bool {
        let unchanged_since = match self.0 {
            Some((version, first_seen_at)) if version == row.version => first_seen_at,
            _ => {
                let now = Instant::now();
                self.0 = Some((row.version, now));
                now
            }
        };
        row.owner.is_none() || unchanged_since.elapsed() >= row.progress.lease
    }
}

impl Lease {
    /// Creates a handle whose first write takes the lease, provided that the stored row still
    /// equals `row`.
    pub fn for_takeover(partition: StatePartition, row: &LeaseRow) -> Self {
        let owner = format!(
            "pid {} on `{}` #{:016x}",
            std::process::id(),
            host::name(),
            rand::random::<u64>()
        );
        Self {
            partition,
            owner: Some(owner),
            stored_owner: row.owner.clone(),
            version: row.version,
            pending: None,
        }
    }

    pub fn owner(&self) -> Option<&str> {
        self.owner.as_deref()
    }

    /// Whether `row` shows that no other handle has written since this one took the lease. A
    /// released lease has no owner, so only its version tells who released it.
    pub fn was_last_to_write(&self, row: &LeaseRow) -> bool {
        row.owner == self.stored_owner && (row.owner.is_some() || row.version == self.version)
    }

    /// Stores the progress, which also renews the lease.
    #[boxed]
    pub async fn save(&mut self, progress: &Progress) -> Result<(), Failure> {
        // The progress is stored in `meta`, so the row's `body` column is not needed.
        let body = None;
        self.write(vec![self.partition.upsert_statement(KIND, /* name */ "", progress, body)]).await
    }

    /// Clears the owner, so that a standby can take over immediately.
    pub async fn release(&mut self) -> Result<(), Failure> {
        self.flush().await?;
        self.owner = None;
        self.write(Vec::new()).await
    }

    /// Deletes the relay's state, which fences any holder.
    pub async fn destroy(mut self) -> Result<(), Failure> {
        let partition = &self.partition;
        let text = format!("DELETE FROM {} WHERE relay = ?", self.partition.table.cql());
        // The deletion must depend on the lease's owner and version, so the batch has an update
        // that only serves to carry that condition. The update leaves no row behind: all
        // statements of a batch have the same timestamp, and a deletion wins such a tie.
        let batch = [
            self.conditional_update("meta = null", Vec::new()),
            Query::new(text, [(*partition.key).into()]),
        ];
        let is_sent = false;
        self.pending = Some((batch.into(), is_sent));
        self.flush().await
    }

    /// Completes any pending batch, and then applies `changes` atomically under the lease.
    #[boxed]
    pub async fn write(&mut self, changes: Vec<Query>) -> Result<(), Failure> {
        self.flush().await?;
        self.queue(changes);
        self.flush().await
    }

    /// Makes `changes` the pending batch. [`Lease::flush`] must have succeeded first, so that no
    /// other batch is pending.
    pub fn queue(&mut self, mut changes: Vec<Query>) {
        let values = vec![self.owner().into(), (self.version + 1).into()];
        changes.insert(0, self.conditional_update("owner = ?, version = ?", values));
        let is_sent = false;
        self.pending = Some((changes, is_sent));
    }

    /// Sends the pending batch. It stays pending unless it has taken effect or certainly never
    /// will. This is safe to cancel.
    #[boxed]
    pub async fn flush(&mut self) -> Result<(), Failure> {
        let Some((batch, is_sent)) = &mut self.pending else { return Ok(()) };
        let was_sent = std::mem::replace(is_sent, true);
        let result = self.partition.client.batch(&self.partition.table, batch).await.inspect_err(
            |failure| {
                // Only a definite rejection of the first attempt proves that the batch will never
                // take effect. If a later attempt is rejected, an earlier one that
                // timed out may still be applied.
                if !was_sent && failure.class() != FailureClass::Transient {
                    self.pending = None;
                }
            },
        )?;

        // If the condition has failed, Cassandra returns the row's current values.
        let owner = result.first_row_with_column("owner").and_then(|(row, index)| row.text(index));
        let version =
            result.first_row_with_column("version").and_then(|(row, index)| row.int(index));
        // If those are the values that this batch sets, an earlier attempt took effect although its
        // response was lost.
        let was_applied_earlier = owner == self.owner() && version == Some(self.version + 1);
        if !result.is_applied() && !was_applied_earlier {
            return Err(
                Failure::transient("another process has taken or removed the lease").code(FENCED)
            );
        }

        self.stored_owner = self.owner.clone();
        self.version += 1;
        self.pending = None;
        Ok(())
    }

    /// Whether a batch may still take effect.
    pub fn is_uncertain(&self) -> bool {
        self.pending.is_some()
    }

    /// Builds the update of the lease row that makes a batch depend on the expected owner and
    /// version. `set` is its `SET` clause, and `values` are that clause's parameters.
    fn conditional_update(&self, set: &str, mut values: Vec<Param>) -> Query {
        let text = format!(
            "UPDATE {} SET {set} WHERE relay = ? AND kind = '{KIND}' AND name = '' IF owner = ? AND version = ?",
            self.partition.table.cql()
        );
        values.extend([
            (*self.partition.key).into(),
            self.stored_owner.as_deref().into(),
            self.version.into(),
        ]);
        Query::new(text, values)
    }
}

/// Whether repeating the operation can succeed.
pub fn is_retriable(failure: &Failure) -> bool {
    failure.class() == FailureClass::Transient && !is_fenced(failure)
}

/// Returns whether the failure means that this process has lost the lease.
pub fn is_fenced(failure: &Failure) -> bool {
    failure.error_code() == Some(FENCED)
}

/// Returns the time between two renewals of a lease of this duration. The holder renews at least
/// four times per lease period, so that the lease survives a failed renewal, and at least once per
/// second, because each renewal also stores the progress.
pub fn renewal_interval(lease: Duration) -> Duration {
    (lease / 4).min(Duration::from_secs(1))
}

/// Returns how long the holder may send after a renewal. The rest of the lease is for the events in
/// flight to be acknowledged or aborted, before a standby can take over.
pub fn sending_period(lease: Duration) -> Duration {
    lease - (lease / 3).min(Duration::from_secs(2))
}
