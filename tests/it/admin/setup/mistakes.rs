//! Tests the safeguards against operator mistakes: commands that are aimed at the wrong relay or
//! server, options that cannot be undone, and options that have no effect.
//!
//! `run_parked` runs `pgoutbox parked`, and `parked_numbers` lists the numbers of the stored events
//! in a given state. `with_short_waits` makes the relay park an event sooner.

use std::fs;

use super::*;
use crate::support::run_parked;

on_postgres!(
    commands_do_not_act_on_another_relay_at_the_configured_address,
    parked_names_the_database_that_it_reads_instead_of_a_given_one,
    an_administrator_url_of_another_server_gets_a_warning,
    irreversible_options_warn_first_and_count_down_at_a_terminal,
    init_names_the_options_that_it_ignores
);

/// Creates a database with an outbox that can be polled, and runs `init` for a relay in `mode`
/// (`table` means polling).
async fn initialized_outbox(server: Server, mode: &str) -> (Database, Settings) {
    let database = Database::create(server, "mistake").await;
    database.create_outbox().await;
    database
        .sql()
        .run("ALTER TABLE outbox ADD seq bigserial, ADD xid xid8 DEFAULT pg_current_xact_id()")
        .await;
    let settings = stdout_settings(&database).with("source.postgres.mode", mode);
    init(&database, &settings, &[]).await;
    (database, settings)
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

async fn commands_do_not_act_on_another_relay_at_the_configured_address(server: Server) {
    // This relay polls, so commands must identify it even though it has no replication slot.
    let (database, running) = initialized_outbox(server, "table").await;
    let routes = json!([{"sink": "out", "match": {"aggregate_type": "order"}}]);
    let running = running.with("routes", routes).with_short_waits();
    let _relay = Relay::streaming(&running).await;
    // No route matches event 1, so it is parked.
    database.insert("unrouted", "a", 1).await;
    database.wait_parked([1]).await;

    // This configures a different relay, which is not running but has the same HTTP address.
    let stopped = running.clone().with("source.postgres.slot", "billing");
    let skip = ["skip", "--all", "--reason", "a test"];
    for words in [&skip[..], &["retry", "--all"]] {
        let output = run_parked(&stopped, words);
        assert!(!output.status.success(), "{output:?}");
        assert!(stderr(&output).contains("another relay answers at"), "{output:?}");
    }
    assert_eq!(database.parked_numbers("parked").await, [1]);
    let status = run_command(&stopped, "status", &["--json"]).await;
    assert!(!status.success && status.stderr.contains("has slot `billing`"), "{status:?}");

    // Another address of the same database reaches the same relay.
    let moved_url = database.relay_url().replace("127.0.0.1", "localhost");
    let moved = running.clone().with("source.postgres.url", moved_url);
    let output = run_parked(&moved, &skip);
    assert!(output.status.success() && !stderr(&output).contains("warning"), "{output:?}");
    assert_eq!(database.parked_numbers("skipped").await, [1]);
}

#[test]
fn parked_says_how_a_relay_without_a_slot_gets_past_an_event() {
    let source = json!({"postgres": {"url": "postgres://relay@127.0.0.1/unused"}});
    let settings = Settings::from(json!({"source": source, "http": {"listen": "off"}}));
    let output = Relay::subcommand(&settings, "parked", &["list"]);
    assert!(!output.status.success(), "{output:?}");
    assert!(stderr(&output).contains("restart the relay"), "{output:?}");
}

async fn parked_names_the_database_that_it_reads_instead_of_a_given_one(server: Server) {
    let (database, settings) = initialized_outbox(server, "table").await;
    let routes = json!([{"sink": "out", "match": {"aggregate_type": "order"}}]);
    let settings = settings.with("routes", routes).with_short_waits();
    let _relay = Relay::streaming(&settings).await;
    database.insert("unrouted", "a", 1).await;
    database.wait_parked([1]).await;

    let other_database = ["--url", "postgres://me:hunter2@%2Fno-such-folder/staging"];
    let used_database = format!("/{}` of the configuration", database.name());
    // Without a subcommand, `parked` lists the events.
    for words in [&["list"][..], &[], &["--json", "--key", "a"], &["skip", "--all", "--dry-run"]] {
        let output = run_parked(&settings, &[words, &other_database].concat());
        assert!(output.status.success(), "{words:?}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("unrouted"), "{output:?}");
        assert!(stderr(&output).contains(&used_database), "{output:?}");
        assert!(!stderr(&output).contains("hunter2"), "{output:?}");
    }

    // A change needs the relay, so it fails.
    let skip = ["skip", "--all", "--reason", "a test"];
    let output = run_parked(&settings, &[&skip[..], &other_database].concat());
    assert!(output.status.code() == Some(2) && !stderr(&output).contains("hunter2"), "{output:?}");
    assert_eq!(database.parked_numbers("parked").await, [1]);
}

async fn an_administrator_url_of_another_server_gets_a_warning(server: Server) {
    let (staging, settings) = initialized_outbox(server, "table").await;
    let name = staging.name();
    let production = PrivatePostgres::start(server, &[]).await;
    production.cluster().connect("postgres").await.run(&format!("CREATE DATABASE {name}")).await;
    let other_server = production.cluster().url(name);
    let same_server = staging.admin_url().replace("127.0.0.1", "localhost");

    let warning = "which is not the server of the configuration";
    let commands: [(&'static str, &[&str]); 4] =
        [("init", &[]), ("recover", &[]), ("reshard", &["--to", "1"]), ("drop", &[])];
    for (name, arguments) in commands {
        // The command is repeated, because it omits the warning if the two servers take more than
        // 3 s to answer, as on a busy machine.
        let to_other_server = [arguments, &["--url", other_server.as_str()]].concat();
        wait_until(&format!("`{name}` to warn about the other server"), async || {
            let output = run_command(&settings, name, &to_other_server).await;
            output.stderr.contains(warning).then_some(())
        })
        .await;

        let to_same_server = [arguments, &["--url", same_server.as_str()]].concat();
        let output = run_command(&settings, name, &to_same_server).await;
        assert!(!output.stderr.contains(warning), "{name}: {output:?}");
    }
}

async fn irreversible_options_warn_first_and_count_down_at_a_terminal(server: Server) {
    let (database, settings) = initialized_outbox(server, "table").await;
    let retired = "CREATE TABLE retired (LIKE outbox INCLUDING ALL)";
    database.sql().run(retired).await;
    let table = json!({"table": "public.outbox", "retention": {"keep": "7d"}});
    let both_tables =
        settings.clone().with("source.postgres.tables", json!([table, "public.retired"]));
    init(&database, &both_tables, &[]).await;
    // `clean --keep` also covers `retired`, although that table has no retention.
    database.sql().run(&format!("GRANT DELETE ON retired TO {}", database.name())).await;
    database.insert("order", "a", 1).await;

    // These commands lose nothing, so they print no warning. 8 days is longer than the configured
    // retention.
    let harmless: [(&'static str, &[&str]); 2] = [("recover", &[]), ("clean", &["--keep", "8d"])];
    let outbox_only = settings.with("source.postgres.tables", json!([table]));
    for (name, arguments) in harmless {
        let output = run_command(&outbox_only, name, arguments).await;
        assert!(output.success && !output.stderr.contains("warning"), "{name}: {output:?}");
    }

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("relay.yaml");
    let prune = format!("init --prune --url {}", database.admin_url());
    let risky = [
        (&both_tables, "clean --keep 1m", "public.outbox for 7d, public.retired forever"),
        (&both_tables, "clean --shard 0", "deletes the rows of all shards"),
        (&both_tables, "recover --skip", "will not send 1 row of public.outbox"),
        (&both_tables, "recover --all", "will send 1 row, including any"),
        (&outbox_only, &*prune, "`--prune` will remove table public.retired"),
    ];
    for (settings, line, warning) in risky {
        fs::write(&file, settings.text()).unwrap();
        let line = format!("{} {line} -c {}", settings.program.display(), file.display());

        // The command warns and counts down, and Ctrl-C cancels it. Nothing else is typed at the
        // terminal.
        let no_input = "";
        let mut waiting = Relay::start_on_terminal(&line, no_input);
        waiting.wait_for_log(&["warning: ", warning]).await;
        waiting.interrupt();
        assert!(!waiting.wait_exit().await.success(), "{}", waiting.whole_log());

        // `--yes` skips the countdown. The warning is still the same, which shows that the canceled
        // command has changed nothing.
        let mut confirmed = Relay::start_on_terminal(&format!("{line} --yes"), no_input);
        assert!(confirmed.wait_exit().await.success(), "{}", confirmed.whole_log());
        let output = confirmed.whole_log();
        assert!(output.contains(warning) && !output.contains("Continuing in"), "{output}");
    }

    // The countdown ends without a key press, which a script on a terminal would never provide.
    let line = format!("{} clean --shard 0 -c {}", outbox_only.program.display(), file.display());
    let mut unattended = Relay::start_on_terminal(&line, /* answer */ "");
    assert!(unattended.wait_exit().await.success(), "{}", unattended.whole_log());
    assert!(unattended.whole_log().contains("Continuing in 1 s"), "{}", unattended.whole_log());
}

async fn init_names_the_options_that_it_ignores(server: Server) {
    let (database, settings) = initialized_outbox(server, "table").await;
    let url = database.admin_url();
    let cases: [(&[&str], &str); 3] = [
        (&["--schedule-only"], "ignoring `--schedule-only`: this command sets up the whole relay"),
        (&["--create-table", "--role", "app", "--shard", "0"], "ignoring `--shard`, `--role`"),
        (
            &["--inbox", "--partitioned"],
            "ignoring `--partitioned`: this command only sets up an inbox",
        ),
    ];
    for (arguments, warning) in cases {
        let output = run_command(&settings, "init", &[arguments, &["--url", &url]].concat()).await;
        assert!(output.success && output.stderr.contains(warning), "{output:?}");
    }

    let program = settings.program.display();
    let mut example =
        Relay::start_in_shell(&format!("{program} init --example --existing send --url {url}"));
    assert!(example.wait_exit().await.success());
    let output = example.whole_log();
    assert!(output.contains("ignoring `--existing`: this command only prints"), "{output}");
}
