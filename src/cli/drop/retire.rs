//! Implements the first half of `pgoutbox drop --retire`, which removes one of a table's relays
//! while the application writes.

use std::time::Duration;

use pgoutbox_admin::drop::{self, DropOptions};
use pgoutbox_admin::other_server_warning;
use pgoutbox_config::{Config, PostgresConfig, Secret};
use pgoutbox_primitives::failure::Failure;

use crate::cli::runtime;
use crate::cli::screen::print_note;
use crate::cli::wait::wait_for_delivery;

/// Checks that other relays deliver the new events, and waits until this one has delivered the
/// earlier ones. Returns whether the drop must then be forced, which loses no event any more.
pub(super) fn hand_over(
    config: &Config<PostgresConfig>,
    admin_url: Option<Secret>,
    timeout: Duration,
) -> Result<bool, Failure> {
    let successors = {
        let runtime = runtime()?;
        // The wait uses the relay's own connection, so it would prove nothing about another server.
        if let Some(url) = &admin_url
            && runtime.block_on(other_server_warning(config, url)).is_some()
        {
            let message = "`--url` names another server than the configuration does";
            return Err(Failure::fixable(message).fix("name the relay's own server in `--url`"));
        }
        let options = DropOptions { url: admin_url, slot: None, force: false, trial: None };
        let plan = runtime.block_on(drop::plan(config, options))?;
        // A relay that has stopped with nothing left to deliver needs no successor.
        if plan.check().is_ok() {
            return Ok(false);
        }
        runtime.block_on(plan.check_retirement())?
    };

    // The wait begins after the check, so the successors have every event that it leaves out.
    wait_for_delivery(&config.to_generic(), timeout)?;
    print_note("the relay has delivered everything that was committed before this command");
    for slot in successors {
        print_note(&format!("relay `{slot}` delivers the later events"));
    }
    if config.member.is_none() {
        print_note("after the drop, stop the relay's process, and do not restart it with `--init`");
    }
    Ok(true)
}
