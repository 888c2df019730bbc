//! Tests the Helm chart in `deploy/helm` without running Helm. `make helm` renders each
//! `tests/helm/NAME.values.yaml` to `tests/helm/NAME.yaml`. These tests inspect those files, and
//! verify by checksum that they are up to date. `make test-kubernetes` installs the chart.
//!
//! | Release | Values |
//! |---|---|
//! | `small` | The example in the chart's README |
//! | `full` | Many optional values, including hooks and additions to the pods |
//! | `shards` | Three shards |
//! | `relays` | A directory of relays instead of `config` |
//! | `tls` | An HTTP endpoint with TLS |
//! | `flux` | A chart version with a long suffix, a Secret in the same release, and custom labels and annotations |
//! | `openshift` | A cluster with OpenShift's API, a hook whose annotations are replaced, and no Service |
//!
//! The chart runs `pgoutbox init` and `reshard` as Jobs that are Helm *hooks*. In every
//! release, object names start with `shop-pgoutbox`. The values of `shards` ask for the service
//! account `existing`. The relay's default HTTP port is 7432.

mod automation;
mod configuration;
mod relays;

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::common::{read_repo_file, repo_path};

const CHART: &str = "deploy/helm/pgoutbox";

fn rendered_objects(release: &str) -> Vec<Value> {
    let text = read_repo_file(&format!("tests/helm/{release}.yaml"));
    let documents = text.split("---\n").filter(|document| !document.trim().is_empty());
    documents.map(|document| serde_saphyr::from_str(document).unwrap()).collect()
}

/// Returns the objects of a release that have pods.
fn workloads(release: &str) -> Vec<Value> {
    let mut objects = rendered_objects(release);
    objects.retain(|object| pod_template(object).is_object());
    assert!(!objects.is_empty());
    objects
}

fn deployment(release: &str) -> Value {
    rendered_objects(release).into_iter().find(|object| object["kind"] == "Deployment").unwrap()
}

/// Looks up an object in the release `shards`.
fn sharded_object(kind: &str, name: &str) -> Value {
    let is_wanted = |object: &Value| object["kind"] == kind && object["metadata"]["name"] == name;
    rendered_objects("shards")
        .into_iter()
        .find(is_wanted)
        .unwrap_or_else(|| panic!("no {kind} `{name}`"))
}

/// Returns the pod template of a Deployment, Job or CronJob, and null for any other object.
fn pod_template(workload: &Value) -> &Value {
    if workload["kind"] == "CronJob" {
        &workload["spec"]["jobTemplate"]["spec"]["template"]
    } else {
        &workload["spec"]["template"]
    }
}

fn container(workload: &Value) -> &Value {
    &pod_template(workload)["spec"]["containers"][0]
}

/// Returns the sources of the files in a workload's `/etc/pgoutbox`.
fn file_sources(workload: &Value) -> &Value {
    &pod_template(workload)["spec"]["volumes"][0]["projected"]["sources"]
}

/// Returns the Secret from which a workload of `release` reads `pgoutbox.yaml`.
fn config_secret(release: &str, workload: &Value) -> Value {
    let name = &file_sources(workload)[0]["secret"]["name"];
    rendered_objects(release)
        .into_iter()
        .find(|object| object["kind"] == "Secret" && object["metadata"]["name"] == *name)
        .unwrap_or_else(|| panic!("`{release}` has no Secret {name}"))
}

fn env_var<'a>(workload: &'a Value, name: &str) -> Option<&'a str> {
    let variables = container(workload)["env"].as_array().unwrap();
    variables.iter().find(|it| it["name"] == name).map(|it| it["value"].as_str().unwrap())
}

/// An HTTP probe of the relay's container. The rollout tests use it to poll a relay as the kubelet
/// would.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    pub(crate) path: String,
    pub(crate) period: Duration,
}

impl Probe {
    /// Reads the probe `name` from the chart: `startupProbe`, `readinessProbe` or `livenessProbe`.
    pub(crate) fn from_chart(name: &str) -> Self {
        let deployment = deployment("small");
        let probe = &deployment["spec"]["template"]["spec"]["containers"][0][name];
        let path = probe["httpGet"]["path"].as_str().unwrap().to_owned();
        Self { path, period: Duration::from_secs(probe["periodSeconds"].as_u64().unwrap()) }
    }
}

