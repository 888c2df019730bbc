//! What `run` needs of the cluster. It stops at the first error, whereas `check` prints every finding.

mod layout;

use std::sync::Arc;

use self::layout::check_rows;
pub use self::layout::is_in_place;
use super::client::{Client, Consistency, Query, identifier};
use super::listing::{self, Head};
use super::offset::Offset;
use super::outbox::{Bucket, Outbox, Projection};
use super::schema;
use super::store::lease::LeaseRow;
use super::store::locks::LockTable;
use super::store::registry::{Group, Registry, no_state};
use super::store::table::StatePartition;
use super::store::unread::UnreadBuckets;
use crate::config::{CassandraConfig, Config};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;
use crate::routing::Router;

#[derive(Clone, Debug)]
pub struct Check {
    pub subject: String,
    pub outcome: Outcome,
}

#[derive(Clone, Debug)]
pub enum Outcome {
    Ok(String),
    Warning(Failure),
    Error(Failure),
}

/// A registered group, with everything that commands need to work on it.
#[derive(Clone, Debug)]
pub struct Connected {
    pub outbox: Arc<Outbox>,
    pub registry: Registry,
    pub group: Group,
}

impl Connected {
    pub async fn open(cassandra: &CassandraConfig) -> Result<Self, Failure> {
        let client = Client::connect(cassandra).await?;
        let outbox = Outbox::describe(client.clone(), cassandra).await?;
        for table in schema::tables(cassandra).iter().skip(1) {
            table.require(&client).await?;
        }
        let registry = Registry::new(&client, cassandra);
        Ok(Self { group: registry.require(cassandra).await?, outbox, registry })
    }

    /// The state of the configured shard.
    pub fn relay(&self) -> StatePartition {
        self.registry.relay(&self.group, self.outbox.config.shard().index)
    }

    pub async fn lease(&self, relay: &StatePartition) -> Result<LeaseRow, Failure> {
        LeaseRow::read(relay).await?.ok_or_else(|| no_state(&self.group.name))
    }

    /// What the last audit has found.
    pub async fn unread(&self) -> Result<Option<UnreadBuckets>, Failure> {
        UnreadBuckets::read(&self.registry.relay(&self.group, 0)).await
    }

    /// Also judges a sample of the rows, and returns it. A relay does so only at startup: later, stray rows raise an alert.
    pub async fn all_checks(&self, config: &Config) -> (Vec<Check>, Vec<Head>) {
        let mut checks = self.checks(config).await;
        if first_error(&checks).is_err() {
            return (checks, Vec::new());
        }
        let (of_rows, heads) = sampled(&self.outbox, &self.registry).await;
        checks.extend(of_rows);
        let unread = self.unread().await.map_or_else(Some, |it| it?.failure());
        checks.extend(unread.map(|failure| Check::warning("audit", failure)));
        (checks, heads)
    }

    pub async fn checks(&self, config: &Config) -> Vec<Check> {
        let outbox = &self.outbox;
        let group = &self.group;
        let mut datacenters = outbox.client.datacenters();
        let nodes = counted(datacenters.len() as u64, "node");
        datacenters.dedup();
        let routes = Router::new(config).check_columns(outbox.shape()).map_err(Failure::from);
        let access =
            self.check_access().await.map(|()| "are readable and writable as needed".to_owned());
        let lease = self.lease(&self.relay()).await.map(|row| match row.holder() {
            Some(holder) => format!("its lease was last held by {holder}"),
            None => "its lease is free".to_owned(),
        });
        let mut checks = vec![
            Check::of("cluster", Ok(format!("{nodes} in `{}`", datacenters.join("`, `")))),
            Check::of(
                format!("table `{}`", outbox.name),
                routes.map(|()| "has the required columns".to_owned()),
            ),
            Check::of("tables", access),
            Check::of(format!("group `{}`", group.name), lease),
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

    /// Tries each kind of statement on a row that does not exist.
    async fn check_access(&self) -> Result<(), Failure> {
        let Outbox { client, config, name, in_bucket, consistency, .. } = &*self.outbox;
        let bucket = Bucket {
            partition: 0,
            name: config
                .buckets
                .names(super::offset::minute_of(super::offset::ago(config.delay)))
                .swap_remove(0),
            is_stray: false,
        };
        let read =
            self.outbox.select(Projection::Offsets, "/", &bucket, (Offset::MIN, Offset::MAX), 1);
        client.run(name, &read, *consistency).await?;
        self.relay().remove("check", "").await?;
        LockTable::new(&self.outbox).check_writable().await?;
        let sent = schema::sent(config).name;
        let text = format!(
            "DELETE FROM {} WHERE relay = '/' AND topic = '/' AND minute = 0 AND second = 0 AND page = 0 IF EXISTS",
            sent.cql()
        );
        client.run(&sent, &Query::new(text, []), Consistency::Quorum).await?;
        if config.keep.is_some() {
            let offset = identifier(&config.columns.offset);
            let text =
                format!("DELETE FROM {} WHERE {in_bucket} AND {offset} = ? IF EXISTS", name.cql());
            let values = ["/".into(), 0_u32.into(), (*bucket.name).into(), Offset::MIN.into()];
            client.run(name, &Query::new(text, values), Consistency::Quorum).await?;
        }
        Ok(())
    }
}

impl Check {
    pub fn of(subject: impl Into<String>, result: Result<String, Failure>) -> Self {
        Self { subject: subject.into(), outcome: result.map_or_else(Outcome::Error, Outcome::Ok) }
    }

    pub fn warning(subject: impl Into<String>, failure: Failure) -> Self {
        Self { subject: subject.into(), outcome: Outcome::Warning(failure) }
    }
}

/// Compares a sample of the rows with the configuration.
pub async fn sampled(outbox: &Outbox, registry: &Registry) -> (Vec<Check>, Vec<Head>) {
    let read = async {
        let mut cleaned = None;
        for topic in &outbox.config.topics {
            cleaned = cleaned.max(registry.cleaned(topic).await?);
        }
        let heads = listing::sample(outbox).await?;
        let mut checks = check_rows(&outbox.config, &heads, cleaned);
        // The relay was delivering beside these rows, so a restart must not stop it.
        if first_error(&checks).is_err() && has_run_with_layout(&outbox.config, registry).await? {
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

async fn has_run_with_layout(
    config: &CassandraConfig,
    registry: &Registry,
) -> Result<bool, Failure> {
    let Some(group) = registry.group(&config.group).await? else { return Ok(false) };
    let row = LeaseRow::read(&registry.relay(&group, config.shard().index)).await?;
    Ok(row.is_some_and(|row| row.progress.topics.values().any(|it| it.layout == config.layout())))
}

pub fn first_error(checks: &[Check]) -> Result<(), Failure> {
    checks.iter().try_for_each(|check| match &check.outcome {
        Outcome::Error(failure) => Err(failure.clone()),
        Outcome::Ok(_) | Outcome::Warning(_) => Ok(()),
    })
}
