"""The job of docs/guides/test-migrations.md catches what only production's data shows, and harms nothing.

Each order sends a datagram and opens a connection to a server outside the cluster, as a mail would.
"""

import json
import os
import socket
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from integration.apps.rig import SHOAL, start_rig
from integration.apps.test_migrated_release import FILES
from integration.recovery.test_cluster_backups import attempt
from testkit.assertions import mentions
from testkit.guides import find_block
from testkit.registry import REGISTRY
from testkit.restic_repository import make_repository

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]

MAIL_PORT, ORDER = 2525, "b'placed'"
APPLICATION = {
    **FILES,
    "Dockerfile": FILES["Dockerfile"] + "WORKDIR /app\n",
    "settings.py": "import os\n"
    + FILES["settings.py"].replace('"PASSWORD": "test"', '"PASSWORD": os.environ["DB_PASSWORD"]'),
    "smoke.py": f"""
import contextlib, os, socket, urllib.request
print(urllib.request.urlopen("http://localhost:8000/").read())
with contextlib.suppress(OSError):
    socket.socket(type=socket.SOCK_DGRAM).sendto(b"mail", (os.environ["MAIL"], {MAIL_PORT}))
with contextlib.suppress(OSError):
    socket.create_connection((os.environ["MAIL"], {MAIL_PORT}), timeout=1)
""",
}
RELEASES = {
    "harmless": (
        'migrations.AddField("Order", "note", models.TextField(null=True))',
        "note = models.TextField(null=True)",
    ),
    "unique": (
        'migrations.AlterField("Order", "is_sent", models.BooleanField(default=False, unique=True))',
        "",
    ),
    "dropped": ('migrations.RemoveField("Order", "is_sent")', "del is_sent"),
}
"""The migration of each release, and the line that it adds to the model."""
MIGRATION = """
from django.db import migrations, models
class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [{}]
"""


def write_project(directory, mail_server):
    versions = {"live": APPLICATION}
    for tag, (operation, line) in RELEASES.items():
        versions[tag] = APPLICATION | {
            "shop/migrations/0002_change.py": MIGRATION.format(operation),
            "shop/models.py": f"{APPLICATION['shop/models.py']}    {line}\n",
        }
    for tag, files in versions.items():
        for name, text in files.items():
            (directory / tag / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / tag / name).write_text(text)
    db = {
        "image": f"{REGISTRY}/postgres:15",
        "environment": {"POSTGRES_PASSWORD": "${DB_PASSWORD}"},
        "volumes": ["data:/var/lib/postgresql/data"],
        "x-shoal": {"readiness": {"tcp": 5432}},
    }
    web = {
        "build": "./${TAG}",
        "command": "gunicorn --bind 0.0.0.0:8000 wsgi",
        "environment": {"DB_PASSWORD": "${DB_PASSWORD}", "MAIL": mail_server},
        "ports": ["8000:8000"],
        "depends_on": {"db": {"condition": "service_healthy"}},
        "pre_start": [{"command": "python -m django migrate"}],
        "x-shoal": {"readiness": {"tcp": 8000}},
    }
    project = {"name": "shop", "services": {"db": db, "web": web}, "volumes": {"data": {"name": "orders"}}}
    (directory / "compose.yaml").write_text(json.dumps(project))


class Site(SimpleNamespace):
    def shell(self, script, **variables):
        """Return the exit status and the output of a script that runs in the project's directory."""
        prelude = f'shoal() {{ {SHOAL} -H {self.manager.url} "$@"; }}\n'
        done = subprocess.run(
            self.manager.host.command("sh", "-c", prelude + script),
            cwd=self.directory,
            env={**os.environ, "DB_PASSWORD": "production", "TAG": "live", **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=900,
            check=False,
        )
        print(done.stdout)
        return done.returncode, done.stdout

    def inspect_production(self):
        query = "psql -U postgres -Atc 'table shop_order' -c 'select name from django_migrations'"
        tasks = [task["ID"] for service in ("shop_db", "shop_web") for task in self.manager.tasks(service)]
        return self.shell(f"shoal project exec -T db {query}"), tasks

    def hang_up(self):
        self.tcp.accept()[0].close()

    def count_mail(self):
        count = 0
        for receive in (partial(self.udp.recv, 100), self.hang_up):
            with suppress(BlockingIOError):
                while True:
                    receive()
                    count += 1
        return count

    def run_job(self, release, *, override=None):
        override = override or find_block("test-migrations.md", "egress: []").code
        (self.directory / "compose.test.yaml").write_text(override)
        job = find_block("test-migrations.md", "restore --from shop").code
        result = self.shell(job, LIVE="live", NEW=release, DB_PASSWORD="staging")
        assert (self.inspect_production(), self.count_mail()) == (self.production, 0)
        return result


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        name = stack.enter_context(tempfile.TemporaryDirectory(prefix="apps-", ignore_cleanup_errors=True))
        rig = stack.enter_context(start_rig("migrate", Path(name), ("django", "postgres"), workers=0))
        site = Site(manager=rig.manager, directory=tmp_path_factory.mktemp("shop"))
        with rig.outside.inside():
            site.tcp = stack.enter_context(socket.create_server((rig.outside.address, MAIL_PORT)))
            site.udp = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            site.udp.bind((rig.outside.address, MAIL_PORT))
        for server in (site.tcp, site.udp):
            server.setblocking(False)
        write_project(site.directory, rig.outside.address)
        order = "shoal project exec -T web python smoke.py"
        assert site.shell(f"shoal up -d && {order} && {order}")[0] == 0
        assert site.count_mail() == 4, "production reaches the server"
        make_repository(Path(name) / "repository", "night")
        (Path(name) / "keys").write_text("RESTIC_PASSWORD=night\n")
        files = ("--credentials", Path(name) / "keys", "--recovery-file", Path(name) / "recovery")
        attempt(site.manager, "cluster", "backup", "enable", Path(name) / "repository", *files, status=0)
        site.production = site.inspect_production()
        yield site


def test_harmless_migration_passes(site):
    status, output = site.run_job("harmless")
    assert (status, output.count(ORDER)) == (0, 2)
    assert mentions(output, "shop-test_data", "of orders")
    assert mentions(output, "passwords", "shop")


def test_migration_that_fails_only_on_the_real_rows_is_caught(site):
    status, output = site.run_job("unique")
    assert (bool(status), ORDER in output, "is duplicated" in output) == (True, False, True)


def test_dropped_column_is_caught_although_the_rollback_succeeds(site):
    status, output = site.run_job("dropped")
    assert (bool(status), output.count(ORDER), "HTTP Error 500" in output) == (True, 1, True)


def test_copy_that_keeps_the_name_of_the_volume_never_touches_it(site):
    override = find_block("test-migrations.md", "egress: []").code.partition("volumes:")[0]
    status, output = site.run_job("dropped", override=override)
    assert (bool(status), ORDER in output, "orders" in output) == (True, False, True)
