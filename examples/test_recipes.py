"""Runs each recipe on its framework. `make test-frameworks` runs this in a copy of the folder."""

import json
import os
import shutil
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

import psycopg
import pytest

ROOT = Path(__file__).parent
SOURCE = "http: off\nsource: {postgres: {url: '${env:DATABASE_URL}', slot: shop, mode: %s}}\n"
STDOUT = "sinks: {stdout: {stdout: {}}}\n"
SPRING = "java -XX:TieredStopAtLevel=1 -jar target/shop-1.jar"
# The recipe's model is unmanaged, so the first two operations only put Django in charge of it.
DJANGO_RENAME = """
from django.db import migrations, models

class Migration(migrations.Migration):
    dependencies = [("store", "0002_outbox")]
    operations = [
        migrations.AddField("OutboxEvent", "aggregate_id", models.TextField()),
        migrations.AlterModelOptions("OutboxEvent", {}),
        migrations.RenameField("OutboxEvent", "aggregate_id", "order_id"),
    ]
"""


def run(command):
    result = subprocess.run(command, shell=True, text=True, capture_output=True, timeout=300)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@contextmanager
def background(command):
    line = ["timeout", "120", *command.split()]
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout
        finally:
            process.terminate()
            process.communicate()


def query(sql):
    with psycopg.connect() as connection:
        cursor = connection.execute(sql)
        return cursor.description and cursor.fetchall()


@pytest.fixture(params=["wal", "table"])
def project(request, monkeypatch, tmp_path):
    """Creates a database, and returns a function that enters a recipe's folder."""
    url, config = urlsplit(os.environ["POSTGRES_URL"]), tmp_path / "pgoutbox.yaml"
    for name, value in {
        "DATABASE_URL": url._replace(path="shop").geturl(),
        "PGHOST": url.hostname,
        "PGPORT": url.port,
        "PGUSER": url.username,
        "PGPASSWORD": url.password,
        "PGDATABASE": "shop",
        "PGOUTBOX_CONFIG": config,
        "DJANGO_SETTINGS_MODULE": "store.settings",
    }.items():
        monkeypatch.setenv(name, str(value))

    def enter(folder, sinks=None):
        monkeypatch.chdir(ROOT / folder)
        config.write_text(SOURCE % request.param + (Path(sinks).read_text() if sinks else STDOUT))

    with psycopg.connect(url.geturl(), autocommit=True) as admin:
        admin.execute("CREATE DATABASE shop")
        yield enter
        admin.execute("DROP DATABASE shop")


@pytest.fixture
def sqs(monkeypatch):
    """Runs ElasticMQ on loopback with the queue `orders.fifo`, and points AWS's clients at it."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    for name in [it for it in os.environ if it.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in {
        "AWS_ENDPOINT_URL": url,
        "SPRING_CLOUD_AWS_ENDPOINT": url,
        "AWS_ACCESS_KEY_ID": "dummy",
        "AWS_SECRET_ACCESS_KEY": "dummy",
        # The relay derives no public endpoint from this region, so even a bug cannot reach AWS.
        "AWS_REGION": "no_such_region",
        "SPRING_CLOUD_AWS_REGION_STATIC": "elasticmq",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
    }.items():
        monkeypatch.setenv(name, value)

    server = (
        "java -XX:TieredStopAtLevel=1 -Xmx256m -Drest-stats.enabled=false "
        f"-Drest-sqs.bind-hostname=127.0.0.1 -Drest-sqs.bind-port={port} "
        f"-Dnode-address.host=127.0.0.1 -Dnode-address.port={port} "
        f"-cp {os.environ['ELASTICMQ_LIBS']}/* org.elasticmq.server.Main"
    )
    create = b"Action=CreateQueue&QueueName=orders.fifo"
    create += b"&Attribute.1.Name=FifoQueue&Attribute.1.Value=true"
    with subprocess.Popen(server.split()) as process:
        try:
            deadline = time.monotonic() + 120
            while not accepts_connections(port):
                assert time.monotonic() < deadline, "ElasticMQ does not accept connections"
                assert process.poll() is None, "ElasticMQ has stopped"
                time.sleep(0.1)
            build_opener(ProxyHandler({})).open(url, create).close()
            yield
        finally:
            process.kill()


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        return reserved.getsockname()[1]


def accepts_connections(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def check_write(write):
    """An order is rolled back with its event, or is delivered. Returns the event's ID."""
    run("pgoutbox init --existing send")
    query("ALTER TABLE outbox ADD CONSTRAINT rejects_all CHECK (false)")
    with pytest.raises(AssertionError, match="rejects_all"):
        run(write)
    query("ALTER TABLE outbox DROP CONSTRAINT rejects_all")
    with background("pgoutbox run"):
        run(write)
        run("pgoutbox wait --timeout 60s")
    [(event, key, payload)] = query("SELECT id, aggregate_id::int, payload FROM outbox")
    assert (query("SELECT id FROM orders"), payload) == ([(key,)], {"cents": 4200})
    assert "delivered to" in run(f"pgoutbox trace {event}")
    return event


