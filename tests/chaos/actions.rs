//! Lists the actions from which the chaos test draws each step: faults, application writes and
//! operator commands.
//!
//! An action gets the index of a random relay, and returns whether it was possible. Most actions
//! use these methods of `Walk`:
//!
//! - `write` commits a few random events. `write_to` commits a number of events of one `Kind` to
//!   one source, where `Kind::Plain` is an ordinary, deliverable row.
//! - `execute_unless_locked` runs SQL, and returns false after a lock timeout or a deadlock.
//! - `keep_fault_active` records a fault, which the walk undoes a few steps later.
//! - `run_interruptible_command` kills its command after a random time, and always returns true.
//!
//! The actions are grouped by module:
//!
//! | Module | Its actions |
//! |---|---|
//! | `processes` | Kill or freeze processes, and reset (`cut`) or suspend (`stall`) their network connections |
//! | `writes` | Run application transactions other than plain inserts |
//! | `bulk` | Write transactions that exceed `logical_decoding_work_mem`, and change how they are decoded |
//! | `parking` | Write undeliverable events, such as `unrouted` ones that match no route, and resolve them |
//! | `schemas` | Register new versions of an Avro schema, and take the registry down |
//! | `scheduling` | Write, move and cancel scheduled events |
//! | `leaks` | Provoke errors that quote a row, whose payload must not reach a log |
//! | `outage`, `degraded` | Make a sink unavailable, or slow or partly failing |
//! | `alerts` | Stop delivery until the relay reports that, or perform ordinary operations that must fire no critical alert |
//! | `takeovers` | Cut the active instance from its broker, and let its standby take over |
//! | `walsenders` | Make PostgreSQL end a walsender whose relay has a full window |
//! | `pausing` | Pause one sink or all of them, and resume them a few steps later |
//! | `pressure` | Exceed the WAL budget in an outage, disturb the catch-up after it, and invalidate slots |
//! | `replays` | Create situations in which a relay could send an old event behind the newer ones of its key |
//! | `state` | Keep a relay from writing its stored state |
//! | `serial_ids` | Write new rows with the serial IDs of delivered ones |
//! | `tables` | Change tables and publications |
//! | `columns` | Rename, retype and replace the columns from which events are built |
//! | `maintenance` | Perform routine database maintenance |
//! | `deployment`, `shards` | Change the configuration, or the number of relays, instances or shards |
//! | `first_start` | Set up a relay beside an application that deletes its rows at once |
//! | `replicas` | Reload an instance beside its standby, and send requests to the standby |
//! | `servers` | Drop replication slots, or replace the PostgreSQL server |
//! | `synchronous` | Make a commit wait for a synchronous standby |
//! | `commands` | Run `pgoutbox` commands at arbitrary moments |
//! | `token` | Delete the stored token, which the commands need |
//! | `releases` | Upgrade from the previous release, and roll back to it |
//!
//! `trial` is a helper that runs `pgoutbox run --url` under the name of a stopped relay.

mod alerts;
mod bulk;
mod columns;
mod commands;
mod deployment;
mod first_start;
mod maintenance;
mod outage;
mod pressure;
mod degraded;
mod parking;
pub mod pausing;
mod processes;
mod releases;
mod replays;
mod replicas;
pub mod scheduling;
pub mod schemas;
mod serial_ids;
mod servers;
mod shards;
mod state;
mod synchronous;
mod tables;
mod takeovers;
mod token;
mod trial;
mod walsenders;
mod writes;

use crate::walk::Walk;
use crate::{Result, leaks};

/// Performs an action on the relay with the given index, and returns whether the action was
/// possible.
type ActionFn = fn(&mut Walk, usize) -> Result<bool>;

pub struct Action {
    /// The module that defines the action. The environment variable `CHAOS_FAULTS` selects actions
    /// by group or by name.
    pub group: &'static str,
    pub name: &'static str,
    /// How often the action is drawn, relative to the others.
    pub weight: u32,
    pub run: ActionFn,
}

impl Action {
    /// Returns whether the action may run while the relays use the old binary. The other actions
    /// can trigger known bugs of that release, which lose or reorder events.
    pub fn suits_old_binary(&self) -> bool {
        ["processes", "writes", "releases"].contains(&self.group)
            || ["unrouted", "retry", "rolling_restart", "standby", "clean"].contains(&self.name)
    }
}

