"""Replays the steps of an Argo CD sync with kubectl. Argo CD itself does not run.

Argo CD renders a chart with `helm template`, so it cannot tell an install from an upgrade. It runs
the hooks for both before every sync, unless its own annotation moves them into the sync.
"""

from itertools import groupby

PRE_SYNC, SYNC = 0, 1


def sync(namespace, objects):
    """Applies the objects wave by wave, and asserts that each wave's Jobs succeed."""
    synced = sorted(objects, key=_step)
    for _, members in groupby(synced, key=_step):
        wave = list(members)
        namespace.remove([item for item in wave if _has_policy(item, "before-hook-creation")])
        namespace.apply(wave)
        namespace.wait_for_jobs(wave)
    namespace.remove([item for item in synced if _has_policy(item, "hook-succeeded")])


def prune(namespace, previous, objects):
    """Deletes the objects that only the previous sync had. It does not wait for a rollout."""
    wanted = {_identity(item) for item in objects}
    for item in previous:
        is_hook = bool(_annotation(item, "helm.sh/hook"))
        is_kept = "Prune=false" in _annotation(item, "argocd.argoproj.io/sync-options").split(",")
        if _identity(item) not in wanted and not is_hook and not is_kept:
            namespace.remove([item])


def _identity(item):
    return item["kind"], item["metadata"]["name"]


def _step(item):
    weight = _annotation(item, "helm.sh/hook-weight") or "0"
    wave = _annotation(item, "argocd.argoproj.io/sync-wave") or weight
    return _phase(item), int(wave)


def _phase(item):
    is_hook = bool(_annotation(item, "helm.sh/hook"))
    if not is_hook or _annotation(item, "argocd.argoproj.io/hook") == "Sync":
        return SYNC
    return PRE_SYNC


def _has_policy(item, policy):
    return policy in _annotation(item, "helm.sh/hook-delete-policy").split(",")


def _annotation(item, name):
    return (item["metadata"].get("annotations") or {}).get(name, "")
