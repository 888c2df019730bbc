//! Creates the tables, and registers a group and its topics. Whatever exists is kept.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::client::{Client, identifier};
use super::offset::{Cursor, Offset, ago, minute_of};
use super::outbox::{Outbox, Projection};
use super::preflight::{first_error, sampled};
use super::scan::{Scan, first_minute, whole};
use super::schema::{self, TableSpec};
use super::store::handover::Handover;
use super::store::lease::LeaseRow;
use super::store::locks::{Lock, LockTable};
use super::store::registry::{Group, Registry, Start};
use crate::config::CassandraConfig;
use crate::primitives::advice::{RESEND, WAIT};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::counted;

/// For counting the skipped rows of one topic.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default)]
pub struct SetupOptions {
    /// Also create the application's tables.
    pub create_table: bool,
    /// Rows that exist now count as consumed, unless the lock table has an offset for their partition.
    pub skip_existing: bool,
    /// Unregister topics that are not configured.
    pub prune: bool,
}

/// Takes each step as a verb and its object.
pub type Report<'a> = &'a mut dyn FnMut(&str, &str) -> Result<(), Failure>;

/// The DDL and grants, as a script for cqlsh.
pub fn script(config: &CassandraConfig, create_table: bool) -> String {
    let mut script =
        "-- Run this as an administrator, then register the group with `pgoutbox init`.\n"
            .to_owned();
    let tables = schema::tables(config);
    script
        .extend(tables.iter().filter(|it| is_created(it, create_table)).map(|it| it.ddl() + ";\n"));
    if let Some((user, _)) = &config.login {
        for (index, table) in tables.iter().enumerate() {
            let permissions = if index > 0 || config.keep.is_some() {
                &["SELECT", "MODIFY"][..]
            } else {
                &["SELECT"]
            };
            let grant =
                |it| format!("GRANT {it} ON TABLE {} TO {};\n", table.name.cql(), identifier(user));
            script.extend(permissions.iter().map(grant));
        }
    }
    script
}

pub async fn init(
    config: &CassandraConfig,
    options: SetupOptions,
    report: Report<'_>,
) -> Result<(), Failure> {
    let client = Client::connect(config).await?;
    for table in schema::tables(config) {
        let is_missing = table.describe(&client).await?.is_none();
        if is_missing && is_created(&table, options.create_table) {
            schema::require_keyspace(&client, &table.name).await?;
            client.create(&table.name, &table.ddl()).await?;
        }
        table.require(&client).await?;
        report(if is_missing { "created" } else { "found" }, &format!("table {}", table.name))?;
    }
    let outbox = Outbox::describe(client.clone(), config).await?;
    let registry = Registry::new(&client, config);
    first_error(&sampled(&outbox, &registry).await.0)?;
    // Before the group exists, so that a refusal leaves nothing that holds back retention.
    let starts =
        starts(&outbox, registry.group(&config.group).await?.as_ref(), options.skip_existing)
            .await?;
    let is_new = registry.add_group(config).await?;
    let group = registry.require(config).await?;
    report(if is_new { "created" } else { "found" }, &format!("group {}", group.name))?;
    for topic in &config.topics {
        let Some((start, from)) = starts.get(topic) else {
            report("found", &format!("topic {topic}"))?;
            continue;
        };
        registry.add_topic(&group, topic, start).await?;
        report("added", &format!("topic {topic}, {from}"))?;
        if options.skip_existing
            && let Some(rows) = skipped_rows(&outbox, topic, start).await
        {
            let resend = RESEND.with(["--aggregate-type", topic]);
            let fix = format!(
                "to send them, followed by the later rows, start the relay and run `{WAIT}`, `{resend}`"
            );
            report("skipped", &format!("{rows} of topic {topic}: treated as already sent; {fix}"))?;
        }
    }
    for relay in registry.relays(&group) {
        LeaseRow::create(&relay).await?;
    }
    for topic in group.topics.keys().filter(|topic| options.prune && !config.topics.contains(topic))
    {
        Handover::record(&client, config, &group, topic).await?;
        registry.remove_topic(&group, topic).await?;
        report("removed", &format!("topic {topic}"))?;
    }
    Ok(())
}

