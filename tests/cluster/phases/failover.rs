//! Tests planned and unplanned changes of the primary in a Patroni cluster of two members, while
//! relays deliver events.
//!
//! Each scenario leaves a healthy cluster for the next. A member has at most one extra PostgreSQL
//! setting: `set_extra_setting` replaces it, or removes it if the argument is `None`.

use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

use crate::deployment::{Deployment, SLOT_NOT_SYNCHRONIZED_ALERT};
use crate::fix::Fix;
use crate::load::{Promoted, Promotion};
use crate::report::{
    ensure, expect_throughout, expect_within, print_progress, record_failure, wait_until,
};
use crate::{Result, sql};

pub const STANDBY_SLOTS_SETTING: &str = "synchronized_standby_slots";

/// The target for the time from a promotion to the first delivery.
const RESUME_GOAL_SECONDS: f64 = 5.0;
const RESUME_GOAL_AFTER_FREEZE_SECONDS: f64 = 30.0;

/// Switches over to the standby and back. In between, the relay must warn while the standby lacks
/// the slot.
pub fn switchover(deployment: &mut Deployment<'_>) -> Result {
    // The old primary becomes the standby. Turn off its slot synchronization until the test has
    // seen the warnings about the missing slot.
    let old_primary = deployment.cluster.primary;
    deployment.cluster.members[old_primary]
        .set_extra_setting(Some(("sync_replication_slots", "off")))?;
    switch_over(deployment)?;
    expect_within("an alert about the unsynchronized slot", 20, || {
        deployment.relays[deployment.active_relay_index()?]
            .ensure_alert_firing(SLOT_NOT_SYNCHRONIZED_ALERT)
    });
    expect_within("a warning about the unsynchronized slot", 5, || {
        ensure(warns_about_slot(deployment)?, "`check` has none")
    });

    deployment.cluster.members[old_primary].set_extra_setting(None)?;
    expect_synchronized_slot(deployment)?;
    expect_within("no warning about the synchronized slot", 5, || {
        ensure(!warns_about_slot(deployment)?, "`check` has one")
    });
    deployment.check_health_and_deliveries()?;

    switch_over(deployment)?;
    expect_synchronized_slot(deployment)?;
    deployment.check_health_and_deliveries()
}

/// Kills the primary. The relays must report the outage, and resume on the promoted standby.
pub fn kill(deployment: &mut Deployment<'_>) -> Result {
    let (old_primary, promotion) = watch_standby(deployment);
    deployment.cluster.members[old_primary].signal(Signal::KILL);
    expect_within("unready relays and an alert without a primary", 15, || {
        deployment.relays.iter().try_for_each(|relay| {
            relay.ensure_state_in(&["starting"])?;
            relay.ensure_alert_firing("PgoutboxNoRelayActive")
        })
    });

    let promoted = wait_for_promotion(deployment, &promotion)?;
    report_resume_time(deployment, promoted, RESUME_GOAL_SECONDS);
    deployment.expect_health();
    deployment.cluster.members[old_primary].start()?;
    conclude_failover(deployment)
}

/// Suspends the primary's processes, so that connections hang instead of closing.
pub fn freeze(deployment: &mut Deployment<'_>) -> Result {
    let (old_primary, promotion) = watch_standby(deployment);
    deployment.cluster.members[old_primary].signal(Signal::STOP);
    let promoted = wait_for_promotion(deployment, &promotion)?;
    report_resume_time(deployment, promoted, RESUME_GOAL_AFTER_FREEZE_SECONDS);

    // A standby relay that hangs on the frozen server would still report `standby`. Kill the active
    // relay, to prove that the standby relay can take over.
    if let Some(active) =
        expect_within("a streaming and a standby relay", 60, || deployment.active_relay_index())
    {
        deployment.relays[active].kill();
        deployment.expect_delivery("by the standby relay while the old primary is frozen", 45);
        deployment.relays[active].start()?;
    }

    deployment.cluster.members[old_primary].signal(Signal::CONT);
    conclude_failover(deployment)
}

