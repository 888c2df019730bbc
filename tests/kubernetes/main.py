"""Runs the scenarios in the cluster that dev/test-kubernetes has started.

A scenario is a function in `scenarios/` that takes a `World` and asserts. Its arguments select the
scenarios whose names contain them. Most of a scenario is waiting, so several run at once.
"""

import importlib
import inspect
import os
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# The modules with the longest scenarios come first, so that those do not run alone at the end.
MODULES = [
    "manual",
    "parent_chart",
    "fleet",
    "pipelines",
    "previous_release",
    "failed_upgrades",
    "outages",
    "operation",
    "access",
    "credentials",
    "hooks",
]


def main():
    # Only the drivers set this variable, and they pass no kubeconfig but that of their cluster.
    if "NODE_ADDRESS" not in os.environ:
        sys.exit("this test changes its cluster, so run it only with `make test-kubernetes`")

    words = sys.argv[1:] or [""]
    selected = [it for it in all_scenarios() if any(word in name_of(it) for word in words)]
    if not selected:
        sys.exit("no scenario matches; they are:\n" + "\n".join(map(name_of, all_scenarios())))

    with ThreadPoolExecutor(int(os.environ["JOBS"])) as pool:
        results = list(pool.map(run_scenario, selected))
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    sys.exit(0 if all(results) else 1)


def all_scenarios():
    for name in MODULES:
        module = importlib.import_module(f"scenarios.{name}")
        for function_name, function in vars(module).items():
            if function_name.startswith("test_") and inspect.isfunction(function):
                yield function


def name_of(scenario):
    module = scenario.__module__.removeprefix("scenarios.")
    return f"{module}.{scenario.__name__.removeprefix('test_')}"


def run_scenario(scenario):
    """Returns whether the scenario has passed. Its log has every command and its output."""
    from support.world import World

    name = name_of(scenario)
    log_path = Path(os.environ["LOGS"]) / f"{name}.log"
    started = time.monotonic()
    with log_path.open("w", buffering=1) as log:
        try:
            with World(log) as world:
                scenario(world)
        except Exception:
            failure = traceback.format_exc()
            log.write(failure)
            print(f"FAILED {name}; see {log_path}\n{failure}", flush=True)
            return False
    print(f"ok     {name} ({time.monotonic() - started:.0f} s)", flush=True)
    return True


if __name__ == "__main__":
    main()
