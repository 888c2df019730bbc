//! Defines the chaos action that deletes a relay's stored token.

use super::outage::wait_up_to_seconds;
use crate::Result;
use crate::common::blocking::pause_ms;
use crate::operator::LONG_TIMEOUT_MS;
use crate::walk::Walk;

const MAX_ATTEMPTS: u32 = 10;

/// `parked retry` prints this only after every shard has accepted its request.
const NOTHING_PARKED: &str = "no matching events are parked";

/// Deletes the row with the token. The running instances must then store a new one, and accept the
/// commands that read it.
pub fn delete_token(walk: &mut Walk, relay: usize) -> Result<bool> {
    // An earlier release stores no token.
    if walk.options.old_binary.is_some() {
        return Ok(false);
    }
    // After this, no fault can make the command fail. Nothing restarts an instance until the action
    // ends.
    walk.run_settle_point()?;
    walk.log_step(&format!("delete the token of r{relay}"));

    let is_token = format!("slot = 'r{relay}/token/state'");
    let delete = format!("DELETE FROM pgoutbox.relay WHERE {is_token} RETURNING 1");
    if walk.sql.rows(&delete)?.is_empty() {
        return Err(format!("locked out: r{relay} is running without a stored token").into());
    }

    let select = format!("SELECT 1 FROM pgoutbox.relay WHERE {is_token}");
    let seconds = walk.options.timeout.as_secs().try_into()?;
    wait_up_to_seconds(seconds, || Ok(!walk.sql.rows(&select)?.is_empty()))?;

    // Each instance learns the new token with its next sample. A command that names its relays does
    // not wait for that, so it is repeated.
    let mut output = String::new();
    for _ in 0..MAX_ATTEMPTS {
        let result = walk.run_command(relay, &["parked", "retry", "--all"], LONG_TIMEOUT_MS)?;
        if result.code == Some(0) || result.text.contains(NOTHING_PARKED) {
            return Ok(true);
        }
        output = result.text;
        pause_ms(1000);
    }
    Err(format!("locked out: a command fails after the token of r{relay} was deleted: {output}")
        .into())
}
