//! Tests a directory of relays under one `pgoutbox run`: the supervisor, its HTTP endpoint, and the
//! commands that take a directory.
//!
//! Most tests give each relay a [`Tenant`], which is a database and topics of its own. `second`
//! tests two relays on one table instead.

mod tenant;
mod alerts;
mod changes;
mod commands;
mod copied_file;
mod endpoint;
mod faults;
mod memory;
mod overview;
mod second;

use self::tenant::Tenant;
use crate::support::{Fleet, FleetFiles, Server};

in_fast_suite!(one_command_sets_up_and_runs_every_relay_of_a_directory);

async fn one_command_sets_up_and_runs_every_relay_of_a_directory(server: Server) {
    let files = FleetFiles::new();
    let tenants =
        [Tenant::without_init(server, "acme").await, Tenant::without_init(server, "globex").await];
    for tenant in &tenants {
        files.write_relay(tenant.name, &tenant.settings);
    }

    files.run_ok(&["config", "validate"]);
    // The URL names neither of the tenants' databases.
    files.run_ok(&["init", "--url", &server.cluster().url("postgres")]);
    files.run_ok(&["check"]);
    let mut fleet = Fleet::streaming(&files).await;

    let status = files.run_ok(&["status"]);
    for tenant in &tenants {
        assert!(status.contains(tenant.name), "{status}");
        tenant.assert_delivers(1).await;
    }
    assert!(fleet.supervisor.terminate().await.success());
}
