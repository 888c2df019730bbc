"""A database and a relay for the whole test run. Requires POSTGRES_URL and KAFKA_BROKERS."""

import os
import socket
import subprocess
import sys
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
import pytest
from sqlalchemy import text

from shop.models import connect


class Relay:
    def __call__(self, *arguments):
        return subprocess.check_output(["pgoutbox", *arguments], text=True)

    def start(self):
        self.process = subprocess.Popen(["pgoutbox", "run"])

    def wait(self):
        """Returns once every committed event is delivered, and raises if one is parked."""
        self("wait", "--timeout", "60s")


@pytest.fixture(scope="session")
def database():
    name, server = f"shop_{uuid4().hex}", os.environ["POSTGRES_URL"]
    with socket.create_server(("127.0.0.1", 0)) as free:
        os.environ["RELAY_HTTP"] = f"127.0.0.1:{free.getsockname()[1]}"
    os.environ["DATABASE_URL"] = urlsplit(server)._replace(path=name).geturl()
    os.environ["ORDERS_TOPIC"] = os.environ["RELAY_SLOT"] = name
    with psycopg.connect(server, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
        subprocess.check_call([sys.executable, "-m", "alembic", "upgrade", "head"])
        engine = connect()
        yield engine
        engine.dispose()
        admin.execute(f"DROP DATABASE {name}")


@pytest.fixture(scope="session")
def running_relay(database):
    """Depends on `database`, so that the relay stops before the database is dropped."""
    relay = Relay()
    relay("init", "--existing", "send")
    relay("init", "--inbox")
    relay.start()
    yield relay
    relay.process.terminate()
    relay.process.wait()


@pytest.fixture
def relay(running_relay, database):
    """Skips the events that a test leaves parked, which would fail every later `wait`."""
    yield running_relay
    for _ in range(10):
        if subprocess.call(["pgoutbox", "wait", "--timeout", "60s"]) == 0:
            break
        running_relay("parked", "skip", "--all", "--reason", "test cleanup")
    with database.begin() as connection:
        connection.execute(text("TRUNCATE orders, invoices, outbox, pgoutbox.scheduled_outbox"))
