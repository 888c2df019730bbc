"""A bad configuration must not reach the pods that work."""

from support import argo_cd
from support.network import cut_off, http_get, unreachable_url
from support.pages import Page, bash
from support.shell import wait_until
from support.webhook import Webhook

NO_HOOK = {"enabled": False}


def fail_upgrade(world, config):
    """Upgrades to a configuration whose pod never becomes ready, and returns that pod."""
    old_names = {pod.name for pod in world.namespace.pods()}
    assert world.try_helm("upgrade", "--timeout=30s", config=config, init=NO_HOOK).returncode

    def new_pods():
        return [pod for pod in world.namespace.pods() if pod.name not in old_names]

    return wait_until("the new pod exists", new_pods)[0]


def test_the_old_pods_keep_their_file_and_follow_their_secret(world):
    http = {"token": "${file:token}"}
    world.set_files("--from-literal=token=first-token")
    old_pods = world.install(config=world.config(http=http))
    fail_upgrade(world, world.config(http=http, no_such_setting=1))

    # The kubelet updates all files of a pod together, and the relay then reloads its configuration.
    world.set_files("--from-literal=token=second-token")
    for pod in old_pods:

        def accepts(token, pod=pod):
            return http_get(f"{pod.url}/parked/keys", authorization=f"Bearer {token}")[0] == 200

        wait_until("the pod accepts the new token", lambda: accepts("second-token"))
        assert not accepts("first-token")
        world.namespace.pgoutbox(pod, "config", "validate")


def test_the_old_pods_restart_and_the_release_rolls_back(world):
    old_pods = world.install()
    fail_upgrade(world, world.config(no_such_setting=1))
    secrets = world.namespace.config_secrets()
    assert len(secrets) == 2, secrets

    # The manual's cleanup must not take the Secret of the old pods.
    (cleanup,) = Page("kubernetes.md", {}).blocks("Removing old configurations")
    assert world.shell.attempt(*bash(cleanup)).returncode
    assert world.namespace.config_secrets() == secrets

    assert_old_pods_restart(world, old_pods)
    world.shell.run("helm", "rollback", "pgoutbox", "--wait")
    world.verify(may_repeat=True)


def test_the_old_pods_restart_after_argo_cd_has_pruned(world):
    working = world.render(world.values())
    argo_cd.sync(world.namespace, working)
    world.traffic.start()
    old_pods = world.verify()

    invalid = world.render(world.values(config=world.config(no_such_setting=1), init=NO_HOOK))
    argo_cd.sync(world.namespace, invalid)
    argo_cd.prune(world.namespace, working, invalid)
    assert_old_pods_restart(world, old_pods)

    argo_cd.sync(world.namespace, working)
    world.verify(may_repeat=True)


def assert_old_pods_restart(world, old_pods):
    """The new pod cannot start, so only the old revision's pods can deliver the events."""
    for pod in old_pods:
        world.namespace.kill(pod)
    world.traffic.verify(may_repeat=True)

    # Unlike a restarted container, a new pod has to mount the Secret again.
    world.namespace.kubectl("delete", "pod", *[pod.name for pod in old_pods])
    world.traffic.verify(may_repeat=True)


def test_a_rollout_that_never_becomes_ready_is_rolled_back(world):
    names = {pod.name for pod in world.install()}
    mistyped = world.config(url=unreachable_url())
    flags = ["--rollback-on-failure", "--timeout=60s"]
    result = world.try_helm("upgrade", *flags, config=mistyped, init=NO_HOOK)
    assert result.returncode and "has been rolled back" in result.stdout, result.stdout
    assert {pod.name for pod in world.verify()} == names


def test_an_invalid_configuration_is_rolled_back(world):
    names = {pod.name for pod in world.install()}
    invalid = world.config(no_such_setting=1)
    result = world.try_helm("upgrade", "--rollback-on-failure", config=invalid)
    log = world.namespace.failed_hook_log(result, "pgoutbox-init")
    assert "no_such_setting" in log, log
    assert {pod.name for pod in world.verify()} == names


def test_a_stuck_pod_leaves_the_slot_to_the_good_ones(world):
    partner = world.start(Webhook())
    good_pods = world.install(config=world.config(partner=partner))
    stuck = fail_upgrade(world, world.config(url=unreachable_url(), partner=partner))
    assert world.namespace.wait_for_pod("blocked").name == stuck.name

    # Only the stuck pod can connect at first, so it would win a race for the slot.
    with cut_off(world.shell, good_pods):
        world.postgres.stop("immediate")
        world.postgres.start()
        address = f"SELECT 1 FROM pg_stat_activity WHERE client_addr = '{stuck.address}'"
        wait_until("the stuck pod has connected", lambda: world.postgres.sql(address))
        world.traffic.wait_for_new_events()
    world.traffic.verify(may_repeat=True)

    pods = {pod.name: pod for pod in world.namespace.pods()}
    assert not pods[stuck.name].is_ready
    assert all(not pods[pod.name].is_leaving for pod in good_pods)
