//! Tests the commands on a directory of relays, with and without `--name`.

use std::io::ErrorKind;
use std::net::TcpListener;

use serde_json::Value;

use super::Tenant;
use crate::support::{Fleet, FleetFiles, Relay, Server, code_spans, wait_until};

on_postgres!(
    the_commands_work_on_the_named_relay,
    a_printed_fix_names_its_relay_and_works,
    drop_stops_and_removes_only_the_named_relay,
    init_sends_the_login_only_to_the_server_in_its_url,
);

async fn the_commands_work_on_the_named_relay(server: Server) {
    let files = FleetFiles::new();
    let _first = Tenant::add(&files, server, "acme").await;
    let globex = Tenant::add(&files, server, "globex").await;
    let _fleet = Fleet::streaming(&files).await;
    globex.assert_delivers(1).await;
    let id = globex.database.event_id(1).await;

    let output = files.run_expecting(2, &["wait"]);
    for word in ["is a directory of relays", "--name", "acme", "globex"] {
        assert!(output.contains(word), "{output}");
    }

    let run_on_globex = |line: &str| {
        let words: Vec<&str> = line.split(' ').chain(["--name", "globex"]).collect();
        files.run_ok(&words)
    };
    for line in [
        "wait",
        "check",
        "config validate",
        "reload",
        "pause",
        "resume",
        "alerts list",
        "audit",
        "verify --since 1h",
        "parked list",
        "tail --for 1s",
        "recover --all --dry-run",
        "clean --keep 1h --dry-run",
        "resend --all",
    ] {
        run_on_globex(line);
    }
    assert!(run_on_globex("status").contains("globex"));
    assert!(run_on_globex("config show").contains(globex.database.name()));
    assert!(run_on_globex(&format!("trace {id}")).contains("delivered"));

    // Only the running relay can give this answer.
    let output = files.run_expecting(1, &["parked", "retry", "--all", "--name", "globex"]);
    assert!(output.contains("no matching events are parked"), "{output}");
}

async fn a_printed_fix_names_its_relay_and_works(server: Server) {
    let files = FleetFiles::new();
    let acme = Tenant::add(&files, server, "acme").await;
    let globex = Tenant::add(&files, server, "globex").await;
    let _fleet = Fleet::streaming(&files).await;

    files.run_ok(&["pause", "--name", "globex"]);
    acme.assert_delivers(1).await;

    let fix = wait_until("the fix that ends the pause", async || {
        let status = String::from_utf8(files.run(&["status", "--name", "globex"]).stdout).unwrap();
        let mut commands = status.lines().flat_map(code_spans);
        commands.find(|command| command.starts_with("pgoutbox resume"))
    })
    .await;
    assert!(fix.contains("--name globex"), "{fix}");
    assert!(Relay::start_in_shell(&fix).wait_exit().await.success(), "{fix}");
    globex.assert_delivers(1).await;
}

async fn drop_stops_and_removes_only_the_named_relay(server: Server) {
    let files = FleetFiles::new();
    let staying = Tenant::add(&files, server, "staying").await;
    let leaving = Tenant::add(&files, server, "leaving").await;
    let mut fleet = Fleet::streaming(&files).await;
    let staying_pid = fleet.wait_streaming("staying").await;
    let leaving_pid = fleet.wait_streaming("leaving").await;
    let admin_url = leaving.database.admin_url();

    files.run_ok(&["drop", "--name", "leaving", "--url", &admin_url, "--dry-run"]);
    assert_eq!(fleet.wait_streaming("leaving").await, leaving_pid);

    files.run_ok(&["drop", "--name", "leaving", "--url", &admin_url]);
    fleet.wait_state("leaving", "stopped").await;
    assert!(!leaving.has_slot().await);

    files.remove("leaving");
    fleet.reload().await;
    let has_one_relay = |status: &Value| status["relays"].as_array().unwrap().len() == 1;
    fleet.wait_status("the dropped relay to be unlisted", has_one_relay).await;
    staying.assert_delivers(1).await;
    assert_eq!(fleet.wait_streaming("staying").await, staying_pid);
}

async fn init_sends_the_login_only_to_the_server_in_its_url(server: Server) {
    let files = FleetFiles::new();
    // The relay on the other server comes first, so `init` must go on after it.
    let elsewhere = Tenant::without_init(server, "elsewhere").await;
    let other_server = TcpListener::bind("127.0.0.1:0").unwrap();
    other_server.set_nonblocking(true).unwrap();
    let url = elsewhere.database.relay_url_at(other_server.local_addr().unwrap().port());
    files.write_relay("elsewhere", &elsewhere.settings.clone().with("source.postgres.url", url));
    let here = Tenant::without_init(server, "here").await;
    files.write_relay("here", &here.settings);

    let output = files.run_expecting(1, &["init", "--url", &server.cluster().url("postgres")]);

    assert!(output.contains("elsewhere") && output.contains("skipped"), "{output}");
    assert_eq!(other_server.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    assert!(!elsewhere.has_slot().await);
    assert!(here.has_slot().await);
}
