//! Tests the flags of `pgoutbox import debezium`, and that it writes the configuration to stdout
//! and its notes to stderr.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

in_fast_suite!(flags_select_a_connector_and_supply_its_missing_settings);

/// A connector's JSON, with the placeholder `NAME`. Its password, `hush`, must never be printed.
const CONNECTOR: &str = r#"{"name": "NAME", "config": {"connector.class": "PostgresConnector",
  "database.password": "hush", "plugin.name": "pgoutput", "transforms": "t", "transforms.t.type": "EventRouter"}}"#;

fn flags_select_a_connector_and_supply_its_missing_settings() {
    let dir = TempDir::new().unwrap();
    let connectors = ["a", "b"].map(|name| CONNECTOR.replace("NAME", name));
    fs::write(dir.path().join("connectors.json"), format!("[{}]", connectors.join(","))).unwrap();
    fs::write(dir.path().join("worker.env"), "CONNECT_BOOTSTRAP_SERVERS=worker:9092").unwrap();
    // This closure runs the import with additional flags, and returns its exit code, stdout and
    // stderr.
    let import = |flags: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgoutbox"));
        command.current_dir(dir.path()).args(["import", "debezium", "connectors.json"]);
        let output = command.args(flags.split_whitespace()).output().unwrap();
        let [out, err] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
        (output.status.code(), out, err)
    };

    // Without `--connector`, the choice is ambiguous, which is a usage error.
    let (code, out, err) = import("");
    assert_eq!((code, &*out), (Some(2), ""));
    assert!(err.contains("`--connector`: 1 `a` (outbox), 2 `b` (outbox)"), "{err}");

    let (code, out, err) =
        import("--connector b --worker worker.env --key-converter string --set slot.name=old");
    assert_eq!(code, Some(0), "{err}");
    for part in ["name: b\n", "slot: old\n", "worker:9092"] {
        assert!(out.contains(part), "{out}");
    }
    // The notes name the variable that replaces the password, and the table that is assumed because
    // the connector lists none.
    assert!(err.contains("to set: PGPASSWORD") && err.contains("`public.outbox`"), "{err}");
    assert!(!(out + &err).contains("hush"));
}
