"""Upgrades from the chart and the image of the previous release, and rollbacks to them."""

import functools
import json
import os
import uuid

from support.images import image_values
from support.namespace import RELAYS
from support.parent import make_parent_chart
from support.parking import park_event, skip_request, skipped_ids
from support.shell import wait_until
from support.web_ui import WebUi, port_forward
from support.world import ADMIN_HOOK, CHART, MANUAL_VALUES

PREVIOUS_CHART = os.environ["PREVIOUS_CHART"]


def released_values(world):
    """Returns changes to the usual values that set every value of the chart 0.8.0, except for those
    that change a name, or need the Prometheus Operator or a certificate. There is one shard."""
    anywhere = {"ipBlock": {"cidr": "0.0.0.0/0"}}
    return {
        "config": json.dumps(world.config()),
        "configFrom": "auto",
        "existingSecret": "pgoutbox",
        "image": {
            **image_values("PREVIOUS_IMAGE"),
            "pullPolicy": "Never",
            "pullSecrets": [{"name": "registry"}],
        },
        "shards": 1,
        "replicas": 2,
        "stayHalted": False,
        "init": {**MANUAL_VALUES["init"], "backoffLimit": 2},
        "reshard": {**ADMIN_HOOK, "backoffLimit": 2},
        "drop": {"enabled": False, "backoffLimit": 4, "idle": "5s"},
        "service": {"enabled": True, "annotations": {"example.com/owner": "shop"}},
        "networkPolicy": {"enabled": True, "from": [anywhere], "egress": [{}]},
        "serviceAccount": {"create": True, "annotations": {"example.com/role": "relay"}},
        "podLabels": {"team": "shop"},
        "podAnnotations": {"example.com/owner": "shop"},
        "env": [{"name": "PGOUTBOX_LOG", "value": "info"}],
        "envFrom": [{"configMapRef": {"name": "proxy", "optional": True}}],
        "extraVolumes": [{"name": "scratch", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
        "podSpec": {"securityContext": {"fsGroup": 10001}},
    }


def identities(world):
    """Returns the UID of each of the release's objects, which changes if one is replaced."""
    kinds = "deployments,services,serviceaccounts,poddisruptionbudgets,networkpolicies"
    objects = world.namespace.get(kinds, "-l", RELAYS)["items"]
    return {(it["kind"], it["metadata"]["name"]): it["metadata"]["uid"] for it in objects}


def assert_image(world, variable):
    expected = "{repository}:{tag}".format(**image_values(variable))
    for pod in world.verify():
        assert world.namespace.get("pod", pod.name)["spec"]["containers"][0]["image"] == expected


def test_upgrade_and_rollback_under_traffic(world):
    assert image_values() != image_values("PREVIOUS_IMAGE"), "the images need different tags"
    world.install(chart=PREVIOUS_CHART, **released_values(world))
    objects = identities(world)
    assert len(objects) == 5, objects

    # With `--reuse-values`, the new chart gets none of its own defaults.
    image = [f"--set-string=image.{key}={value}" for key, value in image_values().items()]
    world.shell.run("helm", "upgrade", "pgoutbox", CHART, "--reuse-values", *image, "--wait")
    assert_image(world, "IMAGE")
    assert world.namespace.get("configmaps", "-l", RELAYS)["items"] == []

    world.shell.run("helm", "rollback", "pgoutbox", "--wait")
    assert_image(world, "PREVIOUS_IMAGE")

    world.helm("upgrade", **{**released_values(world), "image": image_values()})
    assert_image(world, "IMAGE")
    assert identities(world) == objects


def test_commands_and_the_web_ui_work_on_both_versions_during_a_rollout(world):
    namespace = world.namespace
    world.helm("install", chart=PREVIOUS_CHART, image=image_values("PREVIOUS_IMAGE"), replicas=1)
    world.traffic.start()
    namespace.wait_for_pod("streaming")

    # Nothing opens this gate, so the rollout stops with one pod of each version.
    gate = {"readinessGates": [{"conditionType": "example.com/approved"}]}
    world.helm("upgrade", "--wait=hookOnly", replicas=1, podSpec=gate)
    new_pod = namespace.wait_for_pod("standby")
    link = namespace.pgoutbox(new_pod, "status", "--link")
    for pod in world.verify():
        operate(world, pod, link)

    def has_taken_over():
        active = namespace.wait_for_pod("streaming")
        if active.name != new_pod.name:
            # Its replacement has the previous version too, and can win the slot again.
            namespace.kubectl("delete", "pod", active.name)
        return active.name == new_pod.name

    wait_until("the new pod is active", has_taken_over)
    for pod in world.verify():
        operate(world, pod, link)

    # The previous version has written the relay's state meanwhile, and must have left the token.
    world.helm("upgrade")
    assert_image(world, "IMAGE")
    assert namespace.pgoutbox(namespace.wait_for_pod("streaming"), "status", "--link") == link


def operate(world, pod, link):
    """Uses the commands in a pod, and the requests of its web UI."""
    run = functools.partial(world.namespace.pgoutbox, pod)
    run("status")
    run("pause")
    run("resume")

    event_id = park_event(world, f"command-{uuid.uuid4()}")
    run("parked", "skip", "--id", event_id, "--reason", "test data")
    assert event_id in skipped_ids(world)

    # The previous version takes a change only from a local address, so the port is forwarded.
    key = f"browser-{uuid.uuid4()}"
    event_id = park_event(world, key)
    web_ui = WebUi(link)
    with port_forward(world.shell, f"kubectl port-forward pod/{pod.name} 7432"):
        assert web_ui.get("/page.json")[0] == 200
        assert key in web_ui.get("/parked/keys")[1]
        status, answer = web_ui.post("/parked", skip_request(event_id))
        assert status == 200, answer
    assert event_id in skipped_ids(world)


def test_the_new_chart_runs_the_previous_image(world):
    world.install(**released_values(world))
    assert_image(world, "PREVIOUS_IMAGE")


def test_an_upgrade_is_refused_until_the_drop_hooks_are_off(world):
    world.install(chart=PREVIOUS_CHART, image=image_values("PREVIOUS_IMAGE"), drop=ADMIN_HOOK)
    upgrade = ["helm", "upgrade", "pgoutbox", CHART, "--reuse-values", "--wait"]
    result = world.shell.attempt(*upgrade)
    assert result.returncode and "`--set drop.enabled=false`" in result.stdout, result.stdout

    world.shell.run(*upgrade, "--set", "drop.enabled=false")
    world.verify()

    # The hooks of the first revision would now succeed, but must not run.
    world.traffic.stop()
    world.traffic.verify()
    world.shell.run("helm", "uninstall", "pgoutbox", "--wait")
    assert "slot" in world.postgres.relay_objects()


def test_a_relay_with_an_alias_keeps_its_names(world):
    values = {"orders": world.values(**released_values(world))}
    world.shell.run("helm", "install", "shop", make_parent_chart(world, PREVIOUS_CHART, values))
    world.traffic.start()
    world.verify()
    objects = identities(world)

    # Only the relay that is added needs a name of its own.
    values["orders"]["image"] = image_values()
    values["billing"] = world.values(nameOverride="billing", init=None, replicas=0)
    world.shell.run("helm", "upgrade", "shop", make_parent_chart(world, CHART, values), "--wait")
    assert_image(world, "IMAGE")
    assert objects.items() < identities(world).items()
    assert ("Deployment", "shop-billing-pgoutbox") in identities(world)
