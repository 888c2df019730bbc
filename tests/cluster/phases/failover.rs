//! Planned and unplanned changes of the primary.

use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

use crate::deployment::{Deployment, NOT_SYNCHRONIZED};
use crate::fix::Fix;
use crate::load::{Promoted, Promotion};
use crate::report::{ensure, expect, expect_throughout, fail, note, until};
use crate::{Result, sql};

pub const STANDBY_SLOTS: &str = "synchronized_standby_slots";

/// Seconds from the promotion to the first delivery.
const GOAL: f64 = 5.0;
const GOAL_AFTER_FREEZE: f64 = 30.0;

pub fn switchover(deployment: &mut Deployment<'_>) -> Result {
    // Keeps the old primary without a copy of the slot for as long as it takes to see the warnings.
    let old = deployment.cluster.primary;
    deployment.cluster.members[old].configure(Some(("sync_replication_slots", "off")))?;
    switch(deployment)?;
    expect("an alert about the unsynchronized slot", 20, || {
        deployment.relays[deployment.active()?].fires(NOT_SYNCHRONIZED)
    });
    expect("a warning about the unsynchronized slot", 5, || {
        ensure(warns_about_slot(deployment)?, "`check` has none")
    });
    deployment.cluster.members[old].configure(None)?;
    expect_slot_copy(deployment)?;
    expect("no warning about the synchronized slot", 5, || {
        ensure(!warns_about_slot(deployment)?, "`check` has one")
    });
    deployment.conclude()?;
    switch(deployment)?;
    expect_slot_copy(deployment)?;
    deployment.conclude()
}

pub fn kill(deployment: &mut Deployment<'_>) -> Result {
    let (old, promotion) = watch_standby(deployment);
    deployment.cluster.members[old].signal(Signal::KILL);
    expect("unready relays and an alert without a primary", 15, || {
        deployment.relays.iter().try_for_each(|relay| {
            relay.is_in(&["starting"])?;
            relay.fires("PgoutboxNoRelayActive")
        })
    });
    let promoted = wait_for_promotion(deployment, &promotion)?;
    measure(deployment, promoted, GOAL);
    deployment.expect_health();
    deployment.cluster.members[old].start()?;
    conclude_failover(deployment)
}

pub fn freeze(deployment: &mut Deployment<'_>) -> Result {
    let (old, promotion) = watch_standby(deployment);
    deployment.cluster.members[old].signal(Signal::STOP);
    let promoted = wait_for_promotion(deployment, &promotion)?;
    measure(deployment, promoted, GOAL_AFTER_FREEZE);
    // A relay that hangs on the frozen server can still report `standby`, so it has to take over.
    if let Some(active) = expect("a streaming and a standby relay", 60, || deployment.active()) {
        deployment.relays[active].kill();
        deployment.expect_delivery("by the standby relay while the old primary is frozen", 45);
        deployment.relays[active].start()?;
    }
    deployment.cluster.members[old].signal(Signal::CONT);
    conclude_failover(deployment)
}

pub fn standby_slots(deployment: &mut Deployment<'_>) -> Result {
    for (member, peer) in deployment.cluster.members.iter_mut().zip(["n2", "n1"]) {
        member.configure(Some((STANDBY_SLOTS, peer)))?;
    }
    deployment.expect_delivery("while both members run", 30);
    let (old, promotion) = watch_standby(deployment);
    deployment.cluster.members[old].stop()?;
    let promoted = wait_for_promotion(deployment, &promotion)?;
    expect("a critical alert while delivery waits", 30, || {
        let alerts = deployment.relays.iter().map(|relay| relay.alerts("severity", "critical"));
        ensure(!alerts.collect::<Result<Vec<_>>>()?.concat().is_empty(), "none is firing")
    });
    let end = Instant::now() + Duration::from_secs(3);
    expect_throughout("delivery to wait for the stopped member", end, || {
        let delivery = deployment.destination.deliveries.first_from(promoted.first_event);
        ensure(delivery.is_err(), "an event arrived")
    });
    let fix = Fix::find(&deployment.relays[0], STANDBY_SLOTS);
    match fix.and_then(|fix| fix.apply_to_own_file(deployment.cluster, STANDBY_SLOTS)) {
        Ok(()) => deployment.expect_delivery("after the printed fix", 45),
        Err(error) => fail(&error.to_string()),
    }
    for member in &mut deployment.cluster.members {
        member.configure(None)?;
    }
    deployment.cluster.members[old].start()?;
    deployment.cluster.wait_for_standby()?;
    expect_slot_copy(deployment)?;
    deployment.conclude()
}

fn switch(deployment: &mut Deployment<'_>) -> Result {
    let (_, promotion) = watch_standby(deployment);
    let candidate = &deployment.cluster.standby().server.name;
    deployment
        .cluster
        .shell(&format!("patronictl switchover shop --candidate {candidate} --force"))?;
    let promoted = wait_for_promotion(deployment, &promotion)?;
    measure(deployment, promoted, GOAL);
    deployment.cluster.wait_for_standby()
}

/// Returns the index of the primary, and the promotion of its standby.
pub fn watch_standby(deployment: &Deployment<'_>) -> (usize, Promotion) {
    (deployment.cluster.primary, deployment.load.follow(deployment.cluster.standby().port))
}

pub fn wait_for_promotion(
    deployment: &mut Deployment<'_>,
    promotion: &Promotion,
) -> Result<Promoted> {
    let promoted = until("a promotion", 90, || promotion.result())?;
    deployment.cluster.primary = 1 - deployment.cluster.primary;
    Ok(promoted)
}

/// Prints the time to the first delivery of an event from the new primary. Missing the goal is not a failure.
fn measure(deployment: &Deployment<'_>, promoted: Promoted, goal: f64) {
    let first = || deployment.destination.deliveries.first_from(promoted.first_event);
    if let Some(delivered) = expect("a delivery after the promotion", 120, first) {
        let seconds = (delivered - promoted.at).as_secs_f64();
        let verdict = if seconds <= goal { "met" } else { "MISSED" };
        note(&format!("promotion to first delivery: {seconds:.1} s (goal {goal} s {verdict})"));
    }
}

/// Replication is asynchronous, so the database may have lost transactions whose events were delivered.
fn conclude_failover(deployment: &mut Deployment<'_>) -> Result {
    deployment.cluster.wait_for_standby()?;
    expect_slot_copy(deployment)?;
    deployment.expect_health();
    deployment.compare().map(drop)
}

/// The relay must drop the old primary's stale slot. If it does not, the test does, so that later phases can run.
pub fn expect_slot_copy(deployment: &Deployment<'_>) -> Result {
    let cluster = &*deployment.cluster;
    if expect("a synchronized slot on the old primary", 45, || cluster.has_slot_copy()).is_none() {
        let drop_stale = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
                          WHERE slot_name = 'orders' AND NOT synced";
        sql::value(cluster.standby().port, drop_stale)?;
    }
    until("a synchronized slot", 90, || cluster.has_slot_copy())
}

fn warns_about_slot(deployment: &Deployment<'_>) -> Result<bool> {
    let text =
        |problem: &serde_json::Value| format!("{} {}", problem["subject"], problem["message"]);
    let mut problems = deployment.relays[0].problems()?.into_iter().map(|problem| text(&problem));
    Ok(problems.any(|text| text.contains("`orders`") && text.contains("synchroniz")))
}
