"""The examples in `--help` do what they say, in a project's directory.

They enable cluster backups and drain a node, so they have a node of their own instead of the shared cluster.
The tests run in order. Those of `cluster create` and `node add` need SSH servers, and are in
test_provision.py.
"""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from shoal.cli.framework.examples import NOTES
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.forked_cli import shoal
from testkit.images import busybox_archive
from testkit.inventory.examples import example
from testkit.pseudo_terminal import Terminal
from testkit.restic_repository import make_repository
from testkit.waits import wait_until

MISSING = [name for name in ("restic", "haproxy") if not shutil.which(name)]
pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.skipif(bool(MISSING), reason=f"needs {', '.join(MISSING)}"),
]
DOCKERFILE = """
FROM scratch
ADD root.tar /
COPY manage.py pg_dump /bin/
ENV PATH=/bin
WORKDIR /bin
"""
OVERRIDE = """
name: notes
x-base: &base {build: ., stop_grace_period: 0s, restart: always}
services:
  web:
    <<: *base
    command: [sh, -c, "echo $$VERSION | tee /tmp/index.html; exec httpd -f -p 8000 -h /tmp"]
    environment: {VERSION: %s}
    deploy: {update_config: {monitor: 100ms}}
    x-shoal: {drain_timeout: 0s}
  db: {<<: *base, command: [httpd, -f, -p, "5432", -h, /data], volumes: ["pgdata:/data"]}
volumes: {pgdata: {}}
"""
"""Completes the Compose file that `up --help` shows."""


class Notes:
    """The project's directory, and a shell in it."""

    def __init__(self, cluster, home):
        self.cluster, self.node = cluster, cluster.daemons["m1"]
        self.home, self.directory = home, home / "notes"
        self.env = {"HOME": str(home), "PATH": os.environ["PATH"], "SHOAL_HOST": self.node.url}
        self.directory.mkdir()
        shutil.copy(busybox_archive(home), self.directory / "root.tar")
        self.write("Dockerfile", DOCKERFILE)
        self.write("compose.yaml", NOTES["up"].partition("\n\n")[2])
        self.write("manage.py", '#!/bin/sh\necho "ran $1 for $VERSION"\n')
        self.write("pg_dump", "#!/bin/sh\ncat /data/index.html\n")

    def write(self, name, text):
        (self.directory / name).write_text(text)
        (self.directory / name).chmod(0o755)

    def edit(self, version):
        self.write("compose.override.yaml", OVERRIDE % version)

    def __call__(self, words, *, cwd=None, env=None):
        """Run a command that must succeed, and return its stdout. Expands ~ and redirections."""
        words = [word.replace("~", str(self.home)) for word in words]
        *arguments, operator, file = words if {"<", ">"} & {*words} else (*words, "", "")
        stdin = (self.directory / file).read_bytes() if operator == "<" else b""
        done = shoal(*arguments, stdin=stdin, env=env or self.env, cwd=cwd or self.directory)
        print(f"$ shoal {' '.join(words)}\n{(done.stdout + done.stderr).decode()}")
        assert done.returncode == 0
        if operator == ">":
            (self.directory / file).write_bytes(done.stdout)
        return done.stdout.decode()

    def start(self, words):
        """Start a command on a terminal, in the node's network namespace."""
        variables = (f"{name}={value}" for name, value in {**self.env, "PYTHONPATH": REPOSITORY}.items())
        command = ("env", "-i", *variables, sys.executable, "-m", "shoal.cli.main", *words)
        return Terminal(self.node.host.command(*command), cwd=self.directory)

    def fetch(self, url, *options):
        return self.node.host.run("curl", "-sSf", "-m", "10", *options, url).strip()

    def expect_visitors_get(self, version):
        url, host = f"http://{self.node.address}/", ("-H", "Host: app.example.org")
        wait_until(lambda: self.fetch(url, *host) == version, what=f"visitors get {version}")

    def store(self, text):
        self(["exec", "db", "sh", "-c", f"echo {text} >/data/index.html"])

    def read(self):
        return self(["exec", "db", "cat", "/data/index.html"]).strip()

    def list_tasks(self, service):
        return {task["ID"] for task in self.node.tasks(f"notes_{service}")}


@pytest.fixture(scope="module")
def notes():
    with tempfile.TemporaryDirectory(prefix="ex-") as name, Cluster("examples", Path(name)) as cluster:
        cluster.bring_up(managers=1, workers=0)
        (Path(name) / "home").mkdir()
        yield Notes(cluster, Path(name) / "home")


@pytest.fixture
def deployed(notes):
    """Deploy version 2, unless an earlier test has. `make soak` runs only some of the tests."""
    if not notes.node.get("/services"):
        notes.edit("v2")
        notes(example("up", 1))
        notes.expect_visitors_get("v2")


def test_deploy_and_roll_back(notes):
    notes.edit("v1")
    assert mentions(notes(example("up", 2)), "web", "db")
    assert notes.node.get("/services") == []
    notes(example("up", 1))
    notes.expect_visitors_get("v1")
    notes.edit("v2")
    notes(example("up", 3))
    notes.expect_visitors_get("v2")

    before = notes.list_tasks("web")
    assert "web" in notes(example("rollback", 1))
    assert notes.list_tasks("web") == before
    notes(example("rollback", 2))
    notes.expect_visitors_get("v1")
    notes(example("rollback", 3))
    notes.expect_visitors_get("v2")
    assert "VERSION" in notes(example("project history", 1))
    assert "VERSION" in notes(example("project history", 2), cwd=notes.home)


