//! Tests a PostgreSQL failover during a *catch-up*, in which the relay delivers the events parked
//! in a broker outage.
//!
//! The test kills two of three brokers, writes a backlog, and exceeds the WAL budget so that the
//! backlog is parked. It restarts the brokers, and kills the primary when part of the backlog is
//! delivered. No event may be lost or reordered.
//!
//! The background writer inserts events throughout, and a *burst* makes it insert many in a row.

use std::collections::BTreeSet;
use std::ops::Range;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::Brokers;
use super::failover::{
    STANDBY_SLOTS_SETTING, expect_synchronized_slot, wait_for_promotion, watch_standby,
};
use crate::Result;
use crate::deployment::Deployment;
use crate::load::{next_event_number, start_burst};
use crate::report::{ensure, expect_now, expect_within, print_progress, wait_until};

/// The size of the backlog, including the tenth that the writer rolls back.
const BACKLOG_EVENTS: u64 = 6000;
/// At this rate, the backlog's 5400 committed events take 36 s. Even a busy machine can then kill
/// the primary before they are delivered.
const MAX_EVENTS_PER_SECOND: u64 = 150;
/// The failover must happen after this many events of the backlog are delivered.
const MIN_EVENTS_DELIVERED: usize = 500;
/// The failover must happen while this many events of the backlog are still parked.
const MIN_EVENTS_LEFT: usize = 1000;
/// How much WAL to write besides the events. This exceeds the WAL budget, whatever the
/// size of the backlog.
const UNRELATED_WAL_MIB: usize = 2;

/// The events that the writer's burst has committed during the outage.
struct Backlog {
    /// The numbers of the burst's events, including those that were rolled back.
    numbers: Range<u64>,
    committed_events: usize,
}

impl Backlog {
    fn write(deployment: &Deployment<'_>) -> Result<Self> {
        let numbers = start_burst(BACKLOG_EVENTS);
        // The last transaction of the burst has ended once the writer has begun another.
        wait_until("the end of the burst", 120, || {
            ensure(next_event_number() > numbers.end, "the writer has not finished")
        })?;
        let every_row = "true";
        let committed_events = count_rows(deployment, &numbers, every_row)?;
        Ok(Self { numbers, committed_events })
    }

    fn parked_events(&self, deployment: &Deployment<'_>) -> Result<usize> {
        // `IS TRUE` makes PostgreSQL hash the subquery. With stale statistics, a join could be
        // quadratic.
        let is_parked = "(outbox.id::text IN (SELECT parked.id FROM pgoutbox.parked)) IS TRUE";
        count_rows(deployment, &self.numbers, is_parked)
    }

    /// Succeeds if both the consumer and the primary show that some events are delivered, and that
    /// many are left.
    fn ensure_partly_delivered(&self, deployment: &Deployment<'_>) -> Result {
        let mut received = BTreeSet::from_iter(deployment.destination.deliveries.numbers());
        received.retain(|number| self.numbers.contains(number));
        let delivered = received.len();
        let parked = self.parked_events(deployment)?;
        let total = self.committed_events;

        let progress = format!("of {total} events, {delivered} are delivered and {parked} parked");
        // In the middle of the catch-up, the number of remaining events is within this range.
        let middle = MIN_EVENTS_LEFT..=total.saturating_sub(MIN_EVENTS_DELIVERED);
        let undelivered = total.saturating_sub(delivered);
        ensure(middle.contains(&undelivered) && middle.contains(&parked), progress.as_str())?;
        print_progress(&progress);
        Ok(())
    }
}

/// Counts the outbox rows that have one of these event numbers and meet an SQL condition.
fn count_rows(deployment: &Deployment<'_>, numbers: &Range<u64>, condition: &str) -> Result<usize> {
    let Range { start, end } = numbers;
    let query = format!(
        "SELECT count(*) FROM outbox WHERE payload::int >= {start} AND payload::int < {end} AND {condition}"
    );
    Ok(deployment.cluster.sql(&query)?.parse()?)
}

