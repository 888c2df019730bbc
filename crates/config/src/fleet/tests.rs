//! Tests the reading of a fleet's directory, and the rules for its members.

use std::fs;
use std::os::unix::fs::symlink;

use tempfile::TempDir;

use super::*;
use crate::extends::tests::{directory_with, relative};

const BASE: (&str, &str) = ("_base.yaml", "sinks: {events: {kafka: {brokers: 'k:1'}}}\n");

/// Returns the three lines of a relay's file, which extends [`BASE`].
fn tenant(name: &str, slot: &str) -> String {
    let source = format!("source: {{postgres: {{url: 'postgres://db/{name}', slot: {slot}}}}}");
    format!("extends: _base.yaml\nname: {name}\n{source}\n")
}

fn read_member(directory: &TempDir, name: &str) -> ConfigFile {
    ConfigFile::read_member(&FleetMember::new(directory.path(), name).unwrap()).unwrap()
}

/// Returns the name of each entry, and whether it is valid.
fn entries(directory: &TempDir) -> Vec<(String, bool)> {
    let entries = FleetDirectory::read(directory.path()).unwrap().entries;
    entries.into_iter().map(|entry| (entry.member.name, entry.loaded.is_ok())).collect()
}

#[test]
fn backups_and_shared_files_are_no_relays_but_misnamed_files_are_reported() {
    let text = tenant("acme", "acme");
    let saved_on_windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let mut files = vec![BASE, ("acme.yaml", saved_on_windows.as_str())];
    let ignored = ["acme.yaml~", "acme.yaml.bak", "#acme.yaml#", ".#acme.yaml", "old/acme.yaml"];
    let refused = ["acme copy.yaml", "acme.yml", "globex.yml"];
    files.extend(ignored.into_iter().chain(refused).map(|name| (name, text.as_str())));
    let directory = directory_with(&files);
    symlink("nowhere", directory.path().join("link.yaml")).unwrap();

    let expected = ["acme", "acme copy", "acme.yml", "globex", "link"];
    assert_eq!(entries(&directory), expected.map(|name| (name.to_owned(), name == "acme")));
    let misnamed = FleetMember::new(directory.path(), "globex").unwrap();
    let error = relative(&directory, &ConfigFile::read_member(&misnamed).unwrap_err());
    assert!(error.starts_with("globex.yml: is not used: rename it"), "{error}");
}

#[test]
fn only_a_directory_that_cannot_be_listed_is_an_error() {
    let directory = directory_with(&[]);
    assert!(entries(&directory).is_empty());
    assert!(FleetDirectory::read(&directory.path().join("absent")).is_err());
}

#[test]
fn a_reload_follows_the_link_that_kubernetes_swaps() {
    let text = tenant("acme", "acme");
    let directory = directory_with(&[
        ("..1/acme.yaml", text.as_str()),
        ("..1/_base.yaml", BASE.1),
        ("..2/acme.yaml", text.as_str()),
        ("..2/_base.yaml", BASE.1.replace("k:1", "k:2").as_str()),
    ]);
    let path = |name: &str| directory.path().join(name);
    symlink("..1", path("..data")).unwrap();
    symlink("..data/acme.yaml", path("acme.yaml")).unwrap();
    symlink("..data/_base.yaml", path("_base.yaml")).unwrap();
    assert_eq!(entries(&directory), [("acme".to_owned(), true)]);
    let running = read_member(&directory, "acme").parse(None).unwrap();

    symlink("..2", path("..data_tmp")).unwrap();
    fs::rename(path("..data_tmp"), path("..data")).unwrap();
    fs::remove_dir_all(path("..1")).unwrap();
    let next = ConfigFile::reread(&running).unwrap().parse(None).unwrap();
    assert!(next.redacted_yaml.contains("k:2"));
    assert_eq!(next.member, running.member);
}

#[test]
fn a_file_beside_the_fleets_file_is_a_member_with_its_endpoint() {
    let directory = directory_with(&[BASE, ("acme.yaml", tenant("acme", "acme").as_str())]);
    let path = directory.path().join("acme.yaml");
    assert_eq!(Config::load(&path, None).unwrap().http_path(), "");

    let fleet_text = "http: {listen: '127.0.0.1:9000', token: hush}\nalerts: {labels: {a: b}}";
    fs::write(directory.path().join(FLEET_FILE), fleet_text).unwrap();
    let config = Config::load(&path, None).unwrap();
    assert_eq!(config.http_path(), "/relays/acme");
    assert_eq!(config.http_listen.unwrap().port(), 9000);
    assert!(config.alerts.labels.is_empty());
    let access = ConfigFile::read(&path).unwrap().parse_access(None).unwrap();
    assert_eq!((access.addresses[0].port(), access.path.as_str()), (9000, "/relays/acme"));
    assert_eq!(access.token.unwrap().expose(), "hush");
    assert_eq!(FleetMember::beside_fleet_file(&directory.path().join(BASE.0)), None);
}

