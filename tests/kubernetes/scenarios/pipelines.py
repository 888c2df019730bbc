"""A tool installs the chart with the manual's values, and nobody watches."""

from support import argo_cd
from support.network import unreachable_url
from support.postgres import ADMIN_PASSWORD
from support.shell import wait_until
from support.world import ADMIN_HOOK, AS_ADMIN

# If a first install fails, these flags make Helm uninstall it.
PIPELINE_FLAGS = ["--install", "--rollback-on-failure"]


def test_a_failed_install_keeps_the_slot_that_it_has_found(world):
    world.install()
    world.traffic.stop()
    world.traffic.verify()
    world.shell.run("helm", "uninstall", "pgoutbox", "--wait")

    init = {"enabled": True, "args": ["--existing", "skip", *AS_ADMIN]}
    mistyped = world.config(url=unreachable_url())
    result = world.try_helm("upgrade", *PIPELINE_FLAGS, "--timeout=60s", config=mistyped, init=init)
    assert result.returncode and "has been uninstalled" in result.stdout, result.stdout

    # With a new slot, `init` would skip these events.
    world.traffic.start()
    world.traffic.wait_for_new_events()
    world.helm("upgrade", *PIPELINE_FLAGS, init=init)
    world.verify(may_repeat=True)


def test_a_failed_install_does_not_block_the_next(world):
    world.set_admin_password("wrong")
    result = world.try_helm("upgrade", *PIPELINE_FLAGS)
    log = world.namespace.failed_hook_log(result, "pgoutbox-init")
    assert "password authentication failed" in log, log

    world.set_admin_password(ADMIN_PASSWORD)
    world.helm("upgrade", *PIPELINE_FLAGS)
    world.traffic.start()
    world.verify()


def test_applying_the_rendered_chart_keeps_the_slot(world):
    def apply(**changes):
        # kubectl makes ordinary Jobs of the hooks. Those of an earlier day have expired.
        world.namespace.kubectl("delete", "jobs", "--all")
        objects = world.render(world.values(**changes))
        world.namespace.apply(objects)
        world.namespace.wait_for_jobs(objects)

    apply()
    world.traffic.start()
    world.verify(may_repeat=True)
    world.traffic.stop()
    world.traffic.verify()

    apply(replicas=0)
    wait_until("the pods are gone", lambda: not world.namespace.pods())
    assert "slot" in world.postgres.relay_objects()

    # With a new slot, `init` would send every row again.
    world.traffic.start()
    apply()
    world.verify()


def test_argo_cd_installs_shards_at_the_first_sync(world):
    objects = world.render(world.values(shards=2, reshard=ADMIN_HOOK))
    argo_cd.sync(world.namespace, objects)
    world.traffic.start()
    names = {pod.name for pod in world.verify(pairs=2)}

    argo_cd.sync(world.namespace, objects)
    assert {pod.name for pod in world.verify(pairs=2)} == names
