//! Tests that every command that skips existing rows reports their number, and prints a command that sends them.
//!
//! A relay *adopts* a slot that already exists but has no stored state.
//!
//! The fixture's outbox has the order column `seq` and the transaction ID column `xid`. Event `n` has the payload `n`,
//! and all numbered events belong to one aggregate.
//! In SQL, `$name` stands for the shared name of the test's database, relay role, slot and publication.

use std::process::Command;

use serde_json::{Value, json};

use super::scene::{Scene, UNPUBLISH, Verdict, delivers, equal, event, numbers};
use crate::support::{Relay, postgres_client, run_to_end, typed};

scenarios!(
    init_reports_what_an_adopted_slot_lacks,
    run_reports_what_a_script_or_an_adoption_skips,
    run_with_init_skips_or_sends_the_first_rows,
    the_printed_command_omits_other_tables_and_processed_rows,
    recover_reports_what_it_skips,
    recover_reports_what_it_marks,
);

async fn init_reports_what_an_adopted_slot_lacks(fixture: Scene) -> Verdict {
    fixture.run(UNPUBLISH).await;
    fixture.run("SELECT pg_create_logical_replication_slot('$name', 'pgoutput')").await;
    fixture.insert(1).await;
    fixture.insert(2).await;
    let (_, output) = fixture.try_as(&fixture.settings, &["init"]);
    follow(&fixture, &output, "2 rows of public.outbox");
    fixture.insert(3).await;
    delivers(&fixture.start().await, &[1, 2, 3]).await
}

async fn run_reports_what_a_script_or_an_adoption_skips(fixture: Scene) -> Verdict {
    fixture.insert(1).await;
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&script, Relay::command(&fixture.settings, "init", &["--print"]).stdout)
        .unwrap();
    run_to_end(
        postgres_client("psql")
            .args(["-Xqd", &fixture.database.admin_url(), "-f"])
            .arg(script.path()),
    );

    // The first run follows the script of `init --print`. The second finds its state deleted, and adopts the slot.
    for _ in 0..2 {
        let mut relay = fixture.start().await;
        follow(&fixture, &warning(&mut relay).await, "1 row of public.outbox");
        delivers(&relay, &[1]).await?;
        relay.terminate().await;
        fixture.run("DELETE FROM pgoutbox.relay").await;
    }
    Ok(())
}

async fn run_with_init_skips_or_sends_the_first_rows(mut fixture: Scene) -> Verdict {
    fixture.insert(1).await;
    fixture.set("url", fixture.database.admin_url());

    // With `--existing send`, a relay delivers the existing row.
    let mut relay =
        Relay::start_with(&fixture.second_relay(), &["--init", "--existing", "send"], &[]);
    relay.wait_printed(1).await;

    // Without that option, a relay skips the row. The printed command sends event 1, and then repeats event 2.
    fixture.set("mode", "table");
    let mut relay = Relay::start_with(&fixture.settings, &["--init"], &[]);
    let warning = warning(&mut relay).await;
    fixture.insert(2).await;
    fixture.wait_published().await;
    follow(&fixture, &warning, "1 row of public.outbox");
    relay.wait_printed(3).await;
    equal(&numbers(&relay), &[2, 1, 2])
}

async fn the_printed_command_omits_other_tables_and_processed_rows(mut fixture: Scene) -> Verdict {
    fixture.insert(1).await;
    fixture.admin(&["init"]);
    let create = "CREATE TABLE added (LIKE outbox INCLUDING ALL, processed_at timestamptz)";
    let mark_rows = "UPDATE added SET processed_at = now()";
    fixture.run(&[create, &event("added", 2), mark_rows, &event("added", 3)].join(";")).await;
    fixture
        .set("tables", json!(["public.outbox", {"table": "public.added", "mark": "processed_at"}]));
    let (_, output) = fixture.try_as(&fixture.settings, &["init"]);
    let relay = fixture.start().await;
    fixture.wait_for("SELECT bool_and(processed_at IS NOT NULL) FROM added").await;

    // `recover` rejects a table that is not configured, and a condition with a misspelled column.
    for wrong in [["--table", "public.other"], ["--where", "sqe > 1"]] {
        let (succeeded, _) =
            fixture.try_as(&fixture.settings, &[["recover", "--all"], wrong].concat());
        assert!(!succeeded);
    }

    follow(&fixture, &output, "1 row of public.added");
    delivers(&relay, &[3]).await
}

async fn recover_reports_what_it_skips(fixture: Scene) -> Verdict {
    fixture.insert(1).await;
    fixture.admin(&["init"]);
    fixture.insert(2).await;
    let (_, output) = fixture.try_as(&fixture.settings, &["recover", "--skip"]);
    follow(&fixture, &output, "1 row of public.outbox");
    delivers(&fixture.start().await, &[2]).await
}

async fn recover_reports_what_it_marks(mut fixture: Scene) -> Verdict {
    fixture.use_status_column().await;
    fixture.admin(&["init"]);
    fixture.insert(1).await;
    let (_, output) = fixture.try_as(&fixture.settings, &["recover", "--skip"]);
    let relay = fixture.start().await;
    fixture.wait_for("SELECT processed_at IS NOT NULL FROM outbox").await;
    follow(&fixture, &output, "1 row of public.outbox");
    delivers(&relay, &[1]).await
}

/// Waits for the relay's warning about skipped rows, and returns its message and its fix as one line.
async fn warning(relay: &mut Relay) -> String {
    let line: Value =
        serde_json::from_str(&relay.wait_for_log(&["WARN", "skipped"]).await).unwrap();
    ["message", "fix"].map(|field| line[field].as_str().unwrap()).join("; ")
}

/// Finds the line of `output` that contains `row_count_text`, and runs the last command that this line suggests.
fn follow(fixture: &Scene, output: &str, row_count_text: &str) {
    let line =
        output.lines().find(|it| it.contains(row_count_text)).unwrap_or_else(|| panic!("{output}"));

    // A real shell splits the command into one word per line, which also tests its quoting.
    let split = format!("printf '%s\\n' {}", typed(line).pop().unwrap());
    let words = Command::new("sh").args(["-c", &split]).output().unwrap().stdout;
    let words: Vec<_> = str::from_utf8(&words).unwrap().lines().collect();

    // The fixture's settings replace the configuration file that the command names.
    let ["pgoutbox", command, "-c", _, arguments @ ..] = &words[..] else { panic!("{line}") };
    let output = Relay::command(&fixture.settings, command, arguments);
    assert!(output.status.success(), "{line}: {output:?}");
}
