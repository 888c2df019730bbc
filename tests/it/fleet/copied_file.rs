//! Tests a copied file that keeps its slot, and reaches the same server under another address.

use serde_json::Value;

use super::Tenant;
use crate::support::{
    Fleet, FleetFiles, Proxy, Relay, Server, Settings, Topics, code_spans, kafka_brokers,
};

on_postgres!(
    a_copy_is_refused_until_it_has_its_own_slot,
    a_copy_is_removed_as_its_drop_advises,
    a_renamed_file_keeps_its_slot
);

const REFUSAL: &str = "belongs to `original.yaml`";

async fn a_copy_is_refused_until_it_has_its_own_slot(server: Server) {
    let files = FleetFiles::new();
    let original = Tenant::add(&files, server, "original").await;
    let database = &original.database;
    let port = database.cluster().port();
    let proxy = Proxy::start(port).await;
    let admin_url =
        database.admin_url().replace(&format!(":{port}"), &format!(":{}", proxy.port()));
    let topics = Topics::new(&kafka_brokers(), "copy");
    let copy = Settings::new(database, &topics)
        .with("source.postgres.url", database.relay_url_at(proxy.port()));
    files.write_relay("copy", &copy);

    // The slot is free, and only `init` has named its relay.
    refusal_of(&files, &["init", "--name", "copy", "--url", &admin_url]);
    refusal_of(&files, &["drop", "--name", "copy", "--url", &admin_url, "--force"]);
    let refusal = refusal_of(&files, &["check", "--name", "copy"]);

    let mut fleet = Fleet::start(&files, &[]);
    fleet.supervisor.wait_for_log(&[REFUSAL]).await;
    fleet.wait_streaming("original").await;
    original.assert_delivers(1).await;
    refusal_of(&files, &["check", "--name", "copy"]);

    let own_name = format!("{}_copy", database.name());
    let corrected = copy
        .with("source.postgres.slot", own_name.as_str())
        .with("source.postgres.publication", own_name.as_str());
    files.write_relay("copy", &corrected);
    let fix = refusal.lines().skip_while(|line| !line.contains(REFUSAL));
    let spans = Vec::from_iter(fix.flat_map(code_spans));
    for start in ["pgoutbox init", "pgoutbox reload"] {
        let printed = spans.iter().find(|span| span.starts_with(start)).expect(&refusal);
        let command = printed.replace("ADMIN", &format!("'{admin_url}'"));
        assert!(Relay::start_in_shell(&command).wait_exit().await.success(), "{command}");
    }
    fleet.wait_streaming("copy").await;
    original.assert_delivers(2).await;
}

async fn a_copy_is_removed_as_its_drop_advises(server: Server) {
    let files = FleetFiles::new();
    let original = Tenant::add(&files, server, "original").await;
    let database = &original.database;
    let proxy = Proxy::start(database.cluster().port()).await;
    let copy =
        original.settings.clone().with("source.postgres.url", database.relay_url_at(proxy.port()));
    files.write_relay("copy", &copy);
    let mut fleet = Fleet::start(&files, &[]);
    fleet.supervisor.wait_for_log(&[REFUSAL]).await;
    fleet.wait_streaming("original").await;

    let refusal = refusal_of(&files, &["drop", "--name", "copy", "--force", "--yes"]);
    assert!(refusal.contains("remove `copy.yaml`"), "{refusal}");
    assert!(!refusal.contains("pgoutbox init"), "{refusal}");
    files.remove("copy");
    fleet.reload().await;

    // A removed relay that has left a slot behind would stay in the list.
    let is_unlisted = |status: &Value| status["relays"].as_array().unwrap().len() == 1;
    fleet.wait_status("the copy to be unlisted", is_unlisted).await;
    original.assert_delivers(1).await;
}

async fn a_renamed_file_keeps_its_slot(server: Server) {
    let files = FleetFiles::new();
    let original = Tenant::add(&files, server, "original").await;
    let mut fleet = Fleet::streaming(&files).await;

    files.remove("original");
    files.write_relay("renamed", &original.settings);
    fleet.reload().await;

    fleet.wait_streaming("renamed").await;
    original.assert_delivers(1).await;
}

/// Asserts that a command fails because the slot belongs to the original, and returns its output.
#[track_caller]
fn refusal_of(files: &FleetFiles, arguments: &[&str]) -> String {
    let output = files.run(arguments);
    let is_success = output.status.success();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!is_success && text.contains(REFUSAL), "{arguments:?}: {text}");
    text
}
