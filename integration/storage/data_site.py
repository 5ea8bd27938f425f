"""Two machines with every kind of storage, and PostgreSQL databases whose clients write through both.

Each machine mounts its own second disk at `Site.disk`, and one share at `Site.share`. The share is SSHFS on a
pipe to a local SFTP server, so each machine has its own caches, and still reaches it during a partition.
"""

import json
import signal
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from integration.chaos.machines import MachineCluster
from integration.faults.rig import state_of
from integration.storage.ledger_client import Ledger
from testkit import postgres
from testkit.cluster_rig import Daemon
from testkit.engine_choice import skip_without_dockerd
from testkit.engines.managed_plugin import build_plugin, created_plugin
from testkit.tool_versions import UNPACKED
from testkit.waits import wait_until

IMAGE, PLUGIN = "localhost/postgres:15", "disk"
SSHFS = UNPACKED / "sshfs/bin/sshfs"
SFTP_SERVER = Path("/usr/lib/openssh/sftp-server")
ENTRY_POINTS = ("docker_service", "docker_stack", "shoal_stack", "up")


class Storage(NamedTuple):
    mount: str
    """`volume`, `bound` (by `driver_opts`), `path`, `plugin`, `external` or `image`."""
    place: str = ""
    """For a host path, `disk` or `share`."""
    has_lease: bool = False
    """Whether the service has `--on-disconnect stop`."""

    @property
    def is_shared(self) -> bool:
        return self.place == "share" or self.mount == "plugin"


KINDS = {
    "local": Storage("volume"),
    "image": Storage("image"),
    "bound": Storage("bound", "disk"),
    "path": Storage("path", "disk"),
    "shared": Storage("bound", "share"),
    "plugin": Storage("plugin"),
    "shared-lease": Storage("path", "share", has_lease=True),
    "plugin-lease": Storage("plugin", has_lease=True),
    "external-lease": Storage("external", "share", has_lease=True),
}


