//! Reads and writes the application's lock table, in which a relay acts as one of its group's
//! consumers.
//!
//! The table has a row per consumer group, topic and partition, with a committed offset and the
//! lock's expiry time. By holding the locks, a relay keeps out the consumers that it replaces. By
//! committing its offsets, it lets them resume if the operator switches back to them. The relay's
//! own safety does not depend on these locks, but on its lease in `pgoutbox_state`.
//!
//! `config.lock_columns` names the columns for the group, topic, partition, offset and expiry, in
//! that order.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::try_join_all;
use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;

use super::progress::Progress;
use crate::client::{Client, Consistency, Param, Query, TableName, identifier};
use crate::offset::{Offset, OffsetOrder, in_future};
use crate::outbox::Outbox;
use crate::schema;

/// How many lock rows are updated concurrently.
const MAX_CONCURRENT_UPDATES: usize = 16;
/// How many of its latest expiry times a process recognizes as its own.
const MAX_OWN_EXPIRY_TIMES: usize = 16;

#[derive(Clone, Debug)]
pub struct LockTable {
    client: Client,
    config: CassandraConfig,
    /// How the outbox table sorts its offsets.
    order: OffsetOrder,
    pub name: TableName,
    /// The CQL condition for one row: group, topic and partition.
    row_condition: String,
}

/// One row of the lock table.
#[derive(Clone, Debug)]
pub struct Lock {
    pub group: String,
    pub topic: String,
    pub partition: u32,
    /// The committed offset, if there is one.
    pub offset: Option<Offset>,
    /// When the lock expires, in milliseconds since 1970. It is `None` if the row or the value is
    /// missing.
    expires_at_ms: Option<i64>,
}

/// The expiry times that this process has written lately. The table has no owner column, so the
/// process recognizes its own locks by these times.
#[derive(Clone, Debug, Default)]
pub struct OwnLocks(Arc<parking_lot::Mutex<VecDeque<i64>>>);

impl Lock {
    /// Returns whether the lock is held and has not expired.
    pub fn is_live(&self) -> bool {
        self.expires_at_ms.is_some_and(|until| until > Timestamp::now().as_micros() / 1000)
    }

    /// Describes, for a message, the other consumer that holds this lock.
    pub fn holder(&self) -> String {
        format!(
            "another consumer, which has locked partition {} of `{}`",
            self.partition, self.topic
        )
    }
}

impl LockTable {
    pub fn new(Outbox { client, config, offset_order: order, .. }: &Outbox) -> Self {
        let [group, topic, partition, ..] = config.lock_columns.each_ref().map(|it| identifier(it));
        let row_condition = format!("{group} = ? AND {topic} = ? AND {partition} = ?");
        Self {
            client: client.clone(),
            config: config.clone(),
            name: schema::locks(config).name,
            row_condition,
            order: *order,
        }
    }

    /// Reads the locks of all groups.
    #[boxed]
    pub async fn all(&self) -> Result<Vec<Lock>, Failure> {
        let columns = self.config.lock_columns.each_ref().map(|it| identifier(it)).join(", ");
        let query = Query::new(format!("SELECT {columns} FROM {}", self.name.cql()), []);
        let rows = self.client.pages(&self.name, query, Consistency::Quorum).all().await?;
        let locks = rows.iter().filter_map(|row| {
            let group = row.text(0)?.to_owned();
            let topic = row.text(1)?.to_owned();
            let partition = row.int(2)?.try_into().ok()?;
            Some(Lock {
                group,
                topic,
                partition,
                offset: row.offset(3).map(|it| self.order.convert(it)),
                expires_at_ms: row.int(4),
            })
        });
        Ok(locks.collect())
    }

    /// Takes or renews the locks of this shard's partitions, and commits the cursors of `progress`
    /// as their offsets. Returns `None` on success, or else a lock that another consumer holds
    /// or has just changed.
    pub async fn renew(
        &self,
        own: &OwnLocks,
        progress: &Progress,
    ) -> Result<Option<Lock>, Failure> {
        let expires_at_ms = in_future(self.config.lease).as_micros() / 1000;
        let locks = self.read_shard_locks().await?;
        {
            let mut own = own.0.lock();
            let is_own = |lock: &Lock| {
                lock.expires_at_ms.is_some_and(|expires_at_ms| own.contains(&expires_at_ms))
            };
            if let Some(other) = locks.iter().find(|lock| lock.is_live() && !is_own(lock)) {
                return Ok(Some(other.clone()));
            }
            own.push_front(expires_at_ms);
            own.truncate(MAX_OWN_EXPIRY_TIMES);
        }
        self.write(&locks, expires_at_ms, progress).await
    }

