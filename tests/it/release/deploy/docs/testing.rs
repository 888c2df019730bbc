//! Tests that the commands in `docs/testing.md` work as printed.
//!
//! The page's first two YAML blocks are a configuration and its test cases. Its first shell blocks
//! need no server, and run `config validate`, `config test` and `config schema`. The last two
//! deliver an event and reset the database.

use std::path::Path;
use std::process::{Command, Output};
use std::{env, fs};

use crate::common::binary;
use crate::common::port::free_port;
use crate::support::markdown::code_blocks;
use crate::support::{Database, Server, kafka_brokers, postgres_client};

const PAGE: &str = include_str!("../../../../../docs/testing.md");

in_fast_suite!(the_commands_of_the_testing_page_work_as_printed);
on_postgres!(a_database_is_reset_as_printed);

/// Runs `script` in `directory`. Its environment has only `variables`, and a `PATH` that includes
/// pgoutbox and psql.
fn run_script(directory: &Path, script: &str, variables: &[(&str, String)]) -> Output {
    let psql = postgres_client("psql");
    let pgoutbox_dir = Path::new(binary::program()).parent().unwrap().display();
    let psql_dir = Path::new(psql.get_program()).parent().unwrap().display();
    let mut shell = Command::new("bash");
    shell.args(["-ec", script]).current_dir(directory).env_clear().envs(variables.iter().cloned());
    shell
        .env("PATH", format!("{pgoutbox_dir}:{psql_dir}:{}", env::var("PATH").unwrap()))
        .output()
        .unwrap()
}

async fn the_commands_of_the_testing_page_work_as_printed(server: Server) {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let files = code_blocks(PAGE, "yaml");
    let scripts = code_blocks(PAGE, "sh");
    fs::write(directory.join("orders.yaml"), &files[0]).unwrap();
    fs::write(directory.join("orders.test.yaml"), &files[1]).unwrap();

    let [offline @ .., online, _reset] = &*scripts else { panic!("too few commands") };
    let output = run_script(directory, &offline.concat(), &[]);
    assert!(output.status.success(), "{output:?}");
    assert!(
        fs::read_to_string(directory.join("pgoutbox.schema.json")).unwrap().contains("$schema")
    );

    let database = Database::create(server, "testing").await;
    let variables = script_environment(&database);
    let output = run_script(directory, online, &variables);
    assert!(output.status.success(), "{output:?}");
    // The script has delivered one event, for which the relay has stored a receipt.
    assert_eq!(database.sql().value("SELECT count(*) FROM pgoutbox.receipts").await.unwrap(), "1");

    // If a placeholder is mistyped as literal text, `config validate` and `config test` both fail.
    // The page's first text block shows what `config test` then prints.
    fs::write(directory.join("orders.yaml"), files[0].replace("${aggregate_id}", "aggregate_id"))
        .unwrap();
    let validated = run_script(directory, &scripts[0], &[]);
    let tested = run_script(directory, &scripts[1], &[]);
    assert_eq!([validated.status.code(), tested.status.code()], [Some(1); 2]);
    assert_eq!(String::from_utf8_lossy(&tested.stdout), code_blocks(PAGE, "text")[0]);
}

async fn a_database_is_reset_as_printed(server: Server) {
    let directory = tempfile::tempdir().unwrap();
    let database = Database::create(server, "reset").await;
    // The page's slot name is replaced, because other tests share the server.
    let config = code_blocks(PAGE, "yaml")[0].replace("orders_ci", database.name());
    fs::write(directory.path().join("orders.yaml"), config).unwrap();

    let [.., deliver, reset] = &*code_blocks(PAGE, "sh") else { panic!("too few commands") };
    // The aggregate type `no topic` gives an illegal topic name, so the event is parked and the
    // script `park` fails. The reset must remove that event, so that the unchanged script then
    // succeeds.
    let park = deliver.replace("'order'", "'no topic'");
    for (script, exit_code) in [(&park, 1), (reset, 0), (deliver, 0)] {
        let output = run_script(directory.path(), script, &script_environment(&database));
        assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
    }
}

fn script_environment(database: &Database) -> [(&'static str, String); 3] {
    [
        ("DATABASE_URL", database.admin_url()),
        ("KAFKA_BROKERS", kafka_brokers()),
        ("RELAY_HTTP", format!("127.0.0.1:{}", free_port())),
    ]
}
