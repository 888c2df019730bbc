//! Implements `pgoutbox init` for Cassandra. It creates the tables, and registers the relay's
//! consumer group and topics. Whatever exists is kept, so the command can be repeated.
//!
//! Each partition of a new topic can get a floor. Floors are adopted from the lock table, in which
//! the group's earlier consumers have committed their offsets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::advice::{RESEND, WAIT};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;
use tokio::time::timeout;

use super::client::{Client, identifier};
use super::offset::{Cursor, Offset, ago, minute_of};
use super::outbox::{Outbox, Projection};
use super::preflight::{check_sample, fail_on_first_error};
use super::scan::{Scan, first_minute_with_rows, whole_partitions};
use super::schema::{self, TableSpec};
use super::store::handover::Handover;
use super::store::lease::LeaseRow;
use super::store::locks::{Lock, LockTable};
use super::store::registry::{ConsumerGroup, Registry, TopicStart};

/// The time limit for counting the skipped rows of one topic.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default)]
pub struct SetupOptions {
    /// Whether to also create the application's outbox and lock tables.
    pub create_table: bool,
    /// Rows that exist now count as consumed, unless the lock table has an offset for their
    /// partition.
    pub skip_existing: bool,
    /// Whether to unregister the topics that are no longer configured.
    pub prune: bool,
}

/// A callback that reports each step as a verb and its object, such as `created` and `group
/// orders`.
pub type StepReporter<'a> = &'a mut dyn FnMut(&str, &str) -> Result<(), Failure>;

/// Returns the DDL and grants as a script for cqlsh. With `create_table`, it also creates the
/// application's tables.
pub fn script(config: &CassandraConfig, create_table: bool) -> String {
    let mut script =
        "-- Run this as an administrator, then register the group with `pgoutbox init`.\n"
            .to_owned();
    let tables = schema::tables(config);
    script.extend(
        tables
            .iter()
            .filter(|table| may_create(table, create_table))
            .map(|table| table.ddl() + ";\n"),
    );

    if let Some((user, _)) = &config.login {
        for (index, table) in tables.iter().enumerate() {
            // The relay modifies the outbox table only for retention.
            let is_outbox = index == 0;
            let has_retention = config.keep.is_some();
            let permissions =
                if !is_outbox || has_retention { &["SELECT", "MODIFY"][..] } else { &["SELECT"] };
            let grant = |permission| {
                format!(
                    "GRANT {permission} ON TABLE {} TO {};\n",
                    table.name.cql(),
                    identifier(user)
                )
            };
            script.extend(permissions.iter().map(grant));
        }
    }
    script
}

/// Creates the missing tables, checks a sample of the rows against the configuration, and registers
/// the group and topics.
pub async fn init(
    config: &CassandraConfig,
    options: SetupOptions,
    report: StepReporter<'_>,
) -> Result<(), Failure> {
    let client = Client::connect(config).await?;
    for table in schema::tables(config) {
        let is_missing = table.describe(&client).await?.is_none();
        if is_missing && may_create(&table, options.create_table) {
            schema::require_keyspace(&client, &table.name).await?;
            client.run_ddl(&table.name, &table.ddl()).await?;
        }
        table.require(&client).await?;
        report(if is_missing { "created" } else { "found" }, &format!("table {}", table.name))?;
    }

    let outbox = Outbox::describe(client.clone(), config).await?;
    let registry = Registry::new(&client, config);
    let (sample_checks, _) = check_sample(&outbox, &registry).await;
    fail_on_first_error(&sample_checks)?;

    // Decide where each new topic starts before the group is registered, so that a failure leaves
    // no group that holds back retention.
    let existing_group = registry.group(&config.group).await?;
    let starts =
        find_new_topic_starts(&outbox, existing_group.as_ref(), options.skip_existing).await?;
    let is_new = registry.add_group(config).await?;
    let group = registry.require_group(config).await?;
    report(if is_new { "created" } else { "found" }, &format!("group {}", group.name))?;

    for topic in &config.topics {
        let Some((start, description)) = starts.get(topic) else {
            report("found", &format!("topic {topic}"))?;
            continue;
        };
        registry.add_topic(&group, topic, start).await?;
        report("added", &format!("topic {topic}, {description}"))?;
        if options.skip_existing
            && let Some(rows) = describe_skipped_rows(&outbox, topic, start).await
        {
            let resend = RESEND.with_args(["--aggregate-type", topic]);
            let fix = format!(
                "to send them, followed by the later rows, start the relay and run `{WAIT}`, `{resend}`"
            );
            report("skipped", &format!("{rows} of topic {topic}: treated as already sent; {fix}"))?;
        }
    }

    for relay in registry.relay_states(&group) {
        LeaseRow::create(&relay).await?;
    }
    for topic in group.topics.keys().filter(|topic| options.prune && !config.topics.contains(topic))
    {
        // Record how far the topic was swept, so that a later registration misses no late rows.
        Handover::record_swept_offsets(&client, config, &group, topic).await?;
        registry.remove_topic(&group, topic).await?;
        report("removed", &format!("topic {topic}"))?;
    }
    Ok(())
}

