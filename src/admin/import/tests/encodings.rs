//! Avro and delegate converters, `RegexRouter`, and the verdict of `--strict`.

use super::*;
use crate::schema::{Framing, IdType};

fn import(options: &[(&str, &str)]) -> (Imported, Config) {
    let imported = debezium(&json(options), None).unwrap();
    let config = Config::parse(&imported.yaml, None, &|name| {
        (!name.starts_with("PGOUTBOX")).then(|| "a:1".to_owned())
    })
    .unwrap();
    (imported, config)
}

#[test]
fn apicurios_framing_follows_its_version_and_options() {
    for (api, headers, expected) in [
        ("v2", "", (Framing::ApicurioHeaders, IdType::Global)),
        ("v2", "false", (Framing::Apicurio, IdType::Global)),
        ("v3", "", (Framing::Confluent, IdType::Content)),
    ] {
        let (_, config) = import(&[
            ("value.converter", "io.apicurio.registry.utils.converter.AvroConverter"),
            ("value.converter.apicurio.registry.url", &format!("http://r/apis/registry/{api}")),
            ("value.converter.apicurio.registry.headers.enabled", headers),
        ]);
        let avro = &config.routes[0].avro[0];
        assert_eq!((avro.framing, avro.id_type), expected);
    }
}

#[test]
fn a_shared_global_id_in_the_key_is_a_warning() {
    for (headers, count) in [("true", 0), ("false", 1)] {
        let (_, config) = import(&[
            ("key.converter", "io.apicurio.registry.utils.converter.AvroConverter"),
            ("key.converter.apicurio.registry.url", "http://r/apis/registry/v2"),
            ("key.converter.apicurio.registry.headers.enabled", headers),
        ]);
        assert_eq!(config.warnings(&[]).len(), count);
    }
}

#[test]
fn a_registrys_password_is_not_copied() {
    let (imported, config) = import(&[
        ("key.converter", "io.confluent.connect.avro.AvroConverter"),
        ("key.converter.schema.registry.url", "https://me:hunter2@r:8081"),
        ("key.converter.basic.auth.user.info", "me:hunter2"),
    ]);
    assert!(!format!("{imported:?}").contains("hunter2"));
    assert!(config.routes[0].avro[0].registry.as_ref().unwrap().endpoint.credentials.is_some());
}

#[test]
fn only_an_import_without_differences_or_assumed_converters_is_exact() {
    let exact = [
        ("key.converter", "StringConverter"),
        ("value.converter", "StringConverter"),
        ("snapshot.mode", "no_data"),
        ("extended.headers.enabled", "false"),
        ("transforms.outbox.table.field.event.timestamp", "at"),
    ];
    let renamed = [
        ("transforms", "outbox,r"),
        ("transforms.r.type", "RegexRouter"),
        ("transforms.r.regex", "(.*)"),
        ("transforms.r.replacement", "x.$1"),
    ];
    let is_exact =
        |parts: &[&[(&str, &str)]]| import(&parts.concat()).0.summary.unaccepted(&[]).is_empty();
    assert!(is_exact(&[&exact]) && is_exact(&[&exact, &renamed]));
    let placed =
        |it| is_exact(&[&exact, &[("transforms.outbox.table.fields.additional.placement", it)]]);
    assert!(placed("type:header:eventType") && !placed("tags:header"));
    assert!(!is_exact(&[&exact[1..]]) && !is_exact(&[&exact[..4]]));
    for option in [
        ("transforms.r.predicate", "p"),
        ("transforms.r.regex", "(?=a)(.*)"),
        ("transforms", "r,outbox"),
    ] {
        assert!(!is_exact(&[&exact, &renamed, &[option]]), "{option:?}");
    }
}

#[test]
fn each_difference_can_be_accepted_by_its_name() {
    let summary = import(&[]).0.summary;
    let accepted = [crate::admin::import::DifferenceKind::Timestamp];
    assert_eq!(
        Vec::from_iter(&summary.unaccepted(&[]) - &summary.unaccepted(&accepted)),
        ["timestamp"]
    );
    assert!(format!("{summary:#}").contains("- [timestamp] The record timestamp"));
    assert!(summary.to_string().contains("- The record timestamp"));
}
