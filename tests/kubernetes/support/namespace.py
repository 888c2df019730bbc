"""A scenario's Kubernetes namespace, and the relays' pods in it."""

import json
import os
import shutil
from dataclasses import dataclass

import yaml
from support.network import http_get
from support.shell import wait_until

RELAYS = "app.kubernetes.io/name=pgoutbox"
TASKS = ["ctr", "--namespace", "k8s.io", "tasks"]


@dataclass
class Pod:
    name: str
    address: str
    url: str
    # The relay's own state, "fleet" for a directory of relays, or "down" if it does not answer.
    state: str
    # The entries of a directory's relays in `/status`, by name.
    relays: dict
    is_ready: bool
    is_leaving: bool
    restarts: int
    container_id: str

    @classmethod
    def from_object(cls, item):
        container = (item["status"].get("containerStatuses") or [{}])[0]
        address = item["status"].get("podIP")
        url = f"http://{address}:{item['spec']['containers'][0]['ports'][0]['containerPort']}"
        is_running = address and "running" in container.get("state", {})
        code, body = http_get(f"{url}/status") if is_running else (0, "")
        status = json.loads(body) if code == 200 else {"state": "down"}
        is_fleet = status.get("fleet", False)
        return cls(
            name=item["metadata"]["name"],
            address=address,
            url=url,
            state="fleet" if is_fleet else status["state"],
            relays={relay["name"]: relay for relay in status["relays"]} if is_fleet else {},
            is_ready=container.get("ready", False),
            is_leaving="deletionTimestamp" in item["metadata"],
            restarts=container.get("restartCount", 0),
            container_id=container.get("containerID", "").split("/")[-1],
        )


class Namespace:
    """It enforces the Pod Security level `restricted`, and is the shell's default namespace."""

    def __init__(self, shell, name):
        self.shell = shell
        self.name = name

    def create(self):
        environment = self.shell.environment
        kubeconfig = self.shell.folder / "kubeconfig"
        environment["KUBECONFIG"] = str(shutil.copy(environment["KUBECONFIG"], kubeconfig))
        self.kubectl("config", "set-context", "--current", "--namespace", self.name)
        self.kubectl("create", "namespace", self.name)
        level = "pod-security.kubernetes.io/enforce=restricted"
        self.kubectl("label", "namespace", self.name, level)

    def delete(self):
        self.kubectl("delete", "namespace", self.name, "--wait=false")

    def kubectl(self, *arguments, **options):
        return self.shell.run("kubectl", *arguments, **options)

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "-o", "json", quiet=True))

    def set_secret(self, name, *sources):
        create = ["create", "secret", "generic", name, *sources, "--dry-run=client", "-o", "json"]
        self.kubectl("apply", "--server-side", "-f", "-", input=self.kubectl(*create, quiet=True))

    def apply(self, objects):
        self.kubectl("apply", "-f", "-", input=yaml.safe_dump_all(objects))

    def remove(self, objects):
        if objects:
            self.kubectl(
                "delete", "--ignore-not-found", "-f", "-", input=yaml.safe_dump_all(objects)
            )

    def take_secrets(self):
        """Deletes the Secrets, and returns them as objects that a release can install."""
        secrets = [
            {
                "apiVersion": "v1",
                "kind": "Secret",
                "metadata": {"name": item["metadata"]["name"]},
                "data": item["data"],
            }
            for item in self.get("secrets")["items"]
        ]
        self.remove(secrets)
        return secrets

    def wait_for_jobs(self, objects):
        """Waits until each Job among the objects has ended, and asserts that it has succeeded."""
        for name in [item["metadata"]["name"] for item in objects if item["kind"] == "Job"]:

            def conditions(name=name):
                return self.get("job", name)["status"].get("conditions")

            outcome = wait_until(f"{name} has ended", conditions)[0]["type"]
            assert outcome in ("SuccessCriteriaMet", "Complete"), self.kubectl(
                "logs", f"job/{name}"
            )

    def failed_hook_log(self, result, job):
        """Returns the log of the Job that a failed Helm command names, as the manual reads it."""
        assert result.returncode and job in result.stdout, result.stdout
        return self.kubectl("logs", f"job/{job}")

    def pods(self):
        return [Pod.from_object(item) for item in self.get("pods", "-l", RELAYS)["items"]]

    def wait_for_pod(self, state):
        def find():
            return [pod for pod in self.pods() if pod.state == state and not pod.is_leaving]

        return wait_until(f"a pod is {state}", find)[0]

    def settle(self, pairs=1):
        """Returns the pods once they are all in ready pairs of an active one and a standby."""

        def settled_pods():
            pods = self.pods()
            states = sorted(pod.state for pod in pods)
            is_steady = all(pod.is_ready and not pod.is_leaving for pod in pods)
            return is_steady and states == ["standby"] * pairs + ["streaming"] * pairs and pods

        return wait_until("the pods have settled", settled_pods)

    def pgoutbox(self, pod, *arguments):
        return self.kubectl("exec", pod.name, "--", "pgoutbox", *arguments)

    def config_secrets(self):
        """Returns the names of the Secrets in which the release keeps its configurations."""
        secrets = self.get("secrets", "-l", "pgoutbox/config-of=pgoutbox")["items"]
        return {secret["metadata"]["name"] for secret in secrets}

    def kill(self, pod):
        """Kills a pod's process, and waits until the kubelet has restarted it."""
        self._on_node(*TASKS, "kill", "--signal", "KILL", pod.container_id)

        def has_restarted():
            return any(it.name == pod.name and it.restarts > pod.restarts for it in self.pods())

        wait_until("the pod has restarted", has_restarted)

    def curl_from(self, pod, *arguments):
        """Sends a request from a pod's network, and returns the status and the body. The image has
        no HTTP client, so this uses the node's."""
        tasks = [line.split() for line in self._on_node(*TASKS, "list").splitlines()]
        (pid,) = [task[1] for task in tasks if task[0] == pod.container_id]
        curl = ["curl", "--silent", "--max-time", "10", "--write-out", "\n%{http_code}"]
        output = self._on_node("nsenter", "--target", pid, "--net", *curl, *arguments)
        body, _, status = output.rpartition("\n")
        return int(status), body

    def evict(self, pod):
        """Asks as `kubectl drain` does, and returns whether the disruption budget agrees."""
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        path = f"/api/v1/namespaces/{self.name}/pods/{pod.name}/eviction"
        request = ["kubectl", "create", "--raw", path, "-f", "-"]
        result = self.shell.attempt(*request, input=json.dumps(body))
        assert result.returncode == 0 or "disruption budget" in result.stdout, result.stdout
        return result.returncode == 0

    def log_state(self):
        self.shell.attempt("kubectl", "get", "pods,jobs,events")
        for item in self.get("pods")["items"]:
            self.shell.attempt("kubectl", "logs", item["metadata"]["name"], "--tail=40")

    def _on_node(self, *command):
        return self.shell.run(*os.environ["NODE_EXEC"].split(), *command)
