//! Tests how a running supervisor applies added, changed and removed files.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::{Value, json};
use uuid::Uuid;

use super::Tenant;
use super::tenant::start_broker_proxy;
use crate::support::{Fleet, FleetFiles, Reader, Server};

on_postgres!(
    a_reload_affects_only_the_relays_whose_files_changed,
    a_swapped_link_affects_only_the_relays_whose_files_changed,
    one_edit_of_the_base_changes_all_brokers_at_the_reload,
);

/// How a test deploys a new set of files.
#[derive(Clone, Copy)]
enum Deployment {
    /// It edits the files in place, and runs `pgoutbox reload`.
    Reload,
    /// It swaps a link as Kubernetes does for a Secret, and the supervisor has `--watch`.
    SwappedLink,
}

async fn a_reload_affects_only_the_relays_whose_files_changed(server: Server) {
    add_change_and_remove_files_under_load(server, Deployment::Reload).await;
}

async fn a_swapped_link_affects_only_the_relays_whose_files_changed(server: Server) {
    add_change_and_remove_files_under_load(server, Deployment::SwappedLink).await;
}

async fn add_change_and_remove_files_under_load(server: Server, deployment: Deployment) {
    let files = FleetFiles::new();
    let bystander = Tenant::without_file(server, "bystander").await;
    let mut subject = Tenant::without_file(server, "subject").await;
    deployment.write(&files, &[&bystander]);
    let mut fleet = Fleet::start(&files, deployment.run_arguments());
    let bystander_pid = fleet.wait_streaming("bystander").await;
    let walsender_pid = bystander.database.walsender().await.unwrap().pid;
    let bystander_load = bystander.start_load().await;
    let subject_load = subject.start_load().await;

    deployment.apply(&files, &[&bystander, &subject]);
    let subject_pid = fleet.wait_streaming("subject").await;

    subject.settings = subject.settings.clone().with("headers.revision", "second");
    deployment.apply(&files, &[&bystander, &subject]);
    Reader::new(&subject.topics).read_until("the new header", |records| {
        records.iter().any(|record| record.header("revision") == Some("second"))
    });
    assert_eq!(fleet.wait_streaming("subject").await, subject_pid);

    deployment.apply(&files, &[&bystander]);
    let is_removed = |entry: &Value| entry["state"] == "removed" && entry["pid"].is_null();
    fleet.wait_entry("subject", "removed", is_removed).await;
    assert!(subject.has_slot().await);

    // The slot has kept the events that were written while the file was missing.
    let subject_history = subject_load.stop().await;
    deployment.apply(&files, &[&bystander, &subject]);
    assert_eq!(subject.assert_delivered(&subject_history), 0);

    assert_eq!(bystander.assert_delivered(&bystander_load.stop().await), 0);
    assert_eq!(fleet.wait_streaming("bystander").await, bystander_pid);
    assert_eq!(bystander.database.walsender().await.unwrap().pid, walsender_pid);
    let log = fleet.supervisor.log();
    let reloaded_bystander =
        |line: &str| line.contains("relay reloaded") && line.contains("bystander");
    assert!(!log.lines().any(reloaded_bystander), "{log}");
}

async fn one_edit_of_the_base_changes_all_brokers_at_the_reload(server: Server) {
    let files = FleetFiles::new();
    let write_base = |broker: &str| {
        let base = json!({"sinks": {"events": {"kafka": {"brokers": [broker]}}}});
        files.write("_base", &base.to_string());
    };
    let (mut old_broker, old_address) = start_broker_proxy().await;
    let (mut new_broker, new_address) = start_broker_proxy().await;
    write_base(&old_address);
    let tenants =
        [Tenant::without_file(server, "acme").await, Tenant::without_file(server, "globex").await];
    for tenant in &tenants {
        let mut file = tenant.settings.for_fleet(tenant.name);
        file.as_object_mut().unwrap().remove("sinks");
        file["extends"] = "_base.yaml".into();
        files.write(tenant.name, &file.to_string());
    }
    let mut fleet = Fleet::streaming(&files).await;

    // The new broker is down, so a relay that applied the edit too early could not deliver.
    new_broker.close().await;
    write_base(&new_address);
    let killed_pid = fleet.signal_relay("acme", "KILL").await;
    fleet.wait_restarted("acme", killed_pid).await;
    for tenant in &tenants {
        tenant.assert_delivers(1).await;
    }

    new_broker.listen().await;
    files.run_ok(&["reload"]);
    old_broker.close().await;
    for tenant in &tenants {
        tenant.assert_delivers(2).await;
    }

    // A restart now uses what the reload has applied.
    let killed_pid = fleet.signal_relay("acme", "KILL").await;
    fleet.wait_restarted("acme", killed_pid).await;
    tenants[0].assert_delivers(3).await;
}

impl Deployment {
    fn run_arguments(self) -> &'static [&'static str] {
        match self {
            Self::Reload => &[],
            Self::SwappedLink => &["--watch"],
        }
    }

    /// Makes the running supervisor run exactly the relays of `tenants`.
    fn apply(self, files: &FleetFiles, tenants: &[&Tenant]) {
        self.write(files, tenants);
        if matches!(self, Self::Reload) {
            files.run_ok(&["reload"]);
        }
    }

    /// Makes the directory have exactly the relays of `tenants`.
    fn write(self, files: &FleetFiles, tenants: &[&Tenant]) {
        match self {
            Self::Reload => {
                for tenant in tenants {
                    files.write_relay(tenant.name, &tenant.settings);
                }
            }
            Self::SwappedLink => swap_data_link(files, tenants),
        }
        for entry in fs::read_dir(files.path()).unwrap() {
            let file_name = entry.unwrap().file_name().into_string().unwrap();
            if let Some(stem) = file_name.strip_suffix(".yaml")
                && stem != "_fleet"
                && tenants.iter().all(|tenant| tenant.name != stem)
            {
                files.remove(stem);
            }
        }
    }
}

/// Writes the files as the kubelet does: `NAME.yaml` links to `..data/NAME.yaml`, and `..data` is
/// replaced with a link to a new directory, after which the old one is deleted.
fn swap_data_link(files: &FleetFiles, tenants: &[&Tenant]) {
    let revision = files.path().join(format!("..{}", Uuid::new_v4()));
    fs::create_dir(&revision).unwrap();
    for tenant in tenants {
        let text = tenant.settings.for_fleet(tenant.name).to_string();
        fs::write(revision.join(format!("{}.yaml", tenant.name)), text).unwrap();
    }

    let [data_link, new_link] = ["..data", "..data_tmp"].map(|name| files.path().join(name));
    let old_revision = fs::read_link(&data_link);
    symlink(&revision, &new_link).unwrap();
    fs::rename(new_link, data_link).unwrap();

    for tenant in tenants {
        let file = files.file(tenant.name);
        if !file.is_symlink() {
            symlink(format!("..data/{}.yaml", tenant.name), file).unwrap();
        }
    }
    if let Ok(old_revision) = old_revision {
        fs::remove_dir_all(old_revision).unwrap();
    }
}
