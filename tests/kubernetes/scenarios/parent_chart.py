"""Many relays as the aliased dependencies of one chart."""

import json
import re

from support.pages import REPOSITORY, Page, bash
from support.parent import make_parent_chart
from support.postgres import ADMIN_PASSWORD
from support.webhook import Webhook
from support.world import ADMIN_HOOK, CHART

# The API server stores a PrometheusRule with this, although no operator runs.
RULE_DEFINITION = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: prometheusrules.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: PrometheusRule, plural: prometheusrules}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""


def add_services(world, names):
    """Gives each name a database and a webhook. Returns their values by name, and their traffic."""
    values, traffics = {}, []
    for name in names:
        world.postgres.sql(f"CREATE DATABASE {name}")
        admin_url = world.postgres.url(f"postgres:{ADMIN_PASSWORD}", name)
        world.namespace.set_secret(name, f"--from-literal=ADMIN_URL={admin_url}")
        webhook = world.start(Webhook())
        config = world.config(url=webhook.url, name=name)
        values[name] = world.values(enabled=True, config=config, adminSecret=name)
        traffics.append(world.add_traffic(webhook, name))
    return values, traffics


def verify_all(world, traffics):
    for traffic in traffics:
        traffic.start(per_second=5)
    world.namespace.settle(pairs=len(traffics))
    for traffic in traffics:
        traffic.verify()


def test_ten_relays_deliver(world):
    values, traffics = add_services(world, [f"service{number}" for number in range(10)])
    values["disabled"] = {"enabled": False}
    for alias, relay in values.items():
        relay["nameOverride"] = alias
    parent = make_parent_chart(world, CHART, values)
    world.shell.run("helm", "install", "shop", parent, "--wait", "--timeout=15m")
    verify_all(world, traffics)

    # No selector may include the pods of another alias.
    budgets = world.namespace.get("poddisruptionbudgets")["items"]
    assert [budget["status"]["expectedPods"] for budget in budgets] == [2] * 10


def test_aliases_share_the_rules_and_never_a_name(world):
    prometheus = {"rules": True, "serviceMonitor": True}
    relay = world.values(prometheus=prometheus, serviceAccount={"create": True}, reshard=ADMIN_HOOK)
    parent = make_parent_chart(world, CHART, {"orders": relay, "Big_Orders": relay})
    result = world.shell.attempt("helm", "template", "shop", parent)
    assert result.returncode and "`nameOverride`" in result.stdout, result.stdout

    second = {**relay, "nameOverride": "Big_Orders"}
    parent = make_parent_chart(world, CHART, {"orders": relay, "Big_Orders": second})
    longest_release = "r" * 53
    for release in ("shop", "pgoutbox", longest_release):
        manifest = world.shell.run("helm", "template", release, parent, quiet=True)
        objects = re.findall(r"(?ms)^kind: (\w+)$.*?^  name: \"?([^\s\"]+)", manifest)
        assert len(objects) == len(set(objects)), objects
        for kind, name in objects:
            max_length = 253 if kind == "Secret" else 63
            assert re.fullmatch(r"[a-z0-9-]+", name) and len(name) <= max_length, name
        kinds = [kind for kind, _ in objects]
        assert (kinds.count("Deployment"), kinds.count("PrometheusRule")) == (2, 1)


def test_the_page_about_many_relays(world):
    description, names, install, install_rules = Page("many-relays.md", {}).blocks("On Kubernetes")
    values, traffics = add_services(world, ["orders", "billing"])
    (world.folder / "deploy").symlink_to(REPOSITORY / "deploy")
    (world.folder / "shop").mkdir()
    (world.folder / "shop/Chart.yaml").write_text(description)
    # Each relay's other values go under its alias in the page's block.
    for alias, relay in values.items():
        lines = "".join(f"  {key}: {json.dumps(value)}\n" for key, value in relay.items())
        names = names.replace(f"{alias}:\n", f"{alias}:\n{lines}")
    (world.folder / "shop/values.yaml").write_text(names)
    pods = world.shell.run(*bash(install))
    assert "shop-orders-pgoutbox-" in pods and "shop-billing-pgoutbox-" in pods
    verify_all(world, traffics)

    world.namespace.kubectl("apply", "-f", "-", input=RULE_DEFINITION)
    world.namespace.kubectl("wait", "--for=condition=Established", "-f", "-", input=RULE_DEFINITION)
    world.shell.run(*bash(install_rules))
    manifest = world.shell.run("helm", "get", "manifest", "pgoutbox-rules", quiet=True)
    assert re.findall(r"(?m)^kind: (\w+)", manifest) == ["PrometheusRule"]
    assert world.namespace.get("prometheusrule", "pgoutbox-rules")["spec"]["groups"]
