"""Gives each scenario a namespace, a database, a consumer and a writer of its own."""

import contextlib
import json
import os
import tempfile
import uuid
from pathlib import Path

import yaml
from support.images import image_values
from support.namespace import Namespace
from support.pages import REPOSITORY, Page
from support.postgres import ADMIN_PASSWORD, RELAY_PASSWORD, Postgres
from support.shell import Shell
from support.traffic import Traffic
from support.webhook import Webhook

CHART = REPOSITORY / "deploy/helm/pgoutbox"
MANUAL_VALUES = yaml.safe_load(Page("kubernetes.md", {}).blocks("Install")[1])
AS_ADMIN = ["--url", "$(ADMIN_URL)"]
# As the value `reshard`, this turns that hook on.
ADMIN_HOOK = {"enabled": True, "args": AS_ADMIN}


class World:
    """The release is named `pgoutbox`. `exits` stops whatever a scenario adds."""

    def __init__(self, log):
        self.log = log
        self.exits = contextlib.ExitStack()

    def __enter__(self):
        with self.exits:
            self.folder = Path(self.exits.enter_context(tempfile.TemporaryDirectory()))
            self.shell = Shell(self.log, self.folder, dict(os.environ))
            self.namespace = Namespace(self.shell, f"test-{uuid.uuid4().hex[:8]}")
            self.namespace.create()
            self.exits.callback(self.namespace.delete)
            self.postgres = Postgres(self.shell)
            self.exits.callback(self.postgres.stop, "immediate")
            self.postgres.create()
            self.webhook = self.start(Webhook())
            self.traffic = self.add_traffic(self.webhook)
            self.set_files()
            self.set_admin_password(ADMIN_PASSWORD)
            # The setup has succeeded, so the cleanup is left to `__exit__`.
            self.exits = self.exits.pop_all()
        return self

    def __exit__(self, failure, *_):
        with self.exits:
            if failure:
                self.namespace.log_state()

    def start(self, server):
        self.exits.callback(server.stop)
        server.start()
        return server

    def add_postgres(self):
        """Starts a second server. The pods' `ca.pem` then has the CAs of both."""
        folder = Path(self.exits.enter_context(tempfile.TemporaryDirectory()))
        postgres = Postgres(Shell(self.log, folder, self.shell.environment))
        self.exits.callback(postgres.stop, "immediate")
        postgres.create()
        with (self.folder / "ca.pem").open("a") as bundle:
            bundle.write((folder / "ca.pem").read_text())
        self.set_files()
        return postgres

    def add_traffic(self, consumer, database="shop", postgres=None):
        traffic = Traffic(postgres or self.postgres, consumer, database)
        self.exits.callback(traffic.stop)
        return traffic

    def set_files(self, *more_sources, password=RELAY_PASSWORD):
        sources = [f"--from-literal=password={password}", "--from-file=ca.pem", *more_sources]
        self.namespace.set_secret("pgoutbox", *sources)

    def set_admin_password(self, password):
        url = self.postgres.url(f"postgres:{password}")
        self.namespace.set_secret("pgoutbox-admin", f"--from-literal=ADMIN_URL={url}")

    def config(self, url=None, partner=None, name="shop", **settings):
        """Returns a configuration that sends the events of the database `name` to the webhook, or
        to `url`. A `partner` is a second webhook, to which no event is routed."""
        source = {
            "url": self.postgres.url("relay", name),
            "password": "${file:password}",
            "slot": name,
        }
        sinks = {"events": {"http": {"url": url or self.webhook.url}}}
        routes = [{"sink": "events"}]
        if partner:
            sinks["partner"] = {"http": {"url": partner.url}}
            routes.insert(0, {"match": {"aggregate_type": "partner"}, "sink": "partner"})
        required = {"name": name, "source": {"postgres": source}, "sinks": sinks, "routes": routes}
        return {**required, **settings}

    def values(self, **changes):
        """Returns the values of the manual, with changes. A change to None removes a value."""
        values = {
            **MANUAL_VALUES,
            "config": self.config(),
            "image": image_values(),
            # With the chart's own request, the pods of all scenarios would not fit on two cores.
            "resources": {"requests": {"cpu": "10m"}},
            **changes,
        }
        return {key: value for key, value in values.items() if value is not None}

    def render(self, values):
        """Returns the objects that `helm template` makes of these values."""
        command = ["helm", "template", "pgoutbox", CHART, "-f", "-"]
        manifest = self.shell.run(*command, input=json.dumps(values), quiet=True)
        return [item for item in yaml.safe_load_all(manifest) if item]

    def try_helm(self, verb, *flags, chart=CHART, **changes):
        """Runs `helm install` or `helm upgrade`, whether or not it succeeds."""
        (self.folder / "values.json").write_text(json.dumps(self.values(**changes)))
        command = ["helm", verb, "pgoutbox", chart, "-f", "values.json", "--wait", *flags]
        return self.shell.attempt(*command)

    def helm(self, verb, *flags, **changes):
        result = self.try_helm(verb, *flags, **changes)
        assert result.returncode == 0, result.stdout
        return result.stdout

    def install(self, **changes):
        """Installs the chart, starts the traffic, and returns the pods once events arrive."""
        self.helm("install", **changes)
        self.traffic.start()
        self.traffic.verify()
        return self.namespace.settle()

    def verify(self, may_repeat=False, pairs=1):
        """Asserts that the pods settle and deliver every event, and returns them."""
        pods = self.namespace.settle(pairs)
        self.traffic.verify(may_repeat)
        return pods
