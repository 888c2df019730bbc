//! Connects to the cluster, and checks that a relay can run on it. `pgoutbox run` fails with the
//! first error, whereas `pgoutbox check` prints every result.
//!
//! The submodule `layout` compares a sample of the rows with the layout. The sample has the heads
//! of some buckets.

mod layout;

use std::sync::Arc;

use pgoutbox_config::{CassandraConfig, Config};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_routing::Router;

use self::layout::check_rows;
pub use self::layout::is_in_expected_bucket;
use super::client::{Client, Consistency, Query, identifier};
use super::listing::{self, BucketHead};
use super::offset::Offset;
use super::outbox::{Bucket, Outbox, Projection};
use super::schema;
use super::store::lease::LeaseRow;
use super::store::locks::LockTable;
use super::store::registry::{ConsumerGroup, Registry, missing_state_failure};
use super::store::table::StatePartition;
use super::store::unread::UnreadBuckets;

/// The result of one check.
#[derive(Clone, Debug)]
pub struct Check {
    pub subject: String,
    pub outcome: Outcome,
}

#[derive(Clone, Debug)]
pub enum Outcome {
    /// The check has passed. The text says what it found.
    Ok(String),
    Warning(Failure),
    Error(Failure),
}

/// A registered group, with everything that commands need to work on it.
#[derive(Clone, Debug)]
pub struct GroupConnection {
    pub outbox: Arc<Outbox>,
    pub registry: Registry,
    pub group: ConsumerGroup,
}

impl GroupConnection {
    /// Connects, and fails unless all tables exist and the configured group is registered.
    #[boxed]
    pub async fn open(cassandra: &CassandraConfig) -> Result<Self, Failure> {
        let client = Client::connect(cassandra).await?;
        let outbox = Outbox::describe(client.clone(), cassandra).await?;
        // The first table is the outbox, which `describe` has just checked.
        for table in schema::tables(cassandra).iter().skip(1) {
            table.require(&client).await?;
        }
        let registry = Registry::new(&client, cassandra);
        Ok(Self { group: registry.require_group(cassandra).await?, outbox, registry })
    }

    /// Returns the partition of the state table that belongs to the configured shard.
    pub fn own_state(&self) -> StatePartition {
        self.registry.relay_state(&self.group, self.outbox.config.shard().index)
    }

    /// Reads a shard's lease row, without taking the lease.
    #[boxed]
    pub async fn read_lease(&self, shard_state: &StatePartition) -> Result<LeaseRow, Failure> {
        LeaseRow::read(shard_state).await?.ok_or_else(|| missing_state_failure(&self.group.name))
    }

    /// Returns the buckets in which the last audit found undelivered stray rows, or `None` before
    /// the first audit.
    #[boxed]
    pub async fn last_audit_result(&self) -> Result<Option<UnreadBuckets>, Failure> {
        // Shard 0 stores the result for the whole group.
        UnreadBuckets::read(&self.registry.relay_state(&self.group, 0)).await
    }

    /// Runs [`Self::basic_checks`] and, if they pass, checks a sample of the rows and the last
    /// audit. Returns the results and the sample. A relay does this only at startup, because
    /// stray rows that appear later raise an alert instead.
    #[boxed]
    pub async fn all_checks(&self, config: &Config) -> (Vec<Check>, Vec<BucketHead>) {
        let mut checks = self.basic_checks(config).await;
        if fail_on_first_error(&checks).is_err() {
            return (checks, Vec::new());
        }

        let (row_checks, heads) = check_sample(&self.outbox, &self.registry).await;
        checks.extend(row_checks);

        let audit_problem = match self.last_audit_result().await {
            Ok(Some(unread_buckets)) => unread_buckets.failure(),
            Ok(None) => None,
            Err(failure) => Some(failure),
        };
        if let Some(failure) = audit_problem {
            checks.push(Check::warning("audit", failure));
        }
        (checks, heads)
    }

    /// Checks the table's columns, the permissions, the lease and the registered topics.
    pub async fn basic_checks(&self, config: &Config) -> Vec<Check> {
        let outbox = &self.outbox;
        let group = &self.group;
        // This sorted list names a data center once for each of its nodes.
        let mut datacenters = outbox.client.datacenters();
        let nodes = counted(datacenters.len() as u64, "node");
        datacenters.dedup();
        let routes = Router::new(config).check_columns(outbox.shape()).map_err(Failure::from);
        let access =
            self.check_access().await.map(|()| "are readable and writable as needed".to_owned());
        let lease = self.read_lease(&self.own_state()).await.map(|row| match row.holder() {
            Some(holder) => format!("its lease was last held by {holder}"),
            None => "its lease is free".to_owned(),
        });

        let mut checks = vec![
            Check::from_result("cluster", Ok(format!("{nodes} in `{}`", datacenters.join("`, `")))),
            Check::from_result(
                format!("table `{}`", outbox.name),
                routes.map(|()| "has the required columns".to_owned()),
            ),
            Check::from_result("tables", access),
            Check::from_result(format!("group `{}`", group.name), lease),
        ];
        for topic in group.topics.keys().filter(|topic| !outbox.config.topics.contains(topic)) {
            let failure =
                Failure::fixable("is no longer configured, but still holds back retention");
            checks.push(Check::warning(
                format!("topic `{topic}`"),
                failure.fix(format!("`{INIT} --prune`")),
            ));
        }
        checks
    }