#[test]
fn a_member_is_refused_for_what_only_a_single_relay_may_have() {
    let valid = tenant("acme", "acme");
    let sharded = valid.replace("slot: acme", "slot: acme, shard: {of: 2}");
    for (file, text, expected) in [
        ("acme.yaml", tenant("globex", "acme"), "acme.yaml:2:7: `name` must be `acme`"),
        ("acme.yaml", valid.replace("name: acme", ""), "acme.yaml:1:1: `name` is missing"),
        ("acme.yaml", format!("{valid}http: off"), "acme.yaml:4:1: the relays in a directory"),
        ("acme.yaml", sharded, "acme.yaml:3:60: a relay in a directory cannot have shards"),
        ("_base.yaml", format!("{}http: off", BASE.1), "_base.yaml:2:1: the relays in a directory"),
        ("_base.yaml", String::new(), "acme.yaml:1:1: `sinks` is missing"),
        ("_base.yaml", "sinks: {a: {stdout: {}}}".to_owned(), "_base.yaml:1:13: sink `a` cannot"),
        (FLEET_FILE, "http: nowhere".to_owned(), "_fleet.yaml:1:7: `http` must be"),
        (FLEET_FILE, "htp: off".to_owned(), "_fleet.yaml:1:1: unknown key `htp`"),
    ] {
        let directory =
            directory_with(&[BASE, ("acme.yaml", valid.as_str()), (file, text.as_str())]);
        let member = read_member(&directory, "acme");
        let error = relative(&directory, &member.parse(None).unwrap_err());
        assert!(error.starts_with(expected), "{error}");
        let inspection = member.inspect(None);
        assert_eq!(
            Vec::from_iter(inspection.errors.iter().map(|it| relative(&directory, it))),
            [error]
        );
    }
}

#[test]
fn a_name_cannot_select_a_shared_file_or_leave_the_directory() {
    for name in ["", "_base", ".hidden", "../acme", "a/b", "a b"] {
        assert!(FleetMember::new(Path::new("relays"), name).is_err(), "{name}");
    }
}

#[test]
fn the_fleets_own_file_is_optional_and_has_no_rules() {
    let load = |files: &[(&str, &str)]| {
        let directory = directory_with(files);
        FleetConfig::load(directory.path()).map_err(|error| relative(&directory, &error))
    };
    assert_eq!(load(&[]).unwrap().http_listen.unwrap().port(), 7432);

    let text = "http: {token: '${file:token}'}\nalerts: {webhook: 'http://alerts'}";
    let config = load(&[(FLEET_FILE, text), ("token", "hush\n")]).unwrap();
    assert_eq!(config.http_token.unwrap().expose(), "hush");
    assert_eq!((config.watched_files.len(), config.alerts.receivers.len()), (1, 1));
    assert!(config.alerts.rules.is_empty());

    let error = load(&[(FLEET_FILE, "alerts: {rules: []}")]).unwrap_err();
    assert!(error.starts_with("_fleet.yaml:1:10: `alerts.rules` applies only to"), "{error}");
    assert!(load(&[("_fleet.yml", "")]).unwrap_err().starts_with("_fleet.yml: is not used"));
}

#[test]
fn both_files_with_one_slot_conflict_and_a_reload_cannot_move_to_it() {
    let directory = directory_with(&[
        BASE,
        ("a.yaml", tenant("a", "same").as_str()),
        ("b.yaml", tenant("b", "same").as_str()),
        ("c.yaml", tenant("c", "own").as_str()),
    ]);
    let conflicts = FleetDirectory::read(directory.path()).unwrap().conflicts();
    assert_eq!(Vec::from_iter(conflicts.keys()), ["a", "b"]);
    assert!(conflicts["a"].to_string().contains("same server and slot as `b.yaml`"));

    let reload = |name: &str, slot: &str| {
        let running = read_member(&directory, name).parse(None).unwrap();
        fs::write(directory.path().join(format!("{name}.yaml")), tenant(name, slot)).unwrap();
        require_free_stream(&running, &read_member(&directory, name).parse(None).unwrap())
    };
    assert!(reload("a", "same").is_ok());
    assert!(reload("c", "free").is_ok());
    assert!(reload("c", "same").is_err());
}

#[test]
fn the_memory_estimate_counts_a_window_once_more_with_kafka() {
    let webhook = "name: b\nsource: {postgres: {url: x, slot: b, window: {bytes: 1MiB}}}\n\
                   sinks: {hook: {http: {url: 'http://127.0.0.1'}}}";
    let kafka = tenant("a", "a");
    let files = [BASE, ("a.yaml", kafka.as_str()), ("b.yaml", webhook), ("c.yaml", "broken")];
    let fleet = FleetDirectory::read(directory_with(&files).path()).unwrap();
    let expected = ((14 + 4 * 16) + (14 + 3)) << 20;
    assert_eq!(fleet.predicted_memory_bytes(), expected);
    assert_eq!(fleet.memory_warning_for(expected), None);
    assert!(fleet.memory_warning_for(expected - 1).unwrap().cause.contains("95MiB"));
}