#[test]
fn the_rendered_files_are_up_to_date() {
    // The checksum file must list every input and output of `make helm`. Each line has a hash, two
    // spaces and a path.
    let sums = read_repo_file("tests/helm/SHA256SUMS");
    let listed_files: BTreeSet<_> =
        sums.lines().map(|line| line.split_once("  ").unwrap().1).collect();
    let mut files = BTreeSet::new();
    for folder in [CHART, &format!("{CHART}/templates"), "tests/helm"] {
        let entries = fs::read_dir(repo_path(folder)).unwrap().map(|entry| entry.unwrap());
        let entries = entries.filter(|entry| entry.file_type().unwrap().is_file());
        let names = entries.map(|entry| entry.file_name().into_string().unwrap());
        let names = names.filter(|name| name != "SHA256SUMS" && !name.ends_with(".md"));
        // The copy of the alert rules has its own test, so that a new alert needs no Helm.
        let names = names.filter(|name| name != "pgoutbox.rules.yml");
        files.extend(names.map(|name| format!("{folder}/{name}")));
    }
    assert_eq!(listed_files, files.iter().map(String::as_str).collect(), "run `make helm`");

    let check = ["--check", "--quiet", "tests/helm/SHA256SUMS"];
    let output =
        Command::new("sha256sum").args(check).current_dir(repo_path(".")).output().unwrap();
    let changed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "run `make helm`, since these have changed:\n{changed}");
}

#[test]
fn the_chart_has_a_copy_of_the_shipped_prometheus_rules() {
    let original = "deploy/prometheus/pgoutbox.rules.yml";
    let copy = format!("{CHART}/pgoutbox.rules.yml");
    let is_current = read_repo_file(original) == read_repo_file(&copy);
    assert!(is_current, "make your change in `{original}`, and run `cp {original} {CHART}`");
}