/// Builds the list of actions from entries of the form `module::function weight`.
macro_rules! actions {
    ($($group:ident::$name:ident $weight:literal,)*) => {
        &[$(Action {
            group: stringify!($group),
            name: stringify!($name),
            weight: $weight,
            run: $group::$name,
        }),*]
    };
}

/// Every action with its weight. Each is documented at its function.
///
/// A change of the total weight, or of the order, changes what every seed draws. To keep the seeds,
/// give a new action a part of the weight of the one before it.
pub static ACTIONS: &[Action] = actions![
    processes::kill 22,
    processes::panic_worker 8,
    processes::freeze 25,
    processes::cut 35,
    processes::stall 25,
    processes::terminate_backend 20,
    processes::stop 15,
    processes::crash_postgres 6,
    writes::open_transaction 45,
    writes::savepoint 25,
    writes::rollback 20,
    writes::update 25,
    writes::lock_rows 15,
    writes::read_and_write 20,
    bulk::bulk_job 50,
    bulk::decoding_memory 8,
    bulk::switch_protocol 8,
    parking::unrouted 18,
    parking::oversized 18,
    parking::delete_oversized 18,
    parking::invalid 18,
    parking::unpark 12,
    parking::skip 50,
    parking::erase 20,
    parking::retry 20,
    parking::attempt_limit 5,
    parking::large_events 5,
    schemas::evolve 18,
    schemas::registry_outage 6,
    scheduling::schedule 35,
    scheduling::reschedule 35,
    scheduling::cancel 30,
    leaks::quote_rows 25,
    outage::sink_outage 7,
    outage::refuse_connections 30,
    degraded::slow_path 15,
    alerts::stop_sink 8,
    alerts::hang_sink 8,
    alerts::stop_database 8,
    alerts::stop_table 10,
    alerts::routine 20,
    takeovers::refuse_active 12,
    takeovers::black_hole_active 16,
    takeovers::make_way 14,
    walsenders::terminate_blocked_walsender 18,
    walsenders::invalidate_blocked_slot 18,
    pausing::pause 35,
    pressure::wal_pressure 5,
    pressure::disturb_catch_up 8,
    pressure::invalidate_slots 8,
    replays::long_backfill 10,
    replays::dead_letter 8,
    replays::resend_all 10,
    replays::cancel_resend 6,
    replays::rejected_resend 6,
    degraded::slow_sink 10,
    degraded::throttle 15,
    degraded::fail_events 25,
    state::fill_connections 3,
    state::rotate_password 3,
    state::lock_state 4,
    state::revoke_state 4,
    serial_ids::restart_identity 8,
    serial_ids::replace_tenant 12,
    tables::add_table 10,
    tables::add_tenant 18,
    tables::lock_table 25,
    tables::rename_table 10,
    tables::alter_table 20,
    tables::replace_xid 6,
    tables::add_partition 15,
    tables::add_child 15,
    tables::change_publication 30,
    columns::rename_column 30,
    columns::retype_column 10,
    columns::replace_column 10,
    maintenance::repack 14,
    maintenance::rewrite 12,
    maintenance::scratch_copy 8,
    maintenance::convert_to_partitions 10,
    maintenance::detach_partition 20,
    deployment::rename_sink 12,
    deployment::move_route 12,
    deployment::switch_mode 14,
    deployment::rolling_restart 14,
    deployment::reload 10,
    deployment::standby 10,
    deployment::second_relay 6,
    first_start::delete_at_once 6,
    replicas::reload_beside_standby 45,
    replicas::send_requests_to_standby 65,
    shards::reshard 35,
    servers::drop_slot 10,
    servers::recreate_slot 14,
    synchronous::lose_synchronous_standby 6,
    servers::failover 5,
    servers::restore 4,
    servers::pg_upgrade 4,
    commands::init 14,
    commands::recover 14,
    commands::clean 28,
    token::delete_token 12,
    commands::resend 14,
    commands::drop 8,
    releases::upgrade 40,
    releases::downgrade 12,
];