def test_look_around(notes):
    assert "app.example.org" in notes(example("status", 1))
    assert not json.loads(notes(example("status", 2)))["Troubles"]
    assert "was deployed" in notes(example("status", 3))
    assert "app.example.org" in notes(example("project status", 1))
    assert "app.example.org" in notes(example("project status", 2), cwd=notes.home)
    assert {"notes-web-1", "notes-db-1"} <= {*notes(example("project ps", 1)).split()}
    assert "notes-db-1" not in notes(example("project ps", 2))
    assert "notes_web" in notes(example("service why", 1))
    assert "notes_web" in notes(example("service why", 2))
    assert "m1" in notes(example("node ls", 1))
    assert "MEM" in notes(example("node ls", 2))
    assert "v2" in notes(example("logs", 2))


def test_run_commands(notes):
    assert notes(example("project run", 1)) == "ran migrate for v2\n"
    assert "DEBUG=1" in notes(example("project run", 2))
    notes.store("monday")
    notes(example("exec", 3))
    assert (notes.directory / "dump.sql").read_text() == "monday\n"
    with notes.start(example("exec", 1)) as terminal:
        assert terminal.until("# ").type("echo $VERSION; exit\n").until("v2").exit_code() == 0


@pytest.mark.soak
@pytest.mark.usefixtures("deployed")
def test_commands_that_run_until_interrupted(notes):
    notes.store("monday")
    with notes.start(example("logs", 1)) as terminal:
        assert terminal.until("v2").type("\x03").exit_code() == 0
    for words, port, text in (
        (example("port-forward", 1), 5432, "monday"),
        (example("port-forward", 2), 8080, "v2"),
    ):
        with notes.start(words) as terminal:
            terminal.until("Forwarding")
            assert notes.fetch(f"http://127.0.0.1:{port}/") == text
    for words in (example("console", 1), example("console", 2)):
        with notes.start(words) as terminal:
            url = terminal.until("Ctrl").shown.split(" at ")[1].split()[0]
            assert "<title>Shoal</title>" in notes.fetch(url)


def test_scale_and_restart(notes):
    notes(example("project scale", 1))
    assert "VERSION=v2" in notes(example("exec", 2))
    notes(example("project scale", 2))
    wait_until(lambda: len(notes.list_tasks("web")) == 1, what="one replica is left")
    web, db = notes.list_tasks("web"), notes.list_tasks("db")
    notes(example("project restart", 1))
    assert notes.list_tasks("web") != web
    assert notes.list_tasks("db") == db
    notes(example("project restart", 2))
    assert notes.list_tasks("db") != db


@pytest.mark.soak
@pytest.mark.usefixtures("deployed")
def test_back_up_and_restore(notes):
    bucket = {"s3:https://s3.example.org/backups": notes.home / "repository"}
    make_repository(notes.home / "repository", "night")
    (notes.home / "s3.env").write_text("RESTIC_PASSWORD=night\n")
    notes(example("cluster backup enable", 1, bucket))
    assert (notes.home / "prod.recovery").exists()
    notes(example("cluster backup enable", 2, bucket))
    assert notes.node.get("/shoal/cluster/backup")["Schedule"] == "0 */6 * * *"

    notes.store("tuesday")
    notes(example("volume backup", 1))
    notes.store("mistake")
    assert "pgdata" in notes(example("service restore", 1))
    assert notes.read() == "mistake"
    for words, text in (
        (example("service restore", 2), "tuesday"),
        (example("service restore", 3), "mistake"),
    ):
        with notes.start(words) as terminal:
            assert terminal.until("[y/N]").type("y\n").exit_code() == 0, terminal.shown
        assert notes.read() == text

    listed = notes(example("volume backups", 1)).count("\n")
    notes(example("volume backup", 2))
    wait_until(lambda: notes(example("volume backups", 2)).count("\n") > listed, what="the backup is listed")


def test_secrets_and_contexts(notes):
    notes.write("key.txt", "key")
    notes.write("password.txt", "password")
    notes(example("secret create", 1))
    notes(example("secret create", 2))
    assert {"api-key", "db-password"} <= {secret["Spec"]["Name"] for secret in notes.node.get("/secrets")}

    env = {name: value for name, value in notes.env.items() if name != "SHOAL_HOST"}
    notes(["context", "create", "prod", "--docker", f"host={notes.node.url}"])
    notes(example("context use", 1), env=env)
    assert notes(["context", "show"], env=env) == "prod\n"
    notes(example("context use", 2), env=env)
    assert notes(["context", "show"], env=env) == "default\n"


def test_stop_the_project_and_drain_the_node(notes):
    def has_data():
        return any(volume["Name"] == "notes_pgdata" for volume in notes.node.get("/volumes")["Volumes"] or ())

    notes(example("down", 1))
    assert notes.node.get("/services") == []
    assert has_data()
    notes(example("down", 2))
    assert not has_data()

    node = {"vps2": "m1"}
    notes(example("node update", 1, node))
    assert notes.node.get("/nodes/m1")["Spec"]["Labels"]["disk"] == "ssd"
    notes(example("node update", 2, node))
    assert notes.node.get("/nodes/m1")["Spec"]["Availability"] == "drain"
    notes(example("node update", 3, node))
    assert notes.node.get("/nodes/m1")["Spec"]["Availability"] == "active"
