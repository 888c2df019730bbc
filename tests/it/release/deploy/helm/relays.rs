//! Tests the release `relays`, whose pods run a directory of relays.

use std::fs;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{config_secret, container, deployment, env_var, pod_template, workloads};
use crate::common::binary;

const RELEASE: &str = "relays";
const DIRECTORY: &str = "/etc/pgoutbox/relays";

#[test]
fn the_pods_watch_a_secret_whose_name_does_not_depend_on_the_relays() {
    let deployment = deployment(RELEASE);
    assert_eq!(container(&deployment)["args"], json!(["run", "-c", DIRECTORY, "--watch"]));
    let secret = config_secret(RELEASE, &deployment);
    assert_eq!(secret["metadata"]["name"], "shop-pgoutbox-relays");
    assert_eq!(secret.get("immutable"), None);
    // A pod that named a relay would have to be replaced when that is removed.
    assert!(!deployment.to_string().contains("acme"));
}

#[test]
fn the_pods_get_time_for_the_longest_grace_period() {
    let deployment = deployment(RELEASE);
    assert_eq!(pod_template(&deployment)["spec"]["terminationGracePeriodSeconds"], 40 + 10);
}

#[test]
fn an_upgrade_validates_every_file_before_the_pods_get_it() {
    let is_validation = |workload: &Value| workload["metadata"]["name"] == "shop-pgoutbox-validate";
    let job = workloads(RELEASE).into_iter().find(is_validation).unwrap();
    assert_eq!(job["metadata"]["annotations"]["helm.sh/hook"], "pre-upgrade");
    assert_eq!(container(&job)["args"], json!(["config", "validate"]));
    assert_eq!(env_var(&job, "PGOUTBOX_CONFIG"), Some(DIRECTORY));

    let own = config_secret(RELEASE, &job);
    let of_pods = config_secret(RELEASE, &deployment(RELEASE));
    assert_ne!(own["metadata"]["name"], of_pods["metadata"]["name"]);
    assert_eq!(own["data"], of_pods["data"]);
}

/// The test imitates a pod, which has the keys of `filesSecret` beside the relays' files.
#[test]
fn the_relay_accepts_the_mounted_directory_and_the_file_of_a_retired_relay() {
    let secret = config_secret(RELEASE, &deployment(RELEASE));
    let files = secret["data"].as_object().unwrap();
    let names: Vec<_> = files.keys().collect();
    let retired = "_retired-initech.yaml";
    assert_eq!(names, ["_base.yaml", "_fleet.yaml", retired, "acme.yaml", "globex.yaml"]);

    let directory = TempDir::new().unwrap();
    for (name, encoded) in files {
        let text = STANDARD.decode(encoded.as_str().unwrap()).unwrap();
        fs::write(directory.path().join(name), text).unwrap();
    }
    for name in ["password", "token"] {
        fs::write(directory.path().join(name), "a-secret-of-sufficient-length").unwrap();
    }

    for path in [directory.path().to_owned(), directory.path().join(retired)] {
        let output = Command::new(binary::program())
            .args(["config", "validate"])
            .env("PGOUTBOX_CONFIG", path)
            .env("PGOUTBOX_POD_IP", "fd00::7")
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
