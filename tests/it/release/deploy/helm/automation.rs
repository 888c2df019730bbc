//! Tests what the chart needs when Flux, Argo CD or a pipeline installs it, or OpenShift runs it.

use std::fs;

use regex::Regex;
use serde_json::{Value, json};

use super::{
    CHART, deployment, env_var, pod_template, read_repo_file, rendered_objects, repo_path,
    sharded_object, workloads,
};

/// Returns the ServiceAccount, the Secret and the Job of `init`, in that order.
fn init_objects(release: &str) -> [Value; 3] {
    let objects = rendered_objects(release);
    ["ServiceAccount", "Secret", "Job"].map(|kind| {
        let is_wanted = |object: &&Value| {
            let name = object["metadata"]["name"].as_str().unwrap();
            object["kind"] == kind && name.starts_with("shop-pgoutbox-init")
        };
        objects.iter().find(is_wanted).unwrap().clone()
    })
}

/// Returns the objects of the release `flux`, except the Secret from its `extraObjects`.
fn own_flux_objects() -> Vec<Value> {
    let mut objects = rendered_objects("flux");
    objects.retain(|object| object["metadata"]["name"] != "shop-admin");
    objects
}

/// Flux leaves symbolic links out of a chart that it takes from Git.
#[test]
fn the_chart_has_no_symbolic_link() {
    let mut paths = vec![repo_path(CHART)];
    while let Some(path) = paths.pop() {
        assert!(!path.is_symlink(), "{}", path.display());
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
}

/// Flux's helm-controller panics on a hook with this annotation.
#[test]
fn no_hook_asks_helm_for_its_log() {
    for release in ["flux", "full", "openshift", "relays", "shards"] {
        for object in rendered_objects(release) {
            let annotations = &object["metadata"]["annotations"];
            assert_eq!(annotations.get("helm.sh/hook-output-log-policy"), None, "{release}");
        }
    }
}

#[test]
fn labels_are_valid_for_a_long_version_with_a_plus() {
    let valid_value = Regex::new("^[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?$").unwrap();
    for object in own_flux_objects() {
        let labels = object["metadata"]["labels"].as_object().unwrap();
        assert!(labels["helm.sh/chart"].as_str().unwrap().starts_with("pgoutbox-1.0.0_0123"));
        for value in labels.values() {
            assert!(valid_value.is_match(value.as_str().unwrap()), "{value}");
        }
    }
}

#[test]
fn common_labels_are_on_every_object_and_pod() {
    for object in own_flux_objects() {
        let labels = &object["metadata"]["labels"];
        assert_eq!(labels["team"], "shop", "{}", object["kind"]);
        assert_eq!(labels["app.kubernetes.io/instance"], "shop", "{}", object["kind"]);
    }
    for workload in workloads("flux") {
        let labels = &pod_template(&workload)["metadata"]["labels"];
        assert_eq!(labels["team"], "shop");
        assert_eq!(labels["tier"], "pod", "`podLabels` takes precedence");
    }
}

/// A Deployment's selector is immutable, so a label in it could never be changed.
#[test]
fn common_labels_do_not_change_what_is_selected() {
    let expected =
        json!({"app.kubernetes.io/name": "pgoutbox", "app.kubernetes.io/instance": "shop"});
    let selectors = [
        ("Deployment", "/spec/selector/matchLabels"),
        ("Deployment", "/spec/template/spec/topologySpreadConstraints/0/labelSelector/matchLabels"),
        ("PodDisruptionBudget", "/spec/selector/matchLabels"),
        ("NetworkPolicy", "/spec/podSelector/matchLabels"),
        ("Service", "/spec/selector"),
        ("ServiceMonitor", "/spec/selector/matchLabels"),
    ];
    let objects = rendered_objects("flux");
    for (kind, pointer) in selectors {
        let object = objects.iter().find(|object| object["kind"] == kind).unwrap();
        assert_eq!(object.pointer(pointer), Some(&expected), "{kind}");
    }

    // The values repeat this label of the selector, which must not reach the pods of Jobs.
    for workload in workloads("flux") {
        let name = &pod_template(&workload)["metadata"]["labels"]["app.kubernetes.io/name"];
        assert_eq!(name.is_string(), workload["kind"] == "Deployment");
    }
}

#[test]
fn the_pods_of_jobs_can_opt_out_of_a_sidecar() {
    for workload in workloads("flux") {
        let is_relay = workload["kind"] == "Deployment";
        let (label, annotation) =
            if is_relay { ("true", "enabled") } else { ("false", "disabled") };
        let metadata = &pod_template(&workload)["metadata"];
        assert_eq!(metadata["labels"]["sidecar.istio.io/inject"], label);
        assert_eq!(metadata["annotations"]["linkerd.io/inject"], annotation);
        assert_eq!(metadata["annotations"]["example.com/owner"], "shop");
    }
}

#[test]
fn deployment_annotations_and_extra_objects_are_passed_unchanged() {
    let values: Value =
        serde_saphyr::from_str(&read_repo_file("tests/helm/flux.values.yaml")).unwrap();
    assert_eq!(deployment("flux")["metadata"]["annotations"], values["deploymentAnnotations"]);
    assert!(rendered_objects("flux").contains(&values["extraObjects"][0]));
}

#[test]
fn jobs_have_a_deadline_only_if_the_values_set_one() {
    for (release, deadline) in [("flux", json!(1_000_000)), ("shards", Value::Null)] {
        for job in workloads(release).iter().filter(|it| it["kind"] != "Deployment") {
            let spec = job.pointer("/spec/jobTemplate/spec").unwrap_or(&job["spec"]);
            assert_eq!(spec["activeDeadlineSeconds"], deadline, "{release}");
        }
    }
}

#[test]
fn a_moved_hook_takes_its_secret_and_account_along() {
    for (object, weight) in init_objects("openshift").iter().zip(["9", "9", "10"]) {
        let annotations = &object["metadata"]["annotations"];
        assert_eq!(annotations["helm.sh/hook"], "post-install,pre-upgrade");
        assert_eq!(annotations["argocd.argoproj.io/hook"], "Sync");
        assert_eq!(annotations["helm.sh/hook-weight"], weight);
    }
}

/// Helm skips an object whose `helm.sh/hook` is empty, so the annotation must be absent. The name
/// must differ between revisions, because a Job's pod is immutable.
#[test]
fn init_without_a_phase_is_an_ordinary_job_of_its_revision() {
    let [account, secret, job] = init_objects("flux");
    assert_eq!(job["metadata"]["name"], "shop-pgoutbox-init-1");
    for object in [account, secret, job] {
        assert_eq!(object["metadata"]["annotations"].get("helm.sh/hook"), None);
    }
}

/// Argo CD runs the hook before the relay exists. For an administrator, a missing relay is a
/// mistake.
#[test]
fn only_the_reshard_hook_accepts_a_missing_relay() {
    let variable = "PGOUTBOX_RESHARD_IF_EXISTS";
    assert_eq!(env_var(&sharded_object("Job", "shop-pgoutbox-reshard"), variable), Some("true"));
    assert_eq!(env_var(&sharded_object("CronJob", "shop-pgoutbox-admin"), variable), None);
}

#[test]
fn pods_name_a_user_except_on_openshift() {
    for (release, id) in [("shards", json!(10001)), ("openshift", Value::Null)] {
        for workload in workloads(release) {
            let context = &pod_template(&workload)["spec"]["securityContext"];
            assert_eq!(context["runAsNonRoot"], true, "{release}");
            assert_eq!(context["runAsUser"], id, "{release}");
            assert_eq!(context["runAsGroup"], id, "{release}");
        }
    }
}