#[test]
fn the_app_version_of_the_chart_is_the_crate_version() {
    let chart: Value =
        serde_saphyr::from_str(&read_repo_file(&format!("{CHART}/Chart.yaml"))).unwrap();
    assert_eq!(chart["appVersion"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn the_first_example_in_the_readme_equals_the_tested_values() {
    let readme = read_repo_file(&format!("{CHART}/README.md"));
    let after_opening_fence = readme.split("```yaml\n").nth(1).unwrap();
    let example = after_opening_fence.split("```").next().unwrap();
    let values: Value =
        serde_saphyr::from_str(&read_repo_file("tests/helm/small.values.yaml")).unwrap();
    assert_eq!(serde_saphyr::from_str::<Value>(example).unwrap(), values);
}

/// The pod gets 10 s more than the relay's `grace_period`, because the relay must still confirm its
/// position and close its connections after that period. `small` has the default `grace_period`,
/// and the other two releases set their own.
#[test]
fn the_termination_grace_period_exceeds_that_of_the_relay() {
    for (name, relay_grace_seconds) in [("small", 25), ("full", 60), ("shards", 5)] {
        let seconds =
            &deployment(name)["spec"]["template"]["spec"]["terminationGracePeriodSeconds"];
        assert_eq!(*seconds, relay_grace_seconds + 10, "{name}");
    }
}

#[test]
fn each_shard_has_its_own_pods_port_and_disruption_budget() {
    assert_eq!(
        rendered_objects("shards").iter().filter(|it| it["kind"] == "Deployment").count(),
        3
    );
    for index in 0..3 {
        let name = format!("shop-pgoutbox-{index}");
        let deployment = sharded_object("Deployment", &name);
        let selector = &deployment["spec"]["selector"];
        assert_eq!(selector["matchLabels"]["pgoutbox/shard"], index.to_string());
        assert_eq!(selector["matchLabels"], deployment["spec"]["template"]["metadata"]["labels"]);
        assert_eq!(*selector, sharded_object("PodDisruptionBudget", &name)["spec"]["selector"]);
        assert_eq!(deployment["spec"]["replicas"], 2);
        assert_eq!(env_var(&deployment, "PGOUTBOX_SHARD"), Some(index.to_string().as_str()));
        assert_eq!(env_var(&deployment, "PGOUTBOX_SHARDS"), Some("3"));
        // Each shard adds its index to the default HTTP port.
        assert_eq!(container(&deployment)["ports"][0]["containerPort"], 7432 + index);
    }
}

#[test]
fn hooks_cover_all_shards() {
    for command in ["init", "reshard"] {
        let job = sharded_object("Job", &format!("shop-pgoutbox-{command}"));
        assert_eq!(env_var(&job, "PGOUTBOX_SHARDS"), Some("3"), "{command}");
        assert_eq!(env_var(&job, "PGOUTBOX_SHARD"), None, "{command}");
    }
}

/// `reshard` must run first, because `init` refuses a shard count that differs from the stored one.
#[test]
fn an_upgrade_reshards_before_init() {
    let job = sharded_object("Job", "shop-pgoutbox-reshard");
    assert_eq!(job["metadata"]["annotations"]["helm.sh/hook"], "pre-upgrade");
    assert_eq!(container(&job)["args"], json!(["reshard", "--to", "3", "--url", "$(ADMIN_URL)"]));

    // Helm runs hooks in ascending order of weight, which is 0 by default.
    let weight = |hook: &Value| -> i32 {
        let weight = &hook["metadata"]["annotations"]["helm.sh/hook-weight"];
        weight.as_str().map_or(0, |it| it.parse().unwrap())
    };
    assert!(weight(&config_secret("shards", &job)) < weight(&job));
    assert!(weight(&job) < weight(&sharded_object("Job", "shop-pgoutbox-init")));
}

/// The expected values combine the chart's own with those of `tests/helm/full.values.yaml`.
#[test]
fn custom_pod_values_are_merged_into_relay_and_hook_pods() {
    let objects = rendered_objects("full");
    let workloads: Vec<_> = objects.iter().filter(|it| pod_template(it).is_object()).collect();
    // They are the relay's Deployment, the administrator's CronJob and the Job of `init`.
    assert_eq!(workloads.len(), 3);
    let names = |list: &Value| -> Value {
        list.as_array().unwrap().iter().map(|it| it["name"].clone()).collect()
    };

    for workload in workloads {
        let template = pod_template(workload);
        let container = container(workload);
        let pod = &template["spec"];
        assert_eq!(template["metadata"]["labels"]["azure.workload.identity/use"], "true");
        assert_eq!(template["metadata"]["annotations"]["example.com/owner"], "shop");
        assert_eq!(pod["securityContext"]["fsGroup"], 10001);
        assert_eq!(pod["securityContext"]["runAsUser"], 10001);
        assert_eq!(pod["securityContext"]["runAsNonRoot"], false);
        assert_eq!(names(&pod["volumes"]), json!(["config", "ca", "scratch"]));
        assert_eq!(names(&pod["imagePullSecrets"]), json!(["registry", "mirror"]));
        assert_eq!(names(&container["volumeMounts"]), json!(["config", "ca"]));
        assert_eq!(env_var(workload, "PGOUTBOX_CONFIG"), Some("/etc/pgoutbox/pgoutbox.yaml"));
        assert_eq!(env_var(workload, "PGOUTBOX_LOG"), Some("debug"));
        assert_eq!(container["imagePullPolicy"], "Always");
        // A namespace with a quota refuses a pod without resources.
        assert_eq!(container["resources"]["limits"]["memory"], "512Mi");
        assert_eq!(container["envFrom"][0]["configMapRef"]["name"], "proxy");
        assert_eq!(container["envFrom"][1]["secretRef"]["name"], "shop");
        // Only Jobs get the administrator's secret, and only they are never restarted.
        let is_job = workload["kind"] != "Deployment";
        let has_admin_secret = container["envFrom"][2]["secretRef"]["name"] == "shop-admin";
        let never_restarts = pod["restartPolicy"] == "Never";
        assert_eq!(has_admin_secret, is_job);
        assert_eq!(never_restarts, is_job);

        // A hook's service account must exist while the hook runs, so it must be a hook of the same
        // phase.
        let is_account_of_pod = |object: &&Value| {
            object["kind"] == "ServiceAccount"
                && object["metadata"]["name"] == pod["serviceAccountName"]
        };
        let annotations =
            &objects.iter().find(is_account_of_pod).unwrap()["metadata"]["annotations"];
        let phases = &workload["metadata"]["annotations"]["helm.sh/hook"];
        assert_eq!(annotations["helm.sh/hook"], *phases);
        assert!(annotations["eks.amazonaws.com/role-arn"].is_string());
    }

    let labels = &deployment("full")["spec"]["template"]["metadata"]["labels"];
    assert_eq!(
        labels["app.kubernetes.io/name"], "pgoutbox",
        "the selector's labels cannot be replaced"
    );
}

/// The Secret that the value `filesSecret` names is only mounted as files, because an environment
/// variable cannot hold a large CA bundle or a binary key.
#[test]
fn the_keys_of_the_files_secret_are_not_variables() {
    let relay = deployment("small");
    assert_eq!(file_sources(&relay)[1]["secret"]["name"], "pgoutbox");
    assert!(container(&relay)["envFrom"].is_null());
}

#[test]
fn hooks_give_up_soon_keep_their_logs_and_are_not_selected_as_relays() {
    for command in ["init", "reshard"] {
        let job = sharded_object("Job", &format!("shop-pgoutbox-{command}"));
        assert_eq!(job["spec"]["backoffLimit"], 1, "{command}");
        let annotations = &job["metadata"]["annotations"];
        assert_eq!(annotations["helm.sh/hook-delete-policy"], "before-hook-creation");
        let labels = &pod_template(&job)["metadata"]["labels"];
        // With the relays' labels, their Services and disruption budgets would include this pod.
        assert_eq!(*labels, json!({"pgoutbox/job-of": "shop-pgoutbox"}));
    }
}

/// The cleanup of a failed install would run such a hook too, when the slot is still needed.
#[test]
fn no_hook_runs_at_an_uninstall() {
    for object in rendered_objects("shards") {
        let phases = object["metadata"]["annotations"]["helm.sh/hook"].as_str().unwrap_or("");
        assert!(!phases.contains("delete"), "{}", object["metadata"]["name"]);
    }
}

#[test]
fn each_shard_has_a_sticky_service_that_prometheus_does_not_scrape() {
    let monitor = sharded_object("ServiceMonitor", "shop-pgoutbox");
    for index in 0..3 {
        let service = sharded_object("Service", &format!("shop-pgoutbox-{index}-console"));
        let relay = sharded_object("Deployment", &format!("shop-pgoutbox-{index}"));
        assert_eq!(service["spec"]["selector"], relay["spec"]["selector"]["matchLabels"]);
        assert_eq!(service["spec"]["sessionAffinity"], "ClientIP");
        // The ServiceMonitor selects the ports to scrape by their name.
        assert_ne!(service["spec"]["ports"][0]["name"], monitor["spec"]["endpoints"][0]["port"]);
    }
    // The values of `openshift` turn the Service off.
    assert!(rendered_objects("openshift").iter().all(|it| it["kind"] != "Service"));
}

#[test]
fn an_existing_service_account_serves_relays_and_hooks() {
    for workload in [deployment("shards"), sharded_object("Job", "shop-pgoutbox-init")] {
        assert_eq!(workload["spec"]["template"]["spec"]["serviceAccountName"], "existing");
    }
    assert!(rendered_objects("shards").iter().all(|it| it["kind"] != "ServiceAccount"));
}

/// During an outage, `/readyz` without `?rollout` reports the active instance as not ready, so a
/// rollout could never finish.
#[test]
fn the_readiness_probe_asks_whether_a_rollout_may_continue() {
    assert_eq!(Probe::from_chart("readinessProbe").path, "/readyz?rollout");
}

/// With `PGOUTBOX_STAY_HALTED`, a relay whose slot is lost halts instead of exiting. Only the
/// values of `full` turn that off, with `stayHalted: false`.
#[test]
fn relays_stay_halted_unless_a_value_turns_that_off() {
    let variable = "PGOUTBOX_STAY_HALTED";
    for (name, expected) in [("small", Some("true")), ("shards", Some("true")), ("full", None)] {
        assert_eq!(env_var(&deployment(name), variable), expected, "{name}");
    }
    assert_eq!(env_var(&sharded_object("Job", "shop-pgoutbox-init"), variable), None);
}

#[test]
fn probes_and_scrapes_use_https_if_the_endpoint_has_tls() {
    for probe in ["startupProbe", "readinessProbe", "livenessProbe"] {
        assert_eq!(container(&deployment("tls"))[probe]["httpGet"]["scheme"], "HTTPS");
        assert!(container(&deployment("small"))[probe]["httpGet"]["scheme"].is_null());
    }
    let monitor =
        rendered_objects("tls").into_iter().find(|it| it["kind"] == "ServiceMonitor").unwrap();
    assert_eq!(monitor["spec"]["endpoints"][0]["scheme"], "https");
}
