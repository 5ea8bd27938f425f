"""Deploys the databases in stack_specs/examples/, and queries them with their own clients.

The files are deployed as they are. An override file only replaces the base image, because test nodes can reach
neither Docker Hub nor a Debian mirror (see images/debian-slim/image.toml).
"""

import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from integration.apps.image_builder import read_tagged_name
from integration.apps.rig import SHOAL, Project
from integration.apps.writer import Writer
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.forked_cli import shoal
from testkit.registry import REGISTRY
from testkit.sampling import nightly_except
from testkit.waits import wait_until

REPLICAS = (1, 2, 3)
REDIS_CLI = 'redis-cli --no-auth-warning -a "$(cat /run/secrets/redis-password)"'


@dataclass(frozen=True)
class Example:
    name: str
    """The example's directory and protocol."""
    images: Mapping[str, str]
    """The base image of each service. The first service stores the writes."""
    host: str
    secrets: tuple[str, ...]
    """The first one is the client's password."""
    list_keys: str
    """A command that prints the keys that the local replica has."""
    print_primary: str
    """A command that prints the hostname of the primary, as the database sees it."""

    @property
    def service(self) -> str:
        return next(iter(self.images))


ETCD = Example(
    "etcd",
    {"etcd": "example-etcd"},
    host="etcd",
    secrets=(),
    list_keys="etcdctl get --prefix w --keys-only --consistency s",
    print_primary=r"etcdctl endpoint status --cluster | sed -En 's|http://(.*):2379.*B, true,.*|\1|p'",
)
POSTGRES = Example(
    "postgres",
    {"db": "example-postgres", "etcd": "example-etcd"},
    host="db-primary",
    secrets=("db-password", "patroni-password"),
    list_keys="psql -Atc 'select key from writes'",
    print_primary="patronictl list -f tsv | grep -w Leader | cut -f2",
)
REDIS = Example(
    "redis",
    {"redis": "example-redis", "sentinel": "example-redis"},
    host="redis-primary",
    secrets=("redis-password",),
    list_keys=f"{REDIS_CLI} smembers writes",
    print_primary="bash /usr/local/bin/redis-ha find-primary",
)

EXAMPLES = (ETCD, POSTGRES, REDIS)


def before_release(*examples: Example) -> pytest.MarkDecorator:
    """Run a test on each example as the fixture `deployed`: on these before a release, and on the others nightly."""
    parameters = nightly_except(EXAMPLES, examples)
    return pytest.mark.parametrize("deployed", parameters, indirect=True, ids=lambda example: example.name)


class Database:
    """A deployed example. Commands go to the first manager that is up."""

    def __init__(self, example: Example, cluster: Cluster, directory: Path, *, name: str = "") -> None:
        self.example, self.cluster, self.name = example, cluster, name or example.name
        shutil.copytree(REPOSITORY / "stack_specs" / "examples", directory / "examples")
        self.directory = directory / "examples" / example.name
        self.services = [f"{self.name}_{service}" for service in example.images]
        self.service = self.services[0]
        self.writer = Writer(f"{self.name}-writer", directory / "writer")

    @property
    def manager(self) -> Daemon:
        return next(daemon for daemon in self.cluster.daemons.values() if daemon.is_up)

    @property
    def project(self) -> Project:
        return Project(self.directory, self.manager.host, (SHOAL, "-H", self.manager.url, "project"))

    def create_secrets(self) -> None:
        for name in self.example.secrets:
            self.manager.shoal("secret", "create", name, "-", stdin=f"{name}-value\n".encode())

    def up(self, version: int = 1) -> None:
        """Run `shoal up`. A new version replaces the tasks of all services."""
        self.write_override(version)
        self.project.check("up", "-d", "--yes")

    def write_override(self, version: int = 1) -> None:
        services = {
            service: {
                "build": {"args": {"BASE": f"{REGISTRY}/{read_tagged_name(image)}"}},
                "environment": {"VERSION": str(version)},
            }
            for service, image in self.example.images.items()
        }
        self.project.write(json.dumps({"name": self.name, "services": services}), "compose.override.yaml")

    def start_writer(self, node: str) -> None:
        example, network = self.example, f"{self.name}_default"
        password = next(iter(example.secrets), "")
        self.writer.start(
            self.manager, example.name, example.host, network=network, node=node, password_secret=password
        )

    def remove(self) -> None:
        self.manager.shoal("service", "rm", self.writer.name)
        self.project.check("down", "--volumes", "--yes")
        for name in self.example.secrets:
            self.manager.shoal("secret", "rm", name)

    def exec(self, replica: int, script: str, service: str = "") -> str:
        return self.manager.shoal("exec", f"{service or self.service}.{replica}", "sh", "-c", script)

    def get_tasks(self, service: str = "") -> dict[int, dict[str, Any]]:
        """Return the running task of each replica."""
        return {task["Slot"]: task for task in self.manager.tasks(service or self.service)}

    def get_node(self, replica: int, service: str = "") -> Daemon:
        node = self.manager.get(f"/nodes/{self.get_tasks(service)[replica]['NodeID']}")
        return self.cluster.daemons[node["Description"]["Hostname"]]

    def find_primary(self, ask: int = 1) -> int:
        return wait_until(
            lambda: int(self.exec(ask, self.example.print_primary).strip().rpartition("-")[2]),
            what="the database names a primary",
        )

    def count_ready(self, service: str) -> int:
        return sum(task["Shoal"]["Ready"] for task in self.get_tasks(service).values())

    def wait_healthy(self) -> None:
        """Wait until all replicas are ready and no update is in progress."""

        def is_healthy(service: str) -> bool:
            update = self.manager.get(f"/services/{service}").get("UpdateStatus") or {}
            return update.get("State", "completed") == "completed" and self.count_ready(service) == len(
                REPLICAS
            )

        try:
            wait_until(lambda: all(map(is_healthy, self.services)), what="all replicas are ready")
        except TimeoutError as error:
            error.add_note(self.describe())
            raise

    def check_no_write_lost(self) -> int:
        """Check that every replica has every acknowledged write, and return their number."""
        acknowledged = self.writer.read_acknowledged()
        for replica in REPLICAS:
            missing = set(acknowledged)

            def has_all(replica: int = replica, missing: set[str] = missing) -> bool:
                missing.difference_update(self.exec(replica, self.example.list_keys).split())
                return not missing

            try:
                wait_until(has_all, what=f"replica {replica} has all acknowledged writes", seconds=20)
            except TimeoutError as error:
                raise AssertionError(f"lost {len(missing)} writes: {sorted(missing)[:10]}") from error
        return len(acknowledged)

    def describe(self) -> str:
        commands = (("ps", "--no-trunc"), ("why",), ("logs", "--timestamps", "--tail", "25"))
        return "\n".join(
            self.run_unchecked("service", *command, service)
            for service in self.services
            for command in commands
        )

    def run_unchecked(self, *arguments: str) -> str:
        """Return all output of a command whose exit status reports the state of the cluster."""
        done = shoal("-H", self.manager.url, *arguments, stdin=b"", timeout=60)
        return (done.stdout + done.stderr).decode()
