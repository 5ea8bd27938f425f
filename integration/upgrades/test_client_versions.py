"""The previous release's client works with this daemon, and this client with that release's daemon.

The tests run in order on one node, which is upgraded between them. They judge by the application's responses.
"""

import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from shoal_common.api.features import FEATURE_LEVEL
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import run
from testkit.inventory.command_tree import iter_commands
from testkit.releases import (
    PREVIOUS_RELEASE,
    extract_release,
    level,
)
from testkit.restic_repository import make_repository
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
COMPOSE_FILE = """
services:
  web:
    image: shoal-lab
    init: true
    command: sh -c 'echo started; exec httpd -f -h /www'
    environment: [NOT_IN_THE_SHELL]
    ports: ["8000:80"]
    volumes: [./site:/www/site:ro, data:/www/data]
    secrets: [{source: key, target: /www/key}]
volumes: {data: {}}
secrets: {key: {file: key}}
"""
STACK_FILE = "services: {job: {image: shoal-lab, init: true, command: sleep 1000}}"


class Site:
    """A node, a project's directory, and the client of each version."""

    def __init__(self, cluster, directory, old_source):
        self.node, self.visitor = cluster.daemons["m1"], cluster.client()
        self.directory = directory
        self.sources = {"old": old_source, "new": REPOSITORY}
        self.backup = ""

    def attempt(self, client, line):
        return subprocess.run(
            (sys.executable, "-P", "-m", "shoal.cli.main", "-H", self.node.url, *shlex.split(line)),
            cwd=self.directory,
            env={**os.environ, "PYTHONPATH": str(self.sources[client])},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )

    def run(self, client, line):
        done = self.attempt(client, line)
        assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
        return done.stdout

    def release(self, client, text):
        (self.directory / "site/page").write_text(text)
        (self.directory / "key").write_text(f"key {text}")
        self.run(client, "up -d")
        self.expect_release(text)

    def expect(self, path, text):
        command = self.visitor.command("curl", "-sS", "-m", "5", f"{self.node.address}:8000/{path}")
        wait_until(lambda: run(command) == text, what=f"/{path} is {text}", seconds=15)

    def expect_release(self, text):
        self.expect("site/page", text)
        self.expect("key", f"key {text}")

    def write(self, client, text):
        self.run(client, f"project exec -T web sh -c 'printf {text} >/www/data/book'")
        self.expect("data/book", text)


@pytest.fixture(scope="module")
def site(archive):
    with tempfile.TemporaryDirectory(prefix="cv-") as name:
        root = Path(name)
        source = extract_release(PREVIOUS_RELEASE, root / "old")
        (root / "shop/site").mkdir(parents=True)
        (root / "shop/compose.yaml").write_text(COMPOSE_FILE)
        (root / "shop/stack.yml").write_text(STACK_FILE)
        (root / "keys").write_text("RESTIC_PASSWORD=night\n")
        make_repository(root / "backups", "night")
        with Cluster("clients", root, source=source) as cluster:
            cluster.bring_up(managers=1, workers=0, archive=archive)
            site = Site(cluster, root / "shop", source)
            assert level(site.node) < FEATURE_LEVEL
            assert PREVIOUS_RELEASE in site.run("old", "--version")
            site.run("old", f"secret create keys {root / 'keys'}")
            site.run("old", f"swarm update --backup-repository {root / 'backups'} --backup-keys keys")
            site.release("old", "first")
            site.write("old", "first")
            site.run("old", "volume backup shop_data")
            (site.backup,) = site.run("old", "volume backups -q shop_data").split()
            yield site


def assert_unchanged_project_restarts_nothing(site):
    containers = site.node.running()
    for client in ("new", "old"):
        site.run(client, "up -d")
        assert site.node.running() == containers


def assert_lists_have_the_same_columns(site):
    lists = [path for path, _ in iter_commands() if path.endswith(" ls")]
    headers = {path: {name: site.attempt(name, path) for name in site.sources} for path in lists}
    compared = {path: done for path, done in headers.items() if done["old"].returncode == 0}
    assert len(compared) >= 10
    for path, done in compared.items():
        old, new = (done[name].stdout.partition("\n")[0].split() for name in ("old", "new"))
        assert (done["new"].returncode, new[: len(old)]) == (0, old), path


def work_for_a_day(site, client):
    site.release(client, "morning")
    site.release(client, "noon")
    assert "started" in site.run(client, "project logs web")
    assert "web" in site.run(client, "project ps")
    assert site.run(client, "project run --rm -T web cat /www/key") == "key noon"
    site.run(client, "stack rollback shop")
    site.expect_release("morning")

    site.write(client, "saved")
    site.run(client, "volume backup shop_data")
    site.write(client, "damaged")
    site.run(client, "volume restore --force shop_data")
    site.expect("data/book", "saved")

    site.run(client, "stack deploy --detach=false -c stack.yml tools")
    site.run(client, "service scale tools_job=2")
    site.run(client, "service update --env-add LEVEL=debug tools_job")
    assert site.run(client, "exec tools_job.2 sh -c 'echo $LEVEL'") == "debug\n"
    assert_lists_have_the_same_columns(site)
    site.run(client, "status")
    site.run(client, "stack rm --detach=false tools")

    site.run(client, "down")
    site.release(client, "evening")
    site.expect("data/book", "saved")
    assert_unchanged_project_restarts_nothing(site)


def test_this_client_works_with_the_previous_daemon(site):
    assert_unchanged_project_restarts_nothing(site)
    work_for_a_day(site, "new")
    site.release("old", "night")


def test_a_revision_and_a_backup_from_before_the_upgrade_are_restored(site):
    containers = site.node.running()
    site.node.stop()
    site.node.source = REPOSITORY
    site.node.start()
    wait_until(lambda: level(site.node) == FEATURE_LEVEL, what="the feature level has risen")
    assert_unchanged_project_restarts_nothing(site)
    assert site.node.running() == containers

    site.run("new", "rollback")
    site.expect_release("evening")
    site.run("new", f"volume restore --yes --backup {site.backup} shop_data")
    site.expect("data/book", "first")


def test_the_previous_client_works_with_this_daemon(site):
    work_for_a_day(site, "old")