/// The settings that the relays have only in this phase.
pub fn settings() -> Value {
    json!({"max_rate": MAX_EVENTS_PER_SECOND, "source": {"postgres": {"wal_budget": "1MiB"}}})
}

pub fn run(deployment: &mut Deployment<'_>, brokers: &mut impl Brokers) -> Result {
    // Only a standby in `synchronized_standby_slots` is guaranteed to have the parked events. The
    // setting stays empty on the standby itself, so that delivery does not wait for the old
    // primary after the promotion.
    let old_primary = deployment.cluster.primary;
    // Patroni names a standby's physical slot after its member.
    let standby_slot = deployment.cluster.standby().server.name.clone();
    deployment.cluster.members[old_primary]
        .set_extra_setting(Some((STANDBY_SLOTS_SETTING, &standby_slot)))?;

    let brokers_down = 2;
    brokers.kill(brokers_down);
    let backlog = park_backlog(deployment)?;
    brokers.restart(brokers_down)?;
    // Replace the test's consumer, because it may have stalled in the outage and would then miss
    // the middle of the catch-up. The new consumer reads from the beginning. A destination that
    // cannot be read again keeps its consumer.
    let destination = &mut deployment.destination;
    if let Some(reread) = &destination.new_consumer {
        let (deliveries, consumer) = reread()?;
        destination.deliveries = deliveries;
        destination.consumer = consumer;
    }
    expect_within("the middle of the catch-up", 120, || {
        backlog.ensure_partly_delivered(deployment)
    });

    let (_, promotion_watcher) = watch_standby(deployment);
    deployment.cluster.members[old_primary].signal(Signal::KILL);
    wait_for_promotion(deployment, &promotion_watcher)?;
    expect_now(
        "an unfinished catch-up at the promotion",
        backlog.ensure_partly_delivered(deployment),
    );

    // The old primary returns as a standby, without the additional setting.
    let extra_setting = None;
    deployment.cluster.members[old_primary].write_config(extra_setting)?;
    deployment.cluster.members[old_primary].start()?;
    expect_within("the end of the catch-up", 300, || {
        let parked = deployment.cluster.sql("SELECT count(*) FROM pgoutbox.parked")?;
        ensure(parked == "0", format!("{parked} events are parked"))
    });
    deployment.expect_delivery("after the catch-up", 120);
    deployment.cluster.wait_for_standby()?;
    expect_synchronized_slot(deployment)?;
    expect_within("every alert to resolve", 120, || ensure_no_alerts(deployment));
    deployment.check_health_and_deliveries()
}

/// Writes a backlog and more WAL than the budget, and waits until the whole backlog is parked.
fn park_backlog(deployment: &Deployment<'_>) -> Result<Backlog> {
    let backlog = Backlog::write(deployment)?;
    let write_one_mib = "SELECT pg_logical_emit_message(true, 'other', repeat('x', 1 << 20))";
    for _ in 0..UNRELATED_WAL_MIB {
        deployment.cluster.sql(write_one_mib)?;
    }
    // After the failover, `pg_rewind` needs the old primary's WAL since the last checkpoint.
    deployment.cluster.sql("CHECKPOINT")?;

    expect_within("the whole backlog to be parked", 180, || {
        let parked = backlog.parked_events(deployment)?;
        let total = backlog.committed_events;
        ensure(parked == total, format!("{parked} of {total} events are parked"))
    });
    expect_within("an alert about the parked events", 30, || {
        let is_firing = deployment
            .relays
            .iter()
            .any(|relay| relay.ensure_alert_firing("PgoutboxParked").is_ok());
        ensure(is_firing, "none is firing")
    });
    Ok(backlog)
}

/// Fails if any alert is firing. This includes `PgoutboxPublishErrors`, which the usual health
/// check ignores because it keeps firing for a minute after a fault.
fn ensure_no_alerts(deployment: &Deployment<'_>) -> Result {
    for relay in &deployment.relays {
        for severity in ["critical", "warning"] {
            let alerts = relay.alerts_with("severity", severity)?;
            ensure(alerts.is_empty(), format!("{} has {alerts:?}", relay.name))?;
        }
    }
    Ok(())
}
