//! Tests that every command that skips existing rows reports their number, and prints a command
//! that sends them.
//!
//! A relay *adopts* a slot that already exists but has no stored state.

use std::process::Command;

use serde_json::{Value, json};

use super::fixture::{
    Fixture, ScenarioResult, UNPUBLISH_OUTBOX, delivered_numbers, expect_equal,
    expect_first_deliveries, insert_event_sql,
};
use crate::support::{Relay, code_spans};

scenarios!(
    init_reports_what_an_adopted_slot_lacks,
    run_reports_what_an_adoption_skips,
    run_with_init_skips_or_sends_the_first_rows,
    the_printed_command_omits_other_tables_and_processed_rows,
    recover_reports_what_it_skips,
    recover_reports_what_it_marks,
);

/// Events 1 and 2 are written while the outbox is not in the publication, so the slot that `init`
/// adopts will not deliver them.
async fn init_reports_what_an_adopted_slot_lacks(fixture: Fixture) -> ScenarioResult {
    fixture.run_sql(UNPUBLISH_OUTBOX).await;
    fixture.run_sql("SELECT pg_create_logical_replication_slot('$name', 'pgoutput')").await;
    fixture.insert_event(1).await;
    fixture.insert_event(2).await;
    let (_succeeded, output) = fixture.try_admin_command(&fixture.settings, &["init"]);
    run_suggested_command(&fixture, &output, "2 rows of public.outbox");
    fixture.insert_event(3).await;
    expect_first_deliveries(&fixture.start_relay().await, &[1, 2, 3]).await
}

/// A relay without stored state adopts its slot. It must warn of the rows that the slot lacks, and
/// print a command that sends them.
async fn run_reports_what_an_adoption_skips(fixture: Fixture) -> ScenarioResult {
    fixture.insert_event(1).await;
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.run_sql("DELETE FROM pgoutbox.relay").await;

    let mut relay = fixture.start_relay().await;
    let warning = wait_for_skip_warning(&mut relay).await;
    run_suggested_command(&fixture, &warning, "1 row of public.outbox");
    expect_first_deliveries(&relay, &[1]).await
}

async fn run_with_init_skips_or_sends_the_first_rows(mut fixture: Fixture) -> ScenarioResult {
    fixture.insert_event(1).await;
    // `run --init` sets the relay up itself, so it connects as the administrator.
    fixture.set_source_option("url", fixture.database.admin_url());

    // With `--existing send`, a relay delivers the existing row. This relay has its own slot and
    // publication, so it does not affect the one below.
    let mut relay = Relay::start_with(
        &fixture.second_relay_settings(),
        &["--init", "--existing", "send"],
        /* environment */ &[],
    );
    relay.wait_printed(1).await;

    // With `--existing skip`, a relay skips the row. This one polls. The printed command sends
    // event 1, and then repeats event 2, so that the key ends on its newest event.
    fixture.set_source_option("mode", "table");
    let mut relay = Relay::start_with(&fixture.settings, &["--init", "--existing", "skip"], &[]);
    let warning = wait_for_skip_warning(&mut relay).await;
    fixture.insert_event(2).await;
    fixture.wait_processed().await;
    run_suggested_command(&fixture, &warning, "1 row of public.outbox");
    relay.wait_printed(3).await;
    expect_equal(&delivered_numbers(&relay), &[2, 1, 2])
}

/// The second `init` skips only event 3. Its command must send neither event 1, which is in another
/// table, nor the marked event 2.
async fn the_printed_command_omits_other_tables_and_processed_rows(
    mut fixture: Fixture,
) -> ScenarioResult {
    fixture.insert_event(1).await;
    fixture.admin_command(&["init", "--existing", "skip"]);
    let create = "CREATE TABLE added (LIKE outbox INCLUDING ALL, processed_at timestamptz)";
    let mark_rows = "UPDATE added SET processed_at = now()";
    fixture
        .run_sql(
            &[create, &insert_event_sql("added", 2), mark_rows, &insert_event_sql("added", 3)]
                .join(";"),
        )
        .await;
    fixture.set_source_option(
        "tables",
        json!(["public.outbox", {"table": "public.added", "mark": "processed_at"}]),
    );
    let (_, output) = fixture.try_admin_command(&fixture.settings, &["init", "--existing", "skip"]);
    let relay = fixture.start_relay().await;
    // The relay marks the skipped event 3 too, so the suggested command cannot rely on the status
    // column to find it.
    fixture.wait_for_sql("SELECT bool_and(processed_at IS NOT NULL) FROM added").await;

    // `recover` rejects a table that is not configured, and a condition with a misspelled column.
    for wrong in [["--table", "public.other"], ["--where", "sqe > 1"]] {
        let (succeeded, _) =
            fixture.try_admin_command(&fixture.settings, &[["recover", "--all"], wrong].concat());
        assert!(!succeeded, "`recover` accepted {wrong:?}");
    }

    run_suggested_command(&fixture, &output, "1 row of public.added");
    expect_first_deliveries(&relay, &[3]).await
}

/// `init` has already skipped event 1, so `recover --skip` reports only event 2, and its suggested
/// command sends only that event.
async fn recover_reports_what_it_skips(fixture: Fixture) -> ScenarioResult {
    fixture.insert_event(1).await;
    fixture.admin_command(&["init", "--existing", "skip"]);
    fixture.insert_event(2).await;
    let (_, output) = fixture.try_admin_command(&fixture.settings, &["recover", "--skip"]);
    run_suggested_command(&fixture, &output, "1 row of public.outbox");
    expect_first_deliveries(&fixture.start_relay().await, &[2]).await
}

/// The relay marks a skipped row as if it had been sent. The suggested command must still send it
/// afterwards.
async fn recover_reports_what_it_marks(mut fixture: Fixture) -> ScenarioResult {
    fixture.poll_by_status_column().await;
    fixture.admin_command(&["init"]);
    fixture.insert_event(1).await;
    let (_, output) = fixture.try_admin_command(&fixture.settings, &["recover", "--skip"]);
    let relay = fixture.start_relay().await;
    fixture.wait_for_sql("SELECT processed_at IS NOT NULL FROM outbox").await;
    run_suggested_command(&fixture, &output, "1 row of public.outbox");
    expect_first_deliveries(&relay, &[1]).await
}

/// Waits for the relay's warning about skipped rows, and returns its message and its fix as one
/// line.
async fn wait_for_skip_warning(relay: &mut Relay) -> String {
    let line: Value =
        serde_json::from_str(&relay.wait_for_log(&["WARN", "skipped"]).await).unwrap();
    ["message", "fix"].map(|field| line[field].as_str().unwrap()).join("; ")
}

/// Finds the line of `output` that contains `row_count_text`, and runs the last command that this
/// line suggests.
fn run_suggested_command(fixture: &Fixture, output: &str, row_count_text: &str) {
    let line =
        output.lines().find(|it| it.contains(row_count_text)).unwrap_or_else(|| panic!("{output}"));

    // A real shell splits the command into one word per line, which also tests its quoting.
    let split = format!("printf '%s\\n' {}", code_spans(line).pop().unwrap());
    let words = Command::new("sh").args(["-c", &split]).output().unwrap().stdout;
    let words: Vec<_> = str::from_utf8(&words).unwrap().lines().collect();

    // The fixture's settings replace the configuration file that the command names.
    let ["pgoutbox", command, "-c", _, arguments @ ..] = &words[..] else { panic!("{line}") };
    let output = Relay::command(&fixture.settings, command, arguments);
    assert!(output.status.success(), "{line}: {output:?}");
}
