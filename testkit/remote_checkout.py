"""Checkouts of a Compose project on a client that shares no files with two nodes."""

import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from testkit import node_disk
from testkit.certificates import Authority
from testkit.cluster_rig import REPOSITORY, SHOALD, Cluster, Daemon
from testkit.commands import run
from testkit.engine_choice import is_containerd
from testkit.netlab import Host
from testkit.podman import Podman
from testkit.releases import client_command

SERVICE = {"image": "shoal-lab", "command": "sleep 10000", "stop_grace_period": "0s", "network_mode": "none"}
_NETWORK, _PORT = "10.76.1", 2376


@dataclass(frozen=True)
class Checkout:
    """A project directory. Call it with the arguments of a Compose command."""

    directory: Path
    program: Sequence[str]

    def define(self, service: Mapping[str, object] = SERVICE, **mounts: Sequence[str]) -> None:
        services = {name: {**service, "volumes": volumes} for name, volumes in mounts.items()}
        text = json.dumps({"name": self.directory.name, "services": services}, ensure_ascii=False)
        self.write({"compose.yaml": text})

    def write(self, files: Mapping[str, str]) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)

    def command(self, *arguments: str) -> Sequence[str]:
        return (*self.program, "-f", f"{self.directory}/compose.yaml", *arguments)

    def __call__(self, *arguments: str) -> str:
        return run(self.command(*arguments))

    def shell(self, service: str, script: str) -> str:
        return self("exec", "-T", service, "sh", "-ec", script)


@dataclass(frozen=True)
class RemoteCluster:
    cluster: Cluster
    client: Host
    home: Path
    """A directory that the nodes cannot see."""
    connection: Sequence[str]

    @property
    def manager(self) -> Daemon:
        return self.cluster.daemons["m1"]

    def checkout(self, path: str, source: Path = REPOSITORY, connection: Sequence[str] = ()) -> Checkout:
        """`path` starts with the user's name. `source` is the client's source tree."""
        home = f"HOME={self.home / Path(path).parts[0]}"
        shoal = ("env", home, *client_command(source), *(connection or self.connection))
        return Checkout(self.home / path, self.client.command(*shoal, "project"))


def issue_tls_flags(authority: Authority, manager: Daemon, role: str) -> list[str]:
    """Issue a certificate, and return the flags with which a server or a client uses it."""
    authority.issue(role)
    files = {"cacert": "ca", "cert": role, "key": f"{role}-key"}
    tls = (f"--tls{flag}={authority.home}/{file}.pem" for flag, file in files.items())
    return ["-H", f"tcp://{manager.address}:{_PORT}", "--tlsverify", *tls]


@contextmanager
def start_remote_cluster(
    tag: str, archive: Path, source: Path = REPOSITORY, *, podman: bool = False
) -> Iterator[RemoteCluster]:
    """Start m1 and w1 with the image `shoal-lab`. The teams API is at `teams.sock` in the manager's folder."""
    with tempfile.TemporaryDirectory(prefix="rc-") as name:
        root = Path(name)
        # These engines run outside the daemon's mount namespace, and must see the daemon's mounts.
        program = SHOALD if podman or is_containerd() else node_disk.program(root / "home", root / "disks")
        with (
            Cluster(tag, root, network=_NETWORK, program=program, source=source) as cluster,
            ExitStack() as engines,
        ):
            manager, worker = cluster.add("m1"), cluster.add("w1")
            authority = Authority(root, manager.address)
            manager.flags = (
                *issue_tls_flags(authority, manager, "server"),
                "--team-host",
                f"unix://{manager.folder}/teams.sock",
            )
            for daemon in (manager, worker):
                if podman:
                    engine = engines.enter_context(Podman(daemon.host, root / f"{daemon.name}-podman"))
                    engine.start()
                    daemon.flags = (*daemon.flags, "--engine", engine.address)
                daemon.start().import_image("shoal-lab", archive, "ENV PATH=/bin")
            manager.enter_by_api("init", AdvertiseAddr=manager.address)
            cluster.join(worker, manager, "worker")
            yield RemoteCluster(
                cluster, cluster.client(), root / "home", issue_tls_flags(authority, manager, "client")
            )
