//! Defines the chaos action that pauses sinks for a few steps, and what a paused sink must not
//! receive.

use rand::RngExt;
use serde_json::Value;
use time::OffsetDateTime;

use crate::Result;
use crate::common::blocking::pause_ms;
use crate::faults::Fault;
use crate::operator::LONG_TIMEOUT_MS;
use crate::postgres::{LOCK_TIMEOUT, UNDEFINED_TABLE};
use crate::walk::Walk;

const MAX_RESUME_ATTEMPTS: u64 = 5;
/// How long `pause` or `resume` waits for the relays to acknowledge it, which a fault may prevent.
const CONFIRMATION_TIMEOUT: &str = "4s";
/// After this time, the walk kills a `pause` that a fault has blocked.
const PAUSE_TIMEOUT_MS: u64 = 8000;

/// A pause for which the command has reported that nothing is in flight.
pub struct ConfirmedPause {
    sinks: Vec<usize>,
    /// The number of the first event that the paused sinks must not receive. An earlier event may
    /// still arrive, in a request that an earlier fault has delayed and that no running relay
    /// knows of.
    first_checked_event: usize,
    /// The number of the last process that started before the command reported the pause. The walk
    /// numbers its processes in the order of their start.
    last_process: usize,
    confirmed_at: OffsetDateTime,
}

impl ConfirmedPause {
    /// Returns whether a received record violates the pause: it has reached a paused sink, and
    /// cannot have been sent before the pause. That is certain if its `event` is new enough, if the
    /// `process` that sent it started after the pause, or if its resend was requested after the
    /// pause. `resent_at` is the time of that request, if there was one.
    pub fn forbids(
        &self,
        sink: usize,
        event: usize,
        process: usize,
        resent_at: Option<OffsetDateTime>,
    ) -> bool {
        self.sinks.contains(&sink)
            && (event >= self.first_checked_event
                || process > self.last_process
                || resent_at.is_some_and(|time| time > self.confirmed_at))
    }
}

/// Pauses one sink or all of them for a few steps. The command may fail or be killed.
pub fn pause(walk: &mut Walk, relay: usize) -> Result<bool> {
    let is_paused = walk
        .has_fault(|fault| matches!(fault, Fault::Paused { relay: paused } if *paused == relay));
    if is_paused {
        return Ok(false);
    }

    // Sometimes write events between a settle point and the pause. No fault can delay them, so if
    // one arrives after the command has returned, `pause` has not waited for the events in flight.
    let mut first_undisturbed_event = None;
    let mut checks_count = false;
    if walk.rng.random_bool(0.25) {
        walk.run_settle_point()?;
        // The settle point has begun its own line in the step log, so the pause needs a new one.
        walk.log_step(&format!("r{relay} pauses"));
        first_undisturbed_event = Some(walk.events.len());
        // The count is exact only if nothing but its own events waits.
        checks_count = walk.rng.random();
        if !checks_count {
            walk.write()?;
        }
    }

    let routed_sink = walk.relays[relay].sink;
    let sink_name = walk.relays[relay].sink_name(routed_sink);
    let mut sinks = vec![routed_sink];
    let mut args = vec!["pause", "--timeout", CONFIRMATION_TIMEOUT];
    if walk.rng.random() {
        args.extend(["--sink", sink_name.as_str()]);
    } else if walk.relays[relay].keeps_unused_sink {
        // Without `--sink`, the command also pauses the other of the two sinks, 0 and 1.
        sinks.push(1 - routed_sink);
    }

    // Even a command that fails may have stored the pause.
    walk.relays[relay].was_ever_paused = true;
    walk.keep_fault_active(Fault::Paused { relay });
    let timeout_ms =
        if walk.rng.random_bool(0.15) { walk.rng.random_range(20..250) } else { PAUSE_TIMEOUT_MS };
    let output = walk.run_command(relay, &args, timeout_ms)?;

    let is_confirmed = output.code == Some(0) && output.text.contains("nothing is in flight");
    // The command does not wait for an instance that has lost its slot or lease, and that may not
    // have noticed it yet.
    let is_in_doubt = !walk.relays[relay].is_streaming()
        || walk.has_fault(|fault| matches!(fault, Fault::Frozen { .. } | Fault::Stalled { .. }));
    if is_confirmed && !is_in_doubt {
        // Read the records that have already arrived, so that the pause applies only to later ones.
        walk.read_all_deliveries()?;
        walk.relays[relay].confirmed_pause = Some(ConfirmedPause {
            sinks,
            first_checked_event: first_undisturbed_event.unwrap_or(walk.events.len()),
            last_process: walk.processes_started,
            confirmed_at: OffsetDateTime::now_utc(),
        });
        walk.totals.add("pauses", "checked", 1);
        if checks_count {
            walk.check_waiting_count(relay)?;
        }
    } else {
        walk.totals.add("pauses", "unconfirmed or in doubt", 1);
    }
    walk.write()?;
    Ok(true)
}

impl Walk<'_> {
    /// Checks what has arrived during the pause, and runs `resume` once. The command may be
    /// killed or cover only one sink, and [`Self::resume_all_sinks`] ends any pause that remains.
    pub fn end_pause(&mut self, relay: usize) -> Result {
        self.read_all_deliveries()?;
        self.relays[relay].confirmed_pause = None;

        let sink_name = self.relays[relay].sink_name(self.relays[relay].sink);
        let mut args = vec!["resume", "--timeout", CONFIRMATION_TIMEOUT];
        if self.rng.random() {
            args.extend(["--sink", sink_name.as_str()]);
        }
        self.run_interruptible_command(relay, &args)?;
        Ok(())
    }

    /// Runs `resume` until the database has no pause, whether a command has left one or a failover
    /// or a restore has brought it back.
    pub fn resume_all_sinks(&mut self) -> Result {
        for relay in self.live_relays() {
            let mut attempts = 0;
            while self.relays[relay].was_ever_paused && self.has_stored_pause(relay)? {
                if attempts == MAX_RESUME_ATTEMPTS {
                    return Err(format!("stuck: `resume` leaves a pause stored (r{relay})").into());
                }
                pause_ms(500 * attempts);
                self.run_command(
                    relay,
                    &["resume", "--timeout", CONFIRMATION_TIMEOUT],
                    LONG_TIMEOUT_MS,
                )?;
                attempts += 1;
            }
        }
        Ok(())
    }

    /// Returns whether the database has a pause for the relay. If a lock prevents the read, it is
    /// assumed to have one.
    fn has_stored_pause(&self, relay: usize) -> Result<bool> {
        // The pauses are JSON in a row of their own. It reuses the existing column `polled`, so
        // that the table needs no new column.
        let sql = format!(
            "SELECT polled FROM pgoutbox.relay WHERE slot = 'r{relay}/pause/state' AND polled <> ''"
        );
        let rows = match self.sql.rows(&sql) {
            Ok(rows) => rows,
            Err(error) if error.to_string().contains(LOCK_TIMEOUT) => return Ok(true),
            // An interrupted `drop` may have removed the table.
            Err(error) if error.to_string().contains(UNDEFINED_TABLE) => return Ok(false),
            Err(error) => return Err(error),
        };
        let Some(row) = rows.first() else { return Ok(false) };
        let stored: Value = serde_json::from_str(&row[0])?;
        Ok(stored["pauses"].as_array().is_some_and(|pauses| !pauses.is_empty()))
    }
}