/// Stops the primary while each member lists the other in `synchronized_standby_slots`, so that the
/// promoted standby waits for the stopped member. Delivery must stall with a critical alert, until
/// the fix that `pgoutbox check` prints is applied.
pub fn standby_slots(deployment: &mut Deployment<'_>) -> Result {
    for (member, peer) in deployment.cluster.members.iter_mut().zip(["n2", "n1"]) {
        member.set_extra_setting(Some((STANDBY_SLOTS_SETTING, peer)))?;
    }
    deployment.expect_delivery("while both members run", 30);

    let (old_primary, promotion) = watch_standby(deployment);
    deployment.cluster.members[old_primary].stop()?;
    let promoted = wait_for_promotion(deployment, &promotion)?;
    expect_within("a critical alert while delivery waits", 30, || {
        let alerts =
            deployment.relays.iter().map(|relay| relay.alerts_with("severity", "critical"));
        ensure(!alerts.collect::<Result<Vec<_>>>()?.concat().is_empty(), "none is firing")
    });
    let end = Instant::now() + Duration::from_secs(3);
    expect_throughout("delivery to wait for the stopped member", end, || {
        // `first_event` is the first event that was written after the promotion. The result is an
        // error as long as neither that event nor a later one has arrived.
        let delivery = deployment.destination.deliveries.first_arrival_from(promoted.first_event);
        ensure(delivery.is_err(), "an event arrived")
    });

    let fix = Fix::find(&deployment.relays[0], STANDBY_SLOTS_SETTING);
    match fix.and_then(|fix| fix.apply_to_primary_config(deployment.cluster, STANDBY_SLOTS_SETTING))
    {
        Ok(()) => deployment.expect_delivery("after the printed fix", 45),
        Err(error) => record_failure(&error.to_string()),
    }

    for member in &mut deployment.cluster.members {
        member.set_extra_setting(None)?;
    }
    deployment.cluster.members[old_primary].start()?;
    deployment.cluster.wait_for_standby()?;
    expect_synchronized_slot(deployment)?;
    deployment.check_health_and_deliveries()
}

fn switch_over(deployment: &mut Deployment<'_>) -> Result {
    let (_, promotion) = watch_standby(deployment);
    let candidate = &deployment.cluster.standby().server.name;
    deployment
        .cluster
        .shell(&format!("patronictl switchover shop --candidate {candidate} --force"))?;
    let promoted = wait_for_promotion(deployment, &promotion)?;
    report_resume_time(deployment, promoted, RESUME_GOAL_SECONDS);
    deployment.cluster.wait_for_standby()
}

/// Starts watching for the standby's promotion, at which the write load moves to that server.
/// Returns the index of the current primary, and a handle for [`wait_for_promotion`].
pub fn watch_standby(deployment: &Deployment<'_>) -> (usize, Promotion) {
    (
        deployment.cluster.primary,
        deployment.load.follow_promotion(deployment.cluster.standby().port),
    )
}

/// Waits until the watched standby is the primary. Returns the time of its promotion, and the first
/// event that was written to it.
pub fn wait_for_promotion(
    deployment: &mut Deployment<'_>,
    promotion: &Promotion,
) -> Result<Promoted> {
    let promoted = wait_until("a promotion", 90, || promotion.result())?;
    deployment.cluster.primary = 1 - deployment.cluster.primary;
    Ok(promoted)
}

/// Prints the time to the first delivery of an event from the new primary. Missing the goal is not
/// a failure.
fn report_resume_time(deployment: &Deployment<'_>, promoted: Promoted, goal: f64) {
    let first = || deployment.destination.deliveries.first_arrival_from(promoted.first_event);
    if let Some(delivered) = expect_within("a delivery after the promotion", 120, first) {
        let seconds = (delivered - promoted.at).as_secs_f64();
        let verdict = if seconds <= goal { "met" } else { "MISSED" };
        print_progress(&format!(
            "promotion to first delivery: {seconds:.1} s (goal {goal} s {verdict})"
        ));
    }
}

/// Checks the cluster, the relays and the deliveries after an unplanned failover. Replication is
/// asynchronous, so this tolerates delivered events whose rows the database has lost.
fn conclude_failover(deployment: &mut Deployment<'_>) -> Result {
    deployment.cluster.wait_for_standby()?;
    expect_synchronized_slot(deployment)?;
    deployment.expect_health();
    deployment.compare_deliveries().map(drop)
}

/// Expects the slot to be synchronized to the old primary, which is now the standby. That server
/// still has the original slot, which blocks the synchronization until the relay drops it. If the
/// relay does not, the test records a failure and drops the slot itself, so that later scenarios
/// can run.
pub fn expect_synchronized_slot(deployment: &Deployment<'_>) -> Result {
    let cluster = &*deployment.cluster;
    if expect_within("a synchronized slot on the old primary", 45, || {
        cluster.ensure_slot_synchronized()
    })
    .is_none()
    {
        let drop_stale = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
                          WHERE slot_name = 'orders' AND NOT synced";
        sql::value(cluster.standby().port, drop_stale)?;
    }
    wait_until("a synchronized slot", 90, || cluster.ensure_slot_synchronized())
}

/// Returns whether `pgoutbox check` reports a problem with the synchronization of the relay's slot,
/// `orders`.
fn warns_about_slot(deployment: &Deployment<'_>) -> Result<bool> {
    let text =
        |problem: &serde_json::Value| format!("{} {}", problem["subject"], problem["message"]);
    let mut problems = deployment.relays[0].problems()?.into_iter().map(|problem| text(&problem));
    Ok(problems.any(|text| text.contains("`orders`") && text.contains("synchroniz")))
}
