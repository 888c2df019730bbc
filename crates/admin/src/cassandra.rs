//! Implements the commands for a Cassandra source. They return the same report types as
//! PostgreSQL's, for `cli` to print.
//!
//! The module `pgoutbox_cassandra` defines the backend's terms.
//!
//! This file has `init`, `check`, `clean` and `drop`, and each submodule serves the command of its
//! name.

mod parked;
mod resend;
mod audit;
mod wait;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_cassandra::listing::BucketHead;
use pgoutbox_cassandra::offset::Offset;
use pgoutbox_cassandra::outbox::{Bucket, Outbox, Projection, Row, RowId};
use pgoutbox_cassandra::preflight::{Check, GroupConnection, Outcome};
use pgoutbox_cassandra::retention::{self, CleanedTopic};
use pgoutbox_cassandra::setup::{self, SetupOptions};
use pgoutbox_cassandra::teardown::Teardown;
use pgoutbox_config::{CassandraConfig, Config};
use pgoutbox_outbox::Transaction;
use pgoutbox_primitives::advice::{CLEAN, DROP};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::cleaning::{CleaningReport, KeepReason, UndeletedRows};
use pgoutbox_report::finding::{Finding, Level};
use pgoutbox_report::teardown::DropStep;
use pgoutbox_routing::{Routed, Router};

pub use self::audit::GroupAudit;
pub use self::parked::ParkedEvents;
pub use self::resend::GroupResends;
pub(super) use self::wait::WrittenRows;
use super::check::RowSample;
use super::drop::DropOptions;
use super::init::{InitObserver, InitOptions};

/// The most buckets from which `check` reads a row for its sample.
const MAX_SAMPLED_BUCKETS: usize = 50;

/// Fails if an option was given that only PostgreSQL supports. Each pair is an option's name and
/// whether it was given.
fn reject_postgres_options<const N: usize>(options: [(&str, bool); N]) -> Result<(), Failure> {
    match options.into_iter().find(|(_, is_given)| *is_given) {
        Some((option, _)) => Err(Failure::configuration(format!("`{option}` needs PostgreSQL"))),
        None => Ok(()),
    }
}

fn setup_options(options: &InitOptions) -> Result<SetupOptions, Failure> {
    reject_postgres_options([
        ("--url", options.url.is_some()),
        ("--partitioned", options.partitioned),
        ("--notify", options.notify),
        ("--share-publication", options.share_publication),
        ("--existing-where", options.existing_where.is_some()),
    ])?;
    Ok(SetupOptions {
        create_table: options.create_table,
        // `backfill` is `Some(false)` for `--existing skip`, and `None` if that option is not
        // given.
        skip_existing: options.backfill == Some(false),
        prune: options.prune,
    })
}

/// Returns the CQL script that `init --print` prints.
pub fn script(cassandra: &CassandraConfig, options: &InitOptions) -> Result<String, Failure> {
    Ok(setup::script(cassandra, setup_options(options)?.create_table))
}

/// Runs `pgoutbox init`. Each step is reported to `observer` as a verb and the object that it
/// applies to.
#[boxed(?Send)]
pub async fn init(
    cassandra: &CassandraConfig,
    options: &InitOptions,
    observer: &mut dyn InitObserver,
) -> Result<(), Failure> {
    let mut report = |verb: &str, object: &str| observer.report(verb, object);
    setup::init(cassandra, setup_options(options)?, &mut report).await
}

/// Checks the Cassandra source. Returns the findings, and a sample of its rows for the checks of
/// the sinks.
pub(super) async fn check(
    config: &Config,
    cassandra: &CassandraConfig,
) -> (Vec<Finding>, RowSample) {
    let connection = match GroupConnection::open(cassandra).await {
        Ok(connection) => connection,
        Err(failure) => {
            return (vec![Finding::from_failure("Cassandra", &failure)], RowSample::default());
        }
    };

    let finding = |Check { subject, outcome }| match outcome {
        Outcome::Ok(message) => Finding::ok(subject, message),
        Outcome::Warning(failure) => {
            Finding { severity: Level::Warning, ..Finding::from_failure(subject, &failure) }
        }
        Outcome::Error(failure) => Finding::from_failure(subject, &failure),
    };
    // The checks list some of the buckets, and return the head of each.
    let (checks, bucket_heads) = connection.all_checks(config).await;
    let mut findings: Vec<Finding> = checks.into_iter().map(finding).collect();
    // `keep` is the retention period. Without one, the finding is `ok` rather than a warning,
    // because something else may delete the rows.
    if cassandra.keep.is_none() {
        let subject = format!("table `{}.{}`", cassandra.keyspace, cassandra.table);
        let message = "has no `retention`, so it grows forever unless its rows have a TTL or something else deletes them";
        let fix = "add `retention: {keep: 7d}` to `source.cassandra`";
        findings.push(Finding::ok(subject, message).fix(fix));
    }

    // A failure to read the sample is ignored, because the checks above report it.
    (findings, sample_rows(config, &connection.outbox, &bucket_heads).await.unwrap_or_default())
}