class Site:
    """Databases start on the worker. Each is the service `db` of a stack that is named after its kind."""

    def __init__(self, cluster: MachineCluster, cleanup: ExitStack, entry_points: Mapping[str, str]) -> None:
        self.entry_points = entry_points
        """The command that creates the database of each kind."""
        self.cluster, self.directory = cluster, cluster.folder
        self.manager, self.worker = cluster.add("m1"), cluster.add("w1")
        self.disk, self.share = self.directory / "disk", self.directory / "share"
        self.ledgers = {kind: Ledger(5500 + number) for number, kind in enumerate(entry_points)}
        self._cleanup = cleanup
        self._has_share = any(KINDS[kind].place == "share" for kind in self.ledgers)
        if self._has_share and not (SSHFS.exists() and SFTP_SERVER.exists()):
            pytest.skip("needs openssh-sftp-server and SSHFS: packaging/engines.sh sshfs")

    def select(self, **fields: object) -> list[str]:
        """Return the deployed kinds whose `Storage` has these values."""
        return [
            kind
            for kind in self.ledgers
            if all(getattr(KINDS[kind], field) == value for field, value in fields.items())
        ]

    def list_movable(self, **fields: object) -> list[str]:
        """A project pins a new host path and an external volume, even if they are on a share."""
        return [
            kind
            for kind in self.select(is_shared=True, **fields)
            if self.entry_points[kind] != "up" or KINDS[kind].mount not in ("path", "external")
        ]

    # -- machines --------------------------------------------------------------------------------------------
    def set_up(self) -> None:
        exported = self.directory / "exported"
        for directory in (self.disk, self.share, exported):
            directory.mkdir()
        for kind in self.ledgers:
            for parent in (
                exported,
                *(machine.disk / "second" for machine in self.cluster.machines.values()),
            ):
                (parent / kind).mkdir(parents=True)
            (self.disk / kind).mkdir()  # these two are visible while nothing is mounted
            (self.share / kind).mkdir()
        (server := self.directory / "sftp").write_text(f"#!/bin/sh\nexec {SFTP_SERVER}\n")
        server.chmod(0o755)
        archive = postgres.postgres_archive(self.directory)
        plugin = build_plugin(self.directory, exported) if self.select(mount="plugin") else None
        for node in (self.manager, self.worker):
            self.mount_storage(node)
            node.start()
            changes = ("ENV PATH=/bin", 'CMD ["sh", "/start"]', "VOLUME /data", "STOPSIGNAL SIGINT")
            node.import_image(IMAGE, archive, *changes)
            if plugin is not None:
                self._cleanup.enter_context(created_plugin(node.engine_socket, PLUGIN, plugin))
                node.engine("plugin", "enable", PLUGIN)
            for kind in self.select(mount="external"):
                self.create_bound_volume(node, kind, self.share / kind)
        self.manager.enter_by_api("init", AdvertiseAddr=self.manager.address)
        self.cluster.join(self.worker, self.manager, "worker")

    def mount_storage(self, node: Daemon) -> None:
        node.host.run(
            "mount", "--bind", str(self.cluster.machines[node.name].disk / "second"), str(self.disk)
        )
        self.mount_share(node)

    def mount_share(self, node: Daemon) -> None:
        if self._has_share:
            options = f"ssh_command={self.directory}/sftp,allow_other,dir_cache=no"
            node.host.run(str(SSHFS), "-o", options, f"nas:{self.directory}/exported", str(self.share))

    @staticmethod
    def create_bound_volume(node: Daemon, name: str, path: Path) -> None:
        node.docker(
            "volume", "create", "--opt", "type=none", "--opt", "o=bind", "--opt", f"device={path}", name
        )

    def power_off(self, *, is_clean: bool = False) -> None:
        if is_clean:
            assert self.worker.process is not None
            self.worker.process.send_signal(signal.SIGPWR)
            self.worker.process.wait(120)
        self.cluster.machines["w1"].power_off()

    def power_on(self) -> None:
        """Boot the worker without its disk and share."""
        self.cluster.machines["w1"].power_on()
        self.worker.start()
        self.wait_for_worker("ready")

    def wait_for_worker(self, state: str) -> None:
        wait_until(lambda: state_of(self.manager, "w1") == state, what=f"the worker is {state}")

    def set_availability(self, node: str, availability: str) -> None:
        """A drain leaves the volumes, so that the databases wait for their node."""
        flags = ["--label-add=io.shoal.drain-volumes=keep"] if availability == "drain" else []
        self.manager.docker("node", "update", "--availability", availability, *flags, node)

    # -- databases -------------------------------------------------------------------------------------------
    def deploy_all(self) -> None:
        self.set_availability("m1", "pause")
        for kind in self.ledgers:
            self.deploy(kind)
        self.gather_on_worker()

    def gather_on_worker(self) -> None:
        self.set_availability("m1", "drain")
        wait_until(
            lambda: self.list_running(self.worker) == [*self.ledgers] and not self.list_running(self.manager),
            what="every database runs on the worker",
            seconds=150,
            every=1,
        )
        self.set_availability("m1", "active")
        self.assert_nothing_lost()

    def deploy(self, kind: str, *, version: int = 1) -> None:
        """Create the database, or update it to a later version."""
        entry_point = self.entry_points[kind]
        storage, port = KINDS[kind], self.ledgers[kind].port
        path = str((self.share if storage.place == "share" else self.disk) / kind)
        options = {"type": "none", "o": "bind", "device": path} if storage.mount == "bound" else {}
        driver = PLUGIN if storage.mount == "plugin" else "local"
        labels = {"io.shoal.on-disconnect": "stop"} if storage.has_lease else {}
        if entry_point != "docker_service":
            service = {
                "image": IMAGE,
                "ports": [f"{port}:5432"],
                "environment": {"VERSION": str(version)},
                "volumes": {"image": [], "path": [f"{path}:/data"]}.get(storage.mount, ["data:/data"]),
                "deploy": {"labels": labels},
            }
            volume = (
                {"external": True}
                if storage.mount == "external"
                else {"driver": driver, "driver_opts": options}
            )
            self._deploy_file(entry_point, kind, service, {"name": kind, **volume})
        elif version > 1:
            self.manager.docker(
                "service", "update", "--detach", "--env-add", f"VERSION={version}", f"{kind}_db"
            )
        else:
            mount = f"type=bind,source={path}" if storage.mount == "path" else f"source={kind}"
            mount += f",volume-driver={driver}" if options or driver != "local" else ""
            mount += "".join(f",volume-opt={key}={value}" for key, value in options.items())
            self.manager.docker(
                *("service", "create", "--detach", "--no-resolve-image", "--name", f"{kind}_db"),
                *(f"--label={key}={value}" for key, value in labels.items()),
                *(() if storage.mount == "image" else ("--mount", f"{mount},target=/data")),
                *("--publish", f"{port}:5432", "--env", "VERSION=1", IMAGE),
            )

    def _deploy_file(
        self, entry_point: str, name: str, service: dict[str, Any], volume: dict[str, Any]
    ) -> None:
        file = self.directory / f"{name}.json"
        file.write_text(
            json.dumps({"version": "3.8", "services": {"db": service}, "volumes": {"data": volume}})
        )
        if entry_point == "up":
            if volume.get("external") and service["environment"]["VERSION"] == "1":
                self.manager.shoal("volume", "set-primary", name, "w1")
            self.manager.shoal("up", "--detach", "--yes", "-p", name, "-f", str(file))
        else:
            client = self.manager.docker if entry_point == "docker_stack" else self.manager.shoal
            client("stack", "deploy", "--resolve-image=never", "-c", str(file), name)

    def list_running(self, node: Daemon) -> list[str]:
        """Ask the node's engine which databases run there."""
        names = node.engine("ps", "--format", '{{.Label "com.docker.swarm.service.name"}}').split()
        return [kind for kind in self.ledgers if f"{kind}_db" in names]

    # -- clients ---------------------------------------------------------------------------------------------
    @contextmanager
    def clients(self) -> Iterator[None]:
        stop = threading.Event()
        threads = [
            threading.Thread(target=ledger.write_until, args=(node, stop))
            for ledger in self.ledgers.values()
            for node in (self.manager, self.worker)
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    def wait_writable(self, kinds: Iterable[str], *nodes: Daemon) -> None:
        since = time.monotonic()
        for kind in kinds:
            writes = self.ledgers[kind].last_write
            wait_until(
                lambda writes=writes: all(writes.get(node.name, 0) > since for node in nodes),
                what=f"{kind} acknowledges a row",
                seconds=150,
            )

    def assert_nothing_lost(self) -> None:
        self.wait_writable(self.ledgers, self.manager, self.worker)
        for kind, ledger in self.ledgers.items():
            (lost,) = wait_until(lambda ledger=ledger: [ledger.find_lost(self.manager)], what="it answers")
            assert not lost, f"{kind} has lost {len(lost)} of {len(ledger.acknowledged)} rows"


@contextmanager
def open_site(directory: Path, entry_points: Mapping[str, str]) -> Iterator[Site]:
    """Yield a site whose databases are being written to. Afterward, check that they have every row."""
    skip_without_dockerd()
    if not postgres.is_installed():
        pytest.skip(f"needs PostgreSQL: {postgres.INSTALL}")
    with ExitStack() as cleanup, MachineCluster(directory) as cluster:
        site = Site(cluster, cleanup, entry_points)
        site.set_up()
        with site.clients():
            site.deploy_all()
            yield site
            site.assert_nothing_lost()
