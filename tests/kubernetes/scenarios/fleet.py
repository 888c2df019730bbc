"""A database per tenant, whose relays share their pods through the value `relays`."""

import json

from support.postgres import ADMIN_PASSWORD
from support.shell import wait_until
from support.webhook import Webhook

BASE = {"source": {"postgres": {"password": "${file:password}"}}, "routes": [{"sink": "events"}]}


class Tenants:
    """The release's relays, each with a database, a webhook and a writer."""

    def __init__(self, world):
        self.world = world
        self.relays = {}
        self.traffics = {}

    def add(self, name):
        self.world.postgres.sql(f"CREATE DATABASE {name}")
        webhook = self.world.start(Webhook())
        source = {"url": self.world.postgres.url("relay", name), "slot": name}
        sinks = {"events": {"http": {"url": webhook.url}}}
        self.relays[name] = {"source": {"postgres": source}, "sinks": sinks}
        self.traffics[name] = self.world.add_traffic(webhook, name)

    def values(self, **changes):
        return {"config": None, "base": BASE, "relays": self.relays, **changes}

    def install(self, *names):
        """Installs the chart with these tenants, and returns the pods once their events arrive."""
        for name in names:
            self.add(name)
        self.world.helm("install", **self.values())
        for name in names:
            self.traffics[name].start(per_second=5)
        return self.verify(*names)

    def verify(self, *names, may_repeat=False):
        """Asserts that these relays deliver every event, and returns the two pods."""

        def settled_pods():
            pods = self.world.namespace.pods()
            is_steady = all(pod.is_ready and not pod.is_leaving for pod in pods)
            is_paired = all(relay_states(pods, name) == ["standby", "streaming"] for name in names)
            return is_steady and is_paired and pods

        pods = wait_until("each relay has an active instance and a standby", settled_pods)
        for name in names:
            self.traffics[name].verify(may_repeat)
        return pods


def relay_states(pods, name):
    return sorted(pod.relays.get(name, {}).get("relay_state") or "absent" for pod in pods)


def processes(pods, *names):
    """Returns what changes if a pod, its container or one of these relays restarts."""
    return {
        pod.name: (pod.container_id, [pod.relays[name]["pid"] for name in names]) for pod in pods
    }


def run_as_administrator(world, *arguments):
    create = ["create", "job", "admin", "--from=cronjob/pgoutbox-admin", "--dry-run=client"]
    job = json.loads(world.namespace.kubectl(*create, "-o", "json", quiet=True))
    job["spec"]["template"]["spec"]["containers"][0]["args"] = list(arguments)
    world.namespace.apply([job])
    world.namespace.wait_for_jobs([job])


def test_adding_a_tenant_restarts_no_pod(world):
    tenants = Tenants(world)
    before = processes(tenants.install("acme", "globex"), "acme", "globex")

    # A mistake must not reach the pods, even without the hook `init`.
    mistyped = {**tenants.relays, "acme": {**tenants.relays["acme"], "no_such_setting": 1}}
    result = world.try_helm("upgrade", **tenants.values(relays=mistyped, init={"enabled": False}))
    log = world.namespace.failed_hook_log(result, "pgoutbox-validate")
    assert "no_such_setting" in log, log

    tenants.add("initech")
    world.helm("upgrade", **tenants.values())
    tenants.traffics["initech"].start(per_second=5)
    pods = tenants.verify("acme", "globex", "initech")
    assert processes(pods, "acme", "globex") == before

    # Neither does removing it again, as the chart's README describes.
    tenants.traffics["initech"].stop()
    tenants.traffics["initech"].verify()
    world.helm("upgrade", **tenants.values(retired=["initech"]))

    def states():
        return [pod.relays.get("initech", {}).get("state") for pod in world.namespace.pods()]

    wait_until("both pods have stopped the relay", lambda: states() == ["removed"] * 2)
    admin_url = world.postgres.url(f"postgres:{ADMIN_PASSWORD}", "initech")
    retired_file = "/etc/pgoutbox/relays/_retired-initech.yaml"
    run_as_administrator(world, "drop", "-c", retired_file, "--url", admin_url)
    wait_until("both pods have forgotten the relay", lambda: states() == [None] * 2)
    slots = world.postgres.sql("SELECT slot_name FROM pg_replication_slots WHERE NOT temporary")
    assert sorted(slots) == ["acme", "globex"]
    assert processes(tenants.verify("acme", "globex"), "acme", "globex") == before


def test_a_rollout_completes_with_one_dead_database(world):
    tenants = Tenants(world)
    tenants.add("acme")
    # The second tenant has a server of its own, which can stop without the first.
    other = world.add_postgres()
    webhook = world.start(Webhook())
    tenants.traffics["shop"] = world.add_traffic(webhook, postgres=other)
    source = {"url": other.url("relay"), "slot": "shop"}
    sinks = {"events": {"http": {"url": webhook.url}}}

    # The hook has a login for one server at a time, and each upgrade adds one relay to set up.
    world.helm("install", **tenants.values())
    tenants.relays["shop"] = {"source": {"postgres": source}, "sinks": sinks}
    admin_url = other.url(f"postgres:{ADMIN_PASSWORD}")
    world.namespace.set_secret("pgoutbox-admin", f"--from-literal=ADMIN_URL={admin_url}")
    world.helm("upgrade", **tenants.values())
    for traffic in tenants.traffics.values():
        traffic.start(per_second=5)
    old_names = {pod.name for pod in tenants.verify("acme", "shop")}

    other.stop("immediate")
    world.helm("upgrade", **tenants.values(podAnnotations={"revision": "2"}))
    new_names = {pod.name for pod in tenants.verify("acme")}
    assert not new_names & old_names

    other.start()
    assert {pod.name for pod in tenants.verify("shop", may_repeat=True)} == new_names
