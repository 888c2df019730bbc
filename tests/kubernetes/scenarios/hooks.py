"""The Job that runs `init` before an install, and what an uninstall leaves."""

import re

from support.pages import bash
from support.shell import wait_until
from support.traffic import CREATE_OUTBOX
from support.world import AS_ADMIN


def write_rows_before_the_install(world):
    world.postgres.sql(CREATE_OUTBOX)
    world.traffic.start()
    world.traffic.wait_for_new_events()


def test_existing_rows_are_sent(world):
    write_rows_before_the_install(world)
    world.helm("install")
    world.verify(may_repeat=True)


def test_existing_rows_fail_an_install_that_makes_no_choice(world):
    write_rows_before_the_install(world)
    result = world.try_helm("install", init={"enabled": True, "args": AS_ADMIN})
    log = world.namespace.failed_hook_log(result, "pgoutbox-init")
    assert "--existing send" in log, log
    assert not world.webhook.arrivals


def test_a_failed_hook_ends_the_install_with_its_reason(world):
    world.set_admin_password("wrong")
    result = world.try_helm("install")
    log = world.namespace.failed_hook_log(result, "pgoutbox-init")
    assert "password authentication failed" in log, log
    # The Job has given up by itself, so Helm has not waited for its timeout.
    conditions = world.namespace.get("job", "pgoutbox-init")["status"]["conditions"]
    assert conditions[0]["reason"] == "BackoffLimitExceeded"


def test_helm_prints_the_log_of_a_hook_that_asks_for_it(world):
    world.set_admin_password("wrong")
    annotations = {"helm.sh/hook-output-log-policy": "hook-failed"}
    init = {"enabled": True, "args": AS_ADMIN, "annotations": annotations}
    result = world.try_helm("install", init=init)
    assert result.returncode and "password authentication failed" in result.stdout, result.stdout


def test_the_notes_show_the_log_of_every_relay(world):
    notes = world.helm("install")
    world.traffic.start()
    pods = world.verify()
    logs = world.shell.run(*bash(re.search(r"kubectl logs -l .*", notes)[0]))
    assert all(pod.name in logs for pod in pods), logs


def test_a_hook_runs_under_a_quota_with_its_own_account(world):
    quota = "--hard=requests.cpu=4,requests.memory=4Gi,limits.memory=8Gi"
    world.namespace.kubectl("create", "quota", "team", quota)
    world.install(serviceAccount={"create": True})
    pod = world.namespace.get("job", "pgoutbox-init")["spec"]["template"]["spec"]
    assert pod["serviceAccountName"] == "pgoutbox-init"


def test_an_uninstall_keeps_the_slot_for_the_next_install(world):
    world.install()
    world.shell.run("helm", "uninstall", "pgoutbox")
    wait_until("the pods are gone", lambda: not world.namespace.pods())
    assert "slot" in world.postgres.relay_objects()

    # The next install has to adopt the Secret that the uninstall has kept.
    (secret,) = world.namespace.config_secrets()
    world.helm("install")
    world.verify()
    assert world.namespace.config_secrets() == {secret}
