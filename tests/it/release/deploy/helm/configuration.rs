//! Tests how the value `config` reaches the pods: unchanged, and only through Secrets.

use std::fs;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    config_secret, deployment, read_repo_file, rendered_objects, sharded_object, workloads,
};
use crate::common::binary;

const RELEASES: [&str; 6] = ["small", "full", "shards", "tls", "flux", "openshift"];

/// Returns the `pgoutbox.yaml` of a workload's pods.
fn mounted_config(release: &str, workload: &Value) -> String {
    let secret = config_secret(release, workload);
    let bytes = STANDARD.decode(secret["data"]["pgoutbox.yaml"].as_str().unwrap()).unwrap();
    String::from_utf8(bytes).unwrap()
}

/// The chart cannot tell which parts of a configuration are secret. Log collectors copy a pod's
/// annotations, and Kubernetes' role `view` can read every kind of the chart's objects but Secrets.
#[test]
fn only_secrets_have_the_configuration() {
    let database_host = "db.example.com";
    for release in RELEASES {
        for object in rendered_objects(release) {
            // A Secret's `data` is Base64, so this also covers the metadata of Secrets.
            let name = &object["metadata"]["name"];
            assert!(!object.to_string().contains(database_host), "{release}: {name}");
        }
        for workload in workloads(release) {
            assert!(mounted_config(release, &workload).contains(database_host), "{release}");
        }
    }
}

/// A changed configuration thus has another Secret, and cannot reach the pods that already run.
#[test]
fn each_secret_is_immutable_and_named_by_its_checksum() {
    for release in RELEASES {
        for workload in workloads(release) {
            let checksum = digest(&SHA256, mounted_config(release, &workload).as_bytes());
            let first_bytes = &checksum.as_ref()[..5];
            let digits: Vec<_> = first_bytes.iter().map(|byte| format!("{byte:02x}")).collect();

            let secret = config_secret(release, &workload);
            let name = secret["metadata"]["name"].as_str().unwrap();
            assert!(name.ends_with(&format!("-config-{}", digits.concat())), "{name}");
            assert_eq!(secret["immutable"], true, "{name}");
            // The manual removes old Secrets by this label.
            assert_eq!(secret["metadata"]["labels"]["pgoutbox/config-of"], "shop-pgoutbox");
        }
    }
}

/// The old pods need their Secret to restart after a failed upgrade.
#[test]
fn helm_argo_cd_and_flux_keep_the_secret_of_the_relays() {
    let expected = json!({
        "helm.sh/resource-policy": "keep",
        "argocd.argoproj.io/sync-options": "Prune=false",
        "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
        "kustomize.toolkit.fluxcd.io/prune": "disabled",
    });
    for release in RELEASES {
        let secret = config_secret(release, &deployment(release));
        assert_eq!(secret["metadata"]["annotations"], expected, "{release}");
    }
}

/// The relays' Secret does not exist yet when a hook runs.
#[test]
fn each_hook_has_a_temporary_secret_of_its_own_phase() {
    for suffix in ["init", "reshard"] {
        let job = sharded_object("Job", &format!("shop-pgoutbox-{suffix}"));
        let secret = config_secret("shards", &job);
        let annotations = &secret["metadata"]["annotations"];
        assert_eq!(annotations["helm.sh/hook"], job["metadata"]["annotations"]["helm.sh/hook"]);
        assert_eq!(
            annotations["helm.sh/hook-delete-policy"],
            "before-hook-creation,hook-succeeded"
        );
        assert_eq!(annotations.get("helm.sh/resource-policy"), None, "{suffix}");
    }
}

#[test]
fn a_configuration_given_as_text_is_unchanged() {
    let values: Value =
        serde_saphyr::from_str(&read_repo_file("tests/helm/shards.values.yaml")).unwrap();
    for workload in workloads("shards") {
        assert_eq!(values["config"], mounted_config("shards", &workload));
    }
}

/// The test imitates a pod, which has its secrets in environment variables and in files beside the
/// configuration. It supplies every secret that one of the releases references.
#[test]
fn the_relay_accepts_the_mounted_configuration() {
    for release in ["small", "full", "shards"] {
        let directory = TempDir::new().unwrap();
        let file = directory.path().join("pgoutbox.yaml");
        fs::write(&file, mounted_config(release, &deployment(release))).unwrap();
        fs::write(directory.path().join("password"), "secret\n").unwrap();
        let output = Command::new(binary::program())
            .args(["config", "show"])
            .env("PGOUTBOX_CONFIG", file)
            .env("PGOUTBOX_POD_IP", "fd00::7")
            .envs(["PGPASSWORD", "AMQP_PASSWORD", "HTTP_TOKEN"].map(|name| (name, "secret")))
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{release}: {errors}");

        let shown = String::from_utf8(output.stdout).unwrap();
        let shown: Value = serde_saphyr::from_str(&shown).unwrap();
        // The pod's IP is an IPv6 address, so the relay listens on IPv6.
        assert_eq!(shown["http"]["listen"], "[::]:7432", "{release}");
    }
}
