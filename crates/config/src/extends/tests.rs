//! Tests configurations that consist of several files on disk.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

use crate::tests::parse;
use crate::{Config, ConfigFile, PasswordSource, SinkConfig};

/// Creates a directory with `files`, each of which is a relative path and a text.
pub(crate) fn directory_with(files: &[(&str, &str)]) -> TempDir {
    let directory = TempDir::new().unwrap();
    for (name, text) in files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    directory
}

/// Returns the text of `error` with the paths in it relative to `directory`.
pub(crate) fn relative(directory: &TempDir, error: &impl ToString) -> String {
    error.to_string().replace(&format!("{}/", directory.path().display()), "")
}

/// Loads `relay.yaml`.
fn load(directory: &TempDir) -> Result<Config, String> {
    let config = Config::load(&directory.path().join("relay.yaml"), /* shard_flag */ None);
    config.map_err(|error| relative(directory, &error))
}

const BASE: &str = "\
source:
  postgres: {slot: base, tables: [public.a, public.b], window: {events: 10}}
sinks:
  events: {kafka: {brokers: 'k:1'}}
headers: {region: eu, tenant: none}
on_halt: exit
";

const TENANT: &str = "\
extends: _base.yaml
source: {postgres: {url: 'postgres://db/acme', slot: acme, tables: [public.c]}}
headers: {tenant: acme}
";

#[test]
fn maps_are_merged_and_other_values_are_replaced_along_a_chain() {
    let own = "extends: tenant.yaml\non_halt: stay\nheaders: {region: null}";
    let files = [("_base.yaml", BASE), ("tenant.yaml", TENANT), ("relay.yaml", own)];
    let merged = load(&directory_with(&files)).unwrap();

    let single = parse(
        "
source: {postgres: {url: 'postgres://db/acme', slot: acme, tables: [public.c], window: {events: 10}}}
sinks: {events: {kafka: {brokers: 'k:1'}}}
headers: {region: null, tenant: acme}
",
    )
    .unwrap();
    assert_eq!(merged.redacted_yaml, single.redacted_yaml);
    assert_eq!(merged.digest, single.digest);
}

#[test]
fn a_section_whose_lines_are_commented_out_keeps_what_it_inherits() {
    let own = format!("{TENANT}sinks:\n  # events: {{}}\n");
    let config =
        load(&directory_with(&[("_base.yaml", BASE), ("relay.yaml", own.as_str())])).unwrap();
    assert!(matches!(&*config.sinks, [(_, SinkConfig::Kafka(_))]));
}

#[test]
fn an_error_names_the_file_that_has_the_mistake() {
    for (base, expected) in [
        ("\non_hlat: exit", "_base.yaml:2:1: unknown key `on_hlat`"),
        ("\u{feff}name: a\r\n\r\nmax_rate: x\r\n", "_base.yaml:3:11: `max_rate` must be"),
        ("name: a${b", "_base.yaml:1:8: `${` has no closing"),
        ("name: a\nname: b", "_base.yaml:2:1: duplicate key"),
        ("name: a\n\tb: c", "_base.yaml:1:7: not valid YAML"),
        ("[a]", "_base.yaml:1:1: `the file` must be a map"),
        (
            "extends: gone.yaml",
            "_base.yaml:1:10: `extends` names `gone.yaml`, which cannot be read",
        ),
        ("extends: ./relay.yaml", "_base.yaml:1:10: `extends` names `./relay.yaml`, which forms a"),
    ] {
        let directory = directory_with(&[("_base.yaml", base), ("relay.yaml", TENANT)]);
        let error = load(&directory).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn a_key_that_no_file_has_is_reported_in_the_relays_own_file() {
    let own = "extends: _base.yaml\nsource: {postgres: {slot: acme}}";
    let error = load(&directory_with(&[("_base.yaml", BASE), ("relay.yaml", own)])).unwrap_err();
    assert_eq!(error, "relay.yaml:2:20: `source.postgres.url` is missing");
}

#[test]
fn an_inspection_tells_apart_mistakes_at_the_same_position_of_two_files() {
    let own = format!("max_rate: x\n{TENANT}");
    let directory = directory_with(&[("_base.yaml", "max_delay: x"), ("relay.yaml", own.as_str())]);
    let inspection = ConfigFile::read(&directory.path().join("relay.yaml")).unwrap().inspect(None);
    let errors = Vec::from_iter(inspection.errors.iter().map(|it| relative(&directory, it)));
    assert_eq!(errors.len(), 2, "{errors:?}");
    assert!(errors[0].starts_with("relay.yaml:1:11: `max_rate`"), "{errors:?}");
    assert!(errors[1].starts_with("_base.yaml:1:12: `max_delay`"), "{errors:?}");
}

#[test]
fn a_relative_path_belongs_to_its_own_file_also_after_config_show() {
    let base = "
source: {postgres: {password: '${file:password}'}}
http: {tls: {cert_file: tls.crt, key_file: /etc/tls.key}}
";
    let own = "
extends: shared/base.yaml
source: {postgres: {url: x}}
http: {token: '${file:token}'}
";
    let directory = directory_with(&[
        ("shared/base.yaml", base),
        ("shared/password", "hush"),
        ("token", "secret"),
        ("relay.yaml", own),
    ]);
    let original = load(&directory).unwrap();
    fs::write(directory.path().join("relay.yaml"), &original.redacted_yaml).unwrap();

    let shared = directory.path().join("shared");
    for config in [original, load(&directory).unwrap()] {
        let password = config.source.postgres().unwrap().password.clone();
        assert_eq!(password, Some(PasswordSource::File(shared.join("password"))));
        assert_eq!(config.http_token.unwrap().expose(), "secret");
        let tls = config.http_tls.unwrap();
        assert_eq!(tls.cert_file, shared.join("tls.crt"));
        assert_eq!(tls.key_file, Path::new("/etc/tls.key"));
    }
}

#[test]
fn an_edit_of_a_base_counts_only_once_the_files_are_read_again() {
    let directory = directory_with(&[("_base.yaml", BASE), ("relay.yaml", TENANT)]);
    let running = load(&directory).unwrap();
    let applied = ConfigFile::as_applied(&running);
    assert_eq!(ConfigFile::reread(&running).unwrap(), applied);

    fs::write(directory.path().join("_base.yaml"), BASE.replace("k:1", "k:2")).unwrap();
    let edited = ConfigFile::reread(&running).unwrap();
    assert_ne!(edited.digest(), applied.digest());
    assert!(edited.parse(None).unwrap().redacted_yaml.contains("k:2"));

    // A supervisor passes the applied texts to its child as JSON.
    let json = serde_json::to_string(&applied).unwrap();
    let received: ConfigFile = serde_json::from_str(&json).unwrap();
    assert_eq!(received.parse(None).unwrap().redacted_yaml, running.redacted_yaml);
    assert!(!format!("{received:?}").contains("k:1"));
}

#[test]
fn a_command_finds_the_endpoint_in_a_base() {
    let base = "http: '127.0.0.1:9000'";
    let directory = directory_with(&[("_base.yaml", base), ("relay.yaml", TENANT)]);
    let file = ConfigFile::read(&directory.path().join("relay.yaml")).unwrap();
    let access = file.parse_access(None).unwrap();
    assert_eq!((access.addresses[0].port(), access.path.as_str()), (9000, ""));
}