/// Where each configured topic that the group lacks begins, also in words.
pub async fn starts(
    outbox: &Arc<Outbox>,
    group: Option<&Group>,
    skips: bool,
) -> Result<BTreeMap<String, (Start, String)>, Failure> {
    let config = &outbox.config;
    let is_new = |topic: &&String| group.is_none_or(|group| !group.topics.contains_key(*topic));
    let (topics, mut starts): (Vec<_>, _) =
        (config.topics.iter().filter(is_new).collect(), BTreeMap::new());
    if topics.is_empty() {
        return Ok(starts);
    }
    let locks = LockTable::new(outbox).all().await?;
    let now = Offset::before(Timestamp::now());
    for topic in topics {
        let locks =
            || locks.iter().filter(|lock| lock.group == config.group && lock.topic == *topic);
        if let Some(lock) = locks().find(|lock| lock.is_live()) {
            return Err(Failure::transient(format!(
                "group `{}` is in use by {}",
                config.group,
                lock.holder()
            ))
            .fix("stop the group's other consumers, and try again once their locks have expired"));
        }
        let handover = Handover::claim(&outbox.client, config, topic).await?;
        let adopt =
            |lock: &Lock| Some((lock.partition, handover.floor(lock.partition, lock.offset?)));
        let adopted: BTreeMap<_, _> = locks().filter_map(adopt).collect();
        let skipped = (0..config.partitions).filter(|_| skips).map(|partition| (partition, now));
        let floors: BTreeMap<_, _> = skipped.chain(adopted.clone()).collect();
        let mut start = Start { cursor: Cursor::default(), layout: config.layout(), floors };
        let partitions = start.of(0..config.partitions);
        // A bucket can have a row of the next minute.
        let oldest = partitions
            .iter()
            .map(|(_, floor)| minute_of(floor.time()) - 1)
            .min()
            .unwrap_or_default();
        // From here on, sweeps must find the rows that are inserted later.
        let recent =
            minute_of(ago(config.delay + config.sweeps.last().copied().unwrap_or_default()));
        let first = first_minute(outbox, topic, partitions, oldest.max(0)..recent)
            .await?
            .unwrap_or(oldest.max(recent));
        start.cursor = Cursor::start(first.min(minute_of(ago(config.delay))));
        let from = match (adopted.len(), skips) {
            (0, true) => "without its existing rows".to_owned(),
            (0, false) => "from its first row".to_owned(),
            (count, _) => format!(
                "after the offsets in {} for {count} of {} partitions",
                config.lock_table, config.partitions
            ),
        };
        starts.insert(topic.clone(), (start, from));
    }
    Ok(starts)
}

/// The number of rows that precede the topic's start, in words; `None` if there are none.
async fn skipped_rows(outbox: &Arc<Outbox>, topic: &str, start: &Start) -> Option<String> {
    let mut rows = 0;
    let end = Cursor::at(start.floors.values().max()?.time());
    let partitions = whole(0..outbox.config.partitions);
    let mut scan = Scan::new(outbox, topic, partitions, Projection::Offsets, Cursor::start(0));
    let count = async {
        while scan.cursor() < end {
            rows += scan.next(end).await?.rows.len() as u64;
        }
        Ok::<_, Failure>(())
    };
    match (timeout(COUNT_TIMEOUT, Box::pin(count)).await, rows) {
        (Ok(Ok(())), _) => (rows > 0).then(|| counted(rows, "row")),
        (_, 0) => Some("an unknown number of rows".to_owned()),
        _ => Some(format!("at least {}", counted(rows, "row"))),
    }
}

fn is_created(table: &TableSpec, create_table: bool) -> bool {
    create_table || table.settings.is_none()
}
