//! Debezium with Apicurio's converter registers the schemas, and an imported relay then sends the same rows.

use apache_avro::reader::datum::GenericDatumReader;
use serde_json::{Value, json};

use super::case::{Case, directory};
use super::record::Sent;
use super::relays;
use super::stage::Stage;
use super::verified::bytes;
use crate::common::http;
use crate::support::{PrivateRegistry, Server};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it needs Debezium: make parity"]
async fn avro_records_match_those_of_debezium() {
    let registry = PrivateRegistry::start().await;
    let files = std::fs::read_dir(directory().join("avro")).unwrap();
    let mut cases: Vec<Case> = files.map(|it| Case::read(&it.unwrap().path())).collect();
    let options = [
        ("", "io.apicurio.registry.utils.converter.AvroConverter"),
        (
            ".apicurio.registry.url",
            &format!("http://127.0.0.1:{}/apis/registry/v2", registry.port()),
        ),
        (".apicurio.registry.auto-register", "true"),
    ];
    for case in &mut cases {
        for part in ["key", "value"] {
            case.connector.extend(
                options.map(|(name, value)| {
                    (format!("{part}.converter{name}"), Some(value.to_owned()))
                }),
            );
        }
    }
    // The registry's in-memory database fails concurrent registrations.
    let stage = Stage::start(Server::Oldest).await;
    let mut theirs = Vec::new();
    for case in cases.chunks(1) {
        theirs.extend(stage.play(case, relays::debezium).await);
    }
    let ours = Stage::start(Server::Oldest).await.play(&cases, relays::pgoutbox).await;
    let mut differences = Vec::new();
    for ((case, theirs), ours) in cases.iter().zip(theirs).zip(ours) {
        assert!(
            theirs.stopped.is_none() && !theirs.records.is_empty(),
            "{}: {theirs:?}",
            case.name
        );
        let [expected, actual] = match &*case.name {
            "expanded" => {
                [decoded(&registry, &theirs.records).await, decoded(&registry, &ours.records).await]
            }
            _ => [json!(theirs.records), json!(ours.records)],
        };
        if expected != actual {
            differences.push(format!("{} {:?}:\n{expected}\n{actual}", case.name, ours.stopped));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// The records with decoded values, and without their value's schema ID.
async fn decoded(registry: &PrivateRegistry, records: &[Sent]) -> Value {
    let mut records = json!(records);
    for record in records.as_array_mut().unwrap() {
        let header = record["headers"]
            .as_array_mut()
            .unwrap()
            .iter_mut()
            .find(|it| it[0] == "apicurio.value.globalId");
        let id = u64::from_be_bytes(bytes(&header.unwrap()[1].take()).unwrap().try_into().unwrap());
        let mut texts = Vec::new();
        let mut pending = vec![id];
        let get = async |path: String| {
            http::get(registry.port(), &format!("/apis/registry/v2/{path}")).await.unwrap().1
        };
        while let Some(id) = pending.pop() {
            texts.push(get(format!("ids/globalIds/{id}")).await);
            let references: Vec<Value> =
                serde_json::from_str(&get(format!("ids/globalIds/{id}/references")).await).unwrap();
            for it in references {
                let [artifact, version] =
                    ["artifactId", "version"].map(|key| it[key].as_str().unwrap());
                let meta: Value = serde_json::from_str(
                    &get(format!("groups/default/artifacts/{artifact}/versions/{version}/meta"))
                        .await,
                )
                .unwrap();
                pending.extend(meta["globalId"].as_u64());
            }
        }
        let (root, others) =
            apache_avro::Schema::parse_str_with_list(&texts[0], &texts[1..]).unwrap();
        let schema =
            apache_avro::Schema::parse_str(&root.independent_canonical_form(&others).unwrap())
                .unwrap();
        let value = GenericDatumReader::builder(&schema)
            .build()
            .unwrap()
            .read_value(&mut &*bytes(&record["value"]).unwrap());
        record["value"] = value.unwrap().try_into().unwrap();
        record["value"].as_object_mut().unwrap().retain(|_, member| !member.is_null());
    }
    records
}