def check_consumer(command, event):
    with background(command) as lines:
        assert f"received {event}: 4200 cents\n" in lines


def test_jpa_with_flyway_and_spring_kafka(project):
    project("spring", "relay.yaml")
    run("pgoutbox init --print --migration > src/main/resources/db/migration/V2__outbox.sql")
    run(f"mvn -q -B package && {SPRING}")
    # Flyway and Hibernate validate the schema at every start.
    event = check_write(f"{SPRING} 4200")
    check_consumer(f"env SPRING_PROFILES_ACTIVE=billing {SPRING}", event)


def test_spring_cloud_aws_discards_a_duplicate(project, sqs):
    project("spring-sqs", "relay.yaml")
    # `resend` contacts the relay's HTTP endpoint.
    config = Path(os.environ["PGOUTBOX_CONFIG"])
    http = f"http: {{listen: '127.0.0.1:{free_port()}'}}"
    config.write_text(config.read_text().replace("http: off", http))
    run("mvn -q -B package")
    query(run("pgoutbox init --print --migration"))
    run("pgoutbox init --existing send && pgoutbox init --inbox")
    [(event,)] = query(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) "
        "VALUES ('order', '1', 'OrderPlaced', jsonb_build_object('cents', 4200)) RETURNING id"
    )
    with background("pgoutbox run"):
        run("pgoutbox wait --timeout 60s")
        # SQS does not discard a resent event, so the consumer gets it twice.
        run("pgoutbox resend --all --yes")

    with background("java -XX:TieredStopAtLevel=1 -jar target/billing-1.jar") as lines:
        assert f"received {event}: 4200 cents\n" in lines
        assert f"duplicate {event}\n" in lines


def test_django(project):
    project("django")
    run("pgoutbox init --print --migration > store/migrations/outbox.sql")
    run("python -m django test && python -m django migrate")
    assert query("SELECT slot_name FROM pg_replication_slots") == []
    check_write("python -m django shell -c 'from store.models import *; place_order(4200)'")
    assert "No changes detected" in run("python -m django makemigrations --check")


def test_django_renames_the_key_column_under_traffic(project, monkeypatch, tmp_path):
    project("django")
    monkeypatch.chdir(shutil.copytree(".", tmp_path / "project"))
    run("pgoutbox init --print --migration > store/migrations/outbox.sql")
    run("python -m django migrate && pgoutbox init --existing send")
    Path("store/migrations/0003_rename.py").write_text(DJANGO_RENAME)
    # A view keeps its column names, so the writer works on both sides of the migration.
    query("CREATE VIEW writer AS SELECT * FROM outbox")
    written, delivered = {}, {}

    def write():
        key = str(len(written) % 3)
        [(event,)] = query(
            "INSERT INTO writer (id, aggregate_type, aggregate_id, event_type, payload) "
            f"VALUES (gen_random_uuid(), 'order', '{key}', 'OrderPlaced', '{{}}') RETURNING id"
        )
        written[str(event)] = key

    def read_deliveries(lines):
        while len(delivered) < len(written):
            line = lines.readline()
            assert line, "the relay has stopped before delivering every event"
            record = json.loads(line)
            assert record["aggregate_id"] == written[record["id"]]
            delivered.setdefault(record["id"], record["aggregate_id"])

    with background("pgoutbox run") as lines, ThreadPoolExecutor() as executor:
        write()
        read_deliveries(lines)
        migration = executor.submit(run, "python -m django migrate")
        while not migration.done():
            write()
        migration.result()
        for _ in range(6):
            write()
        read_deliveries(lines)

    assert dict(query("SELECT id::text, order_id FROM outbox")) == written
    # The sort is stable, so this compares the order of first deliveries within each key.
    assert sorted(delivered, key=delivered.get) == sorted(written, key=written.get)


def test_typeorm_and_nestjs(project):
    project("node", "nestjs/relay.yaml")
    run("pgoutbox init --print --migration > typeorm/outbox.sql")
    run("npx typeorm migration:run -d dist/typeorm/source.js")
    event = check_write("node dist/typeorm/main.js 4200")
    assert "up to date" in run("npx typeorm schema:log -d dist/typeorm/source.js")
    check_consumer("node dist/nestjs/main.js", event)


def test_drizzle(project):
    project("node")
    run("npx drizzle-kit generate && npx drizzle-kit migrate")
    check_write("node dist/drizzle/main.js 4200")
    assert "No changes detected" in run("npx drizzle-kit push --verbose")