    /// Checks the permissions by trying each kind of statement. The statements use dummy keys, such
    /// as the topic `/`, so that they match no row.
    async fn check_access(&self) -> Result<(), Failure> {
        let Outbox { client, config, name, bucket_condition: in_bucket, consistency, .. } =
            &*self.outbox;

        // Read from the outbox. The bucket's name must be valid for its column, so use a current
        // one.
        let current_minute = super::offset::minute_of(super::offset::ago(config.delay));
        let bucket_name = config.buckets.names(current_minute).swap_remove(0);
        let bucket = Bucket { partition: 0, name: bucket_name, is_stray: false };
        let row_limit = 1;
        let read = self.outbox.select(
            Projection::Offsets,
            "/",
            &bucket,
            (Offset::MIN, Offset::MAX),
            row_limit,
        );
        client.run(name, &read, *consistency).await?;

        // Delete a nonexistent row from each table that the relay writes: the state table, the lock
        // table and the sent log.
        let unused_row_kind = "check";
        let row_name = "";
        self.own_state().remove(unused_row_kind, row_name).await?;
        LockTable::new(&self.outbox).check_writable().await?;
        let sent = schema::sent(config).name;
        let text = format!(
            "DELETE FROM {} WHERE relay = '/' AND topic = '/' AND minute = 0 AND second = 0 AND page = 0 IF EXISTS",
            sent.cql()
        );
        client.run(&sent, &Query::new(text, []), Consistency::Quorum).await?;

        // The relay deletes from the outbox only if `keep`, the retention period, is set.
        if config.keep.is_some() {
            let offset = identifier(&config.columns.offset);
            let text =
                format!("DELETE FROM {} WHERE {in_bucket} AND {offset} = ? IF EXISTS", name.cql());
            // These are the topic, the partition, the bucket and the offset.
            let values = ["/".into(), 0_u32.into(), (*bucket.name).into(), Offset::MIN.into()];
            client.run(name, &Query::new(text, values), Consistency::Quorum).await?;
        }
        Ok(())
    }
}

impl Check {
    pub fn from_result(subject: impl Into<String>, result: Result<String, Failure>) -> Self {
        Self { subject: subject.into(), outcome: result.map_or_else(Outcome::Error, Outcome::Ok) }
    }

    pub fn warning(subject: impl Into<String>, failure: Failure) -> Self {
        Self { subject: subject.into(), outcome: Outcome::Warning(failure) }
    }
}

/// Compares a sample of the rows with the layout. Returns the results, and the first row of each
/// sampled bucket. A failure to read the sample is only a warning.
pub async fn check_sample(outbox: &Outbox, registry: &Registry) -> (Vec<Check>, Vec<BucketHead>) {
    let read = async {
        // Find the latest time up to which retention has deleted any topic's rows. Older rows are
        // leftover strays, which the check must not take as a sign of what the application
        // writes now.
        let mut cleaned_before = None;
        for topic in &outbox.config.topics {
            if let Some(time) = registry.cleaned_before(topic).await?
                && cleaned_before.is_none_or(|latest| time > latest)
            {
                cleaned_before = Some(time);
            }
        }
        let heads = listing::sample(outbox).await?;
        let mut checks = check_rows(&outbox.config, &heads, cleaned_before);
        // If the relay has already run with this layout, stray rows must not prevent its restart.
        if fail_on_first_error(&checks).is_err()
            && has_run_with_layout(&outbox.config, registry).await?
        {
            for check in &mut checks {
                if let Outcome::Error(failure) = &check.outcome {
                    check.outcome = Outcome::Warning(failure.clone());
                }
            }
        }
        Ok::<_, Failure>((checks, heads))
    };
    read.await.unwrap_or_else(|failure| {
        (vec![Check::warning("rows", failure.while_doing("cannot be sampled"))], Vec::new())
    })
}

/// Whether this shard has stored progress for any topic under the layout that is configured now.
async fn has_run_with_layout(
    config: &CassandraConfig,
    registry: &Registry,
) -> Result<bool, Failure> {
    let Some(group) = registry.group(&config.group).await? else { return Ok(false) };
    let row = LeaseRow::read(&registry.relay_state(&group, config.shard().index)).await?;
    Ok(row.is_some_and(|row| row.progress.topics.values().any(|it| it.layout == config.layout())))
}

pub fn fail_on_first_error(checks: &[Check]) -> Result<(), Failure> {
    checks.iter().try_for_each(|check| match &check.outcome {
        Outcome::Error(failure) => Err(failure.clone()),
        Outcome::Ok(_) | Outcome::Warning(_) => Ok(()),
    })
}