/// Decides where to begin each configured topic that `group` has not registered. `group` is `None`
/// if it is new itself.
///
/// Returns each start with its description for the operator, by topic. Fails if another consumer of
/// the group is active.
pub async fn find_new_topic_starts(
    outbox: &Arc<Outbox>,
    group: Option<&ConsumerGroup>,
    skip_existing: bool,
) -> Result<BTreeMap<String, (TopicStart, String)>, Failure> {
    let config = &outbox.config;
    let is_new = |topic: &&String| group.is_none_or(|group| !group.topics.contains_key(*topic));
    let topics: Vec<_> = config.topics.iter().filter(is_new).collect();
    let mut starts = BTreeMap::new();
    if topics.is_empty() {
        return Ok(starts);
    }

    let locks = LockTable::new(outbox).all().await?;
    let now = Offset::before(Timestamp::now());
    for topic in topics {
        let topic_locks =
            || locks.iter().filter(|lock| lock.group == config.group && lock.topic == *topic);
        if let Some(lock) = topic_locks().find(|lock| lock.is_live()) {
            return Err(Failure::transient(format!(
                "group `{}` is in use by {}",
                config.group,
                lock.holder()
            ))
            .fix("stop the group's other consumers, and try again once their locks have expired"));
        }

        // The lock table's offsets may come from an earlier relay that was dropped. A relay commits
        // an offset before its sweeps have searched that far for late rows, so adopting the
        // offset unchanged could skip such rows. The stored *handover* record says how far that
        // relay had swept, and `Handover::floor` lowers an offset to that point. `Handover::claim`
        // reads or creates the record.
        let handover = Handover::claim(&outbox.client, config, topic).await?;
        let adopt =
            |lock: &Lock| Some((lock.partition, handover.floor(lock.partition, lock.offset?)));
        let adopted: BTreeMap<_, _> = topic_locks().filter_map(adopt).collect();
        let mut floors = BTreeMap::new();
        if skip_existing {
            floors.extend((0..config.partitions).map(|partition| (partition, now)));
        }
        // An adopted offset takes precedence over `skip_existing`.
        floors.extend(adopted.clone());
        // The cursor is determined below.
        let mut start = TopicStart { cursor: Cursor::default(), layout: config.layout(), floors };
        // Pair each partition with its floor.
        let partitions = start.partition_floors(0..config.partitions);

        // Search from one minute before the lowest floor, because a minute's bucket can hold a row
        // of the next minute.
        let oldest_minute = partitions
            .iter()
            .map(|(_, floor)| minute_of(floor.time()) - 1)
            .min()
            .unwrap_or_default();
        // Late rows can still appear in recent minutes. The sweeps that search for them must cover
        // those minutes even if they are empty now, so only older empty minutes are passed
        // over. A minute is first read when it is `config.delay` old, and `config.sweeps`
        // lists, in ascending order, how long after that read each sweep follows.
        let longest_sweep_age = config.sweeps.last().copied().unwrap_or_default();
        let recent_minute = minute_of(ago(config.delay + longest_sweep_age));
        let first_nonempty_minute =
            first_minute_with_rows(outbox, topic, partitions, oldest_minute.max(0)..recent_minute)
                .await?;
        // Start at the first minute with rows, or else where the search ended. The relay stays
        // `delay` behind the current time, so it must not start later than that.
        let start_minute = first_nonempty_minute.unwrap_or(oldest_minute.max(recent_minute));
        let latest_readable_minute = minute_of(ago(config.delay));
        start.cursor = Cursor::start(start_minute.min(latest_readable_minute));

        let description = match (adopted.len(), skip_existing) {
            (0, true) => "without its existing rows".to_owned(),
            (0, false) => "from its first row".to_owned(),
            (count, _) => format!(
                "after the offsets in {} for {count} of {} partitions",
                config.lock_table, config.partitions
            ),
        };
        starts.insert(topic.clone(), (start, description));
    }
    Ok(starts)
}

/// Counts the rows before the topic's start, and returns text such as "at least 12 rows", or `None`
/// if there are none.
async fn describe_skipped_rows(
    outbox: &Arc<Outbox>,
    topic: &str,
    start: &TopicStart,
) -> Option<String> {
    let mut rows = 0;
    // The skipped rows end at the highest floor.
    let end = Cursor::at(start.floors.values().max()?.time());
    // Scan all partitions from the earliest possible minute, ignoring their floors.
    let partitions = whole_partitions(0..outbox.config.partitions);
    let mut scan = Scan::new(outbox, topic, partitions, Projection::Offsets, Cursor::start(0));
    let count = async {
        while scan.cursor() < end {
            rows += scan.next(end).await?.rows.len() as u64;
        }
        Ok::<_, Failure>(())
    };
    let outcome = timeout(COUNT_TIMEOUT, Box::pin(count)).await;
    match (outcome, rows) {
        (Ok(Ok(())), _) => (rows > 0).then(|| counted(rows, "row")),
        // The count has failed or timed out, so it is only a lower bound.
        (_, 0) => Some("an unknown number of rows".to_owned()),
        _ => Some(format!("at least {}", counted(rows, "row"))),
    }
}

/// Returns whether `init` may create `table`. The application's tables need `create_table`, but the
/// relay's own do not. Those have fixed names, so no `settings` name them.
fn may_create(table: &TableSpec, create_table: bool) -> bool {
    create_table || table.settings.is_none()
}