    /// Commits the cursors of `progress` to the locks that this process holds, and makes those
    /// expire now.
    pub async fn release(&self, own: &OwnLocks, progress: &Progress) -> Result<(), Failure> {
        let mut locks = self.read_shard_locks().await?;
        locks.retain(|lock| {
            lock.expires_at_ms.is_some_and(|expires_at_ms| own.0.lock().contains(&expires_at_ms))
        });
        self.write(&locks, Timestamp::now().as_micros() / 1000, progress).await.map(drop)
    }

    /// Checks the permission to write, by deleting a row that cannot exist.
    pub async fn check_writable(&self) -> Result<(), Failure> {
        let query = Query::new(
            format!("DELETE FROM {} WHERE {} IF EXISTS", self.name.cql(), self.row_condition),
            // These are the group, the topic and the partition.
            ["/".into(), "/".into(), Param::Int(-1)],
        );
        self.client.run(&self.name, &query, Consistency::Quorum).await.map(drop)
    }

    /// Returns the CQL that deletes a group's locks for a topic, for an operator to run.
    pub fn delete_statement(&self, group: &str, topic: &str, partitions: &[u32]) -> String {
        use crate::client::literal;
        let [group_column, topic_column, partition, ..] =
            self.config.lock_columns.each_ref().map(|it| identifier(it));
        let partitions: Vec<_> = partitions.iter().map(u32::to_string).collect();
        format!(
            "DELETE FROM {} WHERE {group_column} = {} AND {topic_column} = {} AND {partition} IN ({})",
            self.name.cql(),
            literal(group),
            literal(topic),
            partitions.join(", ")
        )
    }

    /// Reads the lock of each topic and partition of this shard. A missing row yields a lock
    /// without offset and expiry.
    async fn read_shard_locks(&self) -> Result<Vec<Lock>, Failure> {
        let CassandraConfig {
            group,
            topics,
            partitions,
            sharding,
            lock_columns: [.., offset, expiry_column],
            ..
        } = &self.config;
        let text: Arc<str> = format!(
            "SELECT {}, {} FROM {} WHERE {}",
            identifier(offset),
            identifier(expiry_column),
            self.name.cql(),
            self.row_condition
        )
        .into();

        let mut locks = Vec::new();
        let mut queries = Vec::new();
        for topic in topics {
            for partition in (0..*partitions).filter(|it| sharding.own_shard.owns_partition(*it)) {
                queries.push(Query::new(
                    Arc::clone(&text),
                    [(**group).into(), (**topic).into(), partition.into()],
                ));
                locks.push(Lock {
                    group: group.clone(),
                    topic: topic.clone(),
                    partition,
                    offset: None,
                    expires_at_ms: None,
                });
            }
        }

        let results = self.client.run_all(&self.name, &queries, Consistency::Quorum).await?;
        for (lock, result) in locks.iter_mut().zip(&results) {
            let Some(row) = result.rows.first() else { continue };
            lock.offset = row.offset(0).map(|it| self.order.convert(it));
            lock.expires_at_ms = row.int(1);
        }
        Ok(locks)
    }

    /// Sets the expiry time and the offset of each lock, provided that its expiry time is unchanged
    /// since it was read. Returns `None` on success, or else the first lock that has changed.
    async fn write(
        &self,
        locks: &[Lock],
        expires_at_ms: i64,
        progress: &Progress,
    ) -> Result<Option<Lock>, Failure> {
        let [.., offset, expiry] = self.config.lock_columns.each_ref().map(|it| identifier(it));
        let text: Arc<str> = format!(
            "UPDATE {} SET {offset} = ?, {expiry} = ? WHERE {} IF {expiry} = ?",
            self.name.cql(),
            self.row_condition
        )
        .into();

        for chunk in locks.chunks(MAX_CONCURRENT_UPDATES) {
            let update = |Lock {
                              group,
                              topic,
                              partition,
                              offset,
                              expires_at_ms: expected_expiry,
                          }: &Lock| {
                // An offset never moves backwards, because another consumer may have read further
                // than this relay.
                let own_offset = progress.topics.get(topic).map(|it| it.cursor.offset());
                let offset = [own_offset, *offset].into_iter().flatten().max();
                let values = [
                    offset.map(|it| self.order.convert(it)).into(),
                    expires_at_ms.into(),
                    (**group).into(),
                    (**topic).into(),
                    (*partition).into(),
                    (*expected_expiry).into(),
                ];
                Query::new(Arc::clone(&text), values)
            };
            let updates: Vec<_> = chunk.iter().map(update).collect();
            let running: Vec<_> = updates
                .iter()
                .map(|update| self.client.run(&self.name, update, Consistency::Quorum))
                .collect();
            let results = try_join_all(running).await?;
            if let Some((lock, _)) =
                chunk.iter().zip(results).find(|(_, result)| !result.is_applied())
            {
                return Ok(Some(lock.clone()));
            }
        }
        Ok(None)
    }
}
