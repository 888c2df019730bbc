//! The commands of docs/testing.md work as printed.

use std::path::Path;
use std::process::{Command, Output};
use std::{env, fs};

use super::markdown::blocks;
use crate::support::{Database, Server, kafka_brokers, postgres_client};

const PAGE: &str = include_str!("../../../../../docs/testing.md");

quick!(the_commands_of_the_testing_page_work_as_printed);

fn shell(directory: &Path, script: &str, variables: &[(&str, String)]) -> Output {
    let psql = postgres_client("psql");
    let programs = [Path::new(env!("CARGO_BIN_EXE_pgoutbox")), Path::new(psql.get_program())];
    let [own, psql] = programs.map(|it| it.parent().unwrap().display());
    let mut shell = Command::new("bash");
    shell.args(["-ec", script]).current_dir(directory).env_clear().envs(variables.iter().cloned());
    shell.env("PATH", format!("{own}:{psql}:{}", env::var("PATH").unwrap())).output().unwrap()
}

async fn the_commands_of_the_testing_page_work_as_printed(server: Server) {
    let directory = tempfile::tempdir().unwrap();
    let (directory, files, scripts) = (directory.path(), blocks(PAGE, "yaml"), blocks(PAGE, "sh"));
    fs::write(directory.join("orders.yaml"), &files[0]).unwrap();
    fs::write(directory.join("orders.test.yaml"), &files[1]).unwrap();
    let (online, offline) = scripts.split_last().unwrap();
    let output = shell(directory, &offline.concat(), &[]);
    assert!(output.status.success(), "{output:?}");
    assert!(
        fs::read_to_string(directory.join("pgoutbox.schema.json")).unwrap().contains("$schema")
    );

    let database = Database::create(server, "testing").await;
    let variables = [("DATABASE_URL", database.admin_url()), ("KAFKA_BROKERS", kafka_brokers())];
    let output = shell(directory, online, &variables);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(database.sql().value("SELECT count(*) FROM pgoutbox.receipts").await.unwrap(), "1");

    fs::write(directory.join("orders.yaml"), files[0].replace("${aggregate_id}", "aggregate_id"))
        .unwrap();
    let [validated, tested] = [0, 1].map(|index| shell(directory, &scripts[index], &[]));
    assert_eq!([validated.status.code(), tested.status.code()], [Some(1); 2]);
    assert_eq!(String::from_utf8_lossy(&tested.stdout), blocks(PAGE, "text")[0]);
}