/// Reads and routes the rows that `bucket_heads` point to.
async fn sample_rows(
    config: &Config,
    outbox: &Outbox,
    bucket_heads: &[BucketHead],
) -> Result<RowSample, Failure> {
    let mut router = Router::new(config);
    let mut destinations = HashSet::new();
    let mut sampled_events = Vec::new();
    let configured_heads =
        bucket_heads.iter().filter(|head| outbox.config.topics.contains(&head.topic));
    for head in configured_heads.take(MAX_SAMPLED_BUCKETS) {
        // A row whose UUID is not time-based has no offset, and cannot be delivered.
        let Some(offset) = head.offset else { continue };
        let bucket = Arc::new(Bucket {
            partition: head.partition,
            name: head.bucket.clone(),
            // The sample treats every bucket as a regular one, without checking that it matches the
            // row's offset.
            is_stray: false,
        });
        // The range excludes its start and includes its end, so it begins just before the head's
        // time. `Projection::Rows` selects all the columns that an event needs.
        let offset_range = (Offset::before(offset.time()), offset);
        let row_limit = 1;
        let query = outbox.select(Projection::Rows, &head.topic, &bucket, offset_range, row_limit);
        for cells in outbox.client.run(&outbox.name, &query, outbox.consistency).await?.rows {
            let row =
                Row { id: RowId::new(offset, head.partition), bucket: Arc::clone(&bucket), cells };
            let extra_headers = None;
            let event = outbox.event(&head.topic, &row, extra_headers);
            sampled_events.push(event.clone());
            // Cassandra has no transactions, so the router gets a placeholder.
            if let Routed::Deliver(event) = router.route(event, &Transaction::default()) {
                destinations.insert((event.route, event.destination));
            }
        }
    }

    Ok(RowSample {
        destinations: destinations.into_iter().collect(),
        recent: Some(Ok(sampled_events)),
        ..RowSample::default()
    })
}

/// Deletes the expired rows, and returns one report per topic. `keep` overrides the configured
/// retention period.
#[boxed]
pub async fn clean(
    cassandra: &CassandraConfig,
    keep: Option<Duration>,
    dry_run: bool,
) -> Result<Vec<CleaningReport>, Failure> {
    let keep = keep.or(cassandra.keep).ok_or_else(|| {
        Failure::configuration("`source.cassandra.retention` is not configured")
            .fix(format!("`{CLEAN} --keep 3d`"))
    })?;
    let connection = GroupConnection::open(cassandra).await?;
    let report = |CleanedTopic { topic, rows, kept }| CleaningReport {
        table: format!("topic {topic}"),
        rows,
        overdue: kept.as_ref().map_or(0, |kept| kept.rows),
        undeleted: Vec::from_iter(kept.map(|kept| UndeletedRows {
            by: kept.by,
            rows: kept.rows,
            fix: kept.fix,
            reason: KeepReason::Unprocessed,
        })),
        ..CleaningReport::default()
    };
    // An operator may clean whichever process holds the lease.
    let lease = None;
    Ok(retention::clean(&connection, keep, dry_run, lease).await?.into_iter().map(report).collect())
}

/// The plan of `pgoutbox drop` for a group.
pub struct GroupDrop {
    /// What to delete. It is `None` if the group has no stored state.
    teardown: Option<Teardown>,
    /// Why the drop must not proceed without `--force`.
    refusal: Option<Failure>,
    /// What will be dropped and what will be kept, for `cli` to print.
    pub steps: Vec<DropStep>,
}

impl GroupDrop {
    #[boxed]
    pub async fn plan(cassandra: &CassandraConfig, options: &DropOptions) -> Result<Self, Failure> {
        reject_postgres_options([
            ("--url", options.url.is_some()),
            ("--slot", options.slot.is_some()),
        ])?;
        let teardown = Teardown::find(cassandra).await?;
        let mut refusal = None;
        let mut steps = Vec::new();
        if let Some(teardown) = &teardown {
            refusal = if options.force { None } else { teardown.reason_to_refuse().await? };
            let reason_to_keep =
                "its consumers can resume from them; until they do, they hold back retention";
            steps.push(DropStep::Drop(
                format!("the state and parked events of group {}", teardown.group.name),
                // This field is the statement to execute. It is empty, because `Teardown::execute`
                // does the deletion.
                String::new(),
            ));
            // Groups commit their offsets to the table that `lock_table` names. These are kept for
            // any other consumer of the same group.
            steps.push(DropStep::Keep(
                format!("its offsets in {}", cassandra.lock_table),
                reason_to_keep.to_owned(),
            ));
        }
        Ok(Self { teardown, refusal, steps })
    }

    /// Fails if a relay is running or events would be lost, unless the drop is forced.
    pub fn check(&self) -> Result<(), Failure> {
        let Some(failure) = self.refusal.clone() else { return Ok(()) };
        // The refusal's fix is an unfinished sentence that leads up to a command, so append
        // `pgoutbox drop --force`.
        let fix = format!("{} `{DROP} --force`", failure.known_fix().unwrap_or_default());
        Err(failure.fix(fix))
    }

    #[boxed]
    pub async fn apply(&self) -> Result<(), Failure> {
        self.check()?;
        let Some(teardown) = &self.teardown else { return Ok(()) };
        teardown.execute().await
    }
}
