//! Whatever skips existing rows counts them, and prints a command that sends them.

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

async fn init_reports_what_an_adopted_slot_lacks(scene: Scene) -> Verdict {
    scene.run(UNPUBLISH).await;
    scene.run("SELECT pg_create_logical_replication_slot('$name', 'pgoutput')").await;
    scene.insert(1).await;
    scene.insert(2).await;
    follow(&scene, &scene.try_as(&scene.settings, &["init"]).1, "2 rows of public.outbox");
    scene.insert(3).await;
    delivers(&scene.start().await, &[1, 2, 3]).await
}

async fn run_reports_what_a_script_or_an_adoption_skips(scene: Scene) -> Verdict {
    scene.insert(1).await;
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&script, Relay::command(&scene.settings, "init", &["--print"]).stdout).unwrap();
    run_to_end(
        postgres_client("psql")
            .args(["-Xqd", &scene.database.admin_url(), "-f"])
            .arg(script.path()),
    );
    for _ in 0..2 {
        let mut relay = scene.start().await;
        follow(&scene, &warning(&mut relay).await, "1 row of public.outbox");
        delivers(&relay, &[1]).await?;
        relay.terminate().await;
        scene.run("DELETE FROM pgoutbox.relay").await;
    }
    Ok(())
}

async fn run_with_init_skips_or_sends_the_first_rows(mut scene: Scene) -> Verdict {
    scene.insert(1).await;
    scene.set("url", scene.database.admin_url());
    let mut relay =
        Relay::start_with(&scene.second_relay(), &["--init", "--existing", "send"], &[]);
    relay.wait_printed(1).await;
    scene.set("mode", "table");
    let mut relay = Relay::start_with(&scene.settings, &["--init"], &[]);
    let warning = warning(&mut relay).await;
    scene.insert(2).await;
    scene.wait_published().await;
    follow(&scene, &warning, "1 row of public.outbox");
    relay.wait_printed(3).await;
    equal(&numbers(&relay), &[2, 1, 2])
}

async fn the_printed_command_omits_other_tables_and_processed_rows(mut scene: Scene) -> Verdict {
    scene.insert(1).await;
    scene.admin(&["init"]);
    let create = "CREATE TABLE added (LIKE outbox INCLUDING ALL, processed_at timestamptz)";
    let process = "UPDATE added SET processed_at = now()";
    scene.run(&[create, &event("added", 2), process, &event("added", 3)].join(";")).await;
    scene
        .set("tables", json!(["public.outbox", {"table": "public.added", "mark": "processed_at"}]));
    let (_, output) = scene.try_as(&scene.settings, &["init"]);
    let relay = scene.start().await;
    scene.wait_for("SELECT bool_and(processed_at IS NOT NULL) FROM added").await;
    for wrong in [["--table", "public.other"], ["--where", "sqe > 1"]] {
        assert!(!scene.try_as(&scene.settings, &[["recover", "--all"], wrong].concat()).0);
    }
    follow(&scene, &output, "1 row of public.added");
    delivers(&relay, &[3]).await
}

async fn recover_reports_what_it_skips(scene: Scene) -> Verdict {
    scene.insert(1).await;
    scene.admin(&["init"]);
    scene.insert(2).await;
    let (_, output) = scene.try_as(&scene.settings, &["recover", "--skip"]);
    follow(&scene, &output, "1 row of public.outbox");
    delivers(&scene.start().await, &[2]).await
}

async fn recover_reports_what_it_marks(mut scene: Scene) -> Verdict {
    scene.use_status_column().await;
    scene.admin(&["init"]);
    scene.insert(1).await;
    let (_, output) = scene.try_as(&scene.settings, &["recover", "--skip"]);
    let relay = scene.start().await;
    scene.wait_for("SELECT processed_at IS NOT NULL FROM outbox").await;
    follow(&scene, &output, "1 row of public.outbox");
    delivers(&relay, &[1]).await
}

/// The message and the fix of the logged warning.
async fn warning(relay: &mut Relay) -> String {
    let line: Value =
        serde_json::from_str(&relay.wait_for_log(&["WARN", "skipped"]).await).unwrap();
    ["message", "fix"].map(|field| line[field].as_str().unwrap()).join("; ")
}

/// Runs the last command in the line that counts these `rows`, as a shell splits it.
fn follow(scene: &Scene, output: &str, rows: &str) {
    let line = output.lines().find(|it| it.contains(rows)).unwrap_or_else(|| panic!("{output}"));
    let split = format!("printf '%s\\n' {}", typed(line).pop().unwrap());
    let words = Command::new("sh").args(["-c", &split]).output().unwrap().stdout;
    let words: Vec<_> = str::from_utf8(&words).unwrap().lines().collect();
    let ["pgoutbox", command, "-c", _, arguments @ ..] = &words[..] else { panic!("{line}") };
    let output = Relay::command(&scene.settings, command, arguments);
    assert!(output.status.success(), "{line}: {output:?}");
}
