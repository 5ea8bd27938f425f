"""A cluster with two generations of backups on an S3 server, and an empty host to restore it on.

The service `shop` mounts the volumes `db` and `media`. `Site.reset` gives each cell the same starting point,
and backs up again only if the previous cell has changed the cluster's record of its backups.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from integration.storage.test_backup_repositories import RCLONE
from integration.storage.test_volume_full_disk import disk_of
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.forked_cli import shoal
from testkit.images import busybox_archive
from testkit.netlab import terminate_process
from testkit.restic_repository import make_repository, run_restic
from testkit.waits import engine_start_lock, wait_until

IMAGE, PASSWORD = "localhost/lab", "night"
VOLUMES = ("db", "media")
PHOTO = "new/Browser not supported: access denied.jpg"
"""The file that the faults of packs hit. Only the latest backup has it."""
Contents = Mapping[str, Mapping[str, bytes]]
"""The files of each volume."""


class Result(NamedTuple):
    status: int
    output: str

    def find_command(self, start: str, **placeholders: object) -> list[str]:
        """Return the arguments of the recommended command that begins with `start`."""
        commands = re.findall(rf"`({re.escape(start)}[^`]*)`", self.output)
        assert commands, f"`{start}` is not recommended: {self.output}"
        return [str(placeholders.get(word, word)) for word in shlex.split(commands[0])[1:]]


def run(daemon: Daemon, *arguments: object, status: int | None = None) -> Result:
    words = [str(argument) for argument in arguments]
    done = shoal("-H", daemon.url, *words, timeout=900)
    output = (done.stdout + done.stderr).decode()
    print(f"{daemon.name}$ shoal {shlex.join(words)}\n{output}[exit code {done.returncode}]")
    assert status in (None, done.returncode), output
    return Result(done.returncode, " ".join(output.split()))


def read_volume(daemon: Daemon, name: str) -> dict[str, bytes]:
    root = disk_of(daemon) / name / "_data"
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def read_volumes(daemon: Daemon) -> Contents:
    return {name: read_volume(daemon, name) for name in VOLUMES}


def get_cache_dir(daemon: Daemon) -> Path:
    return daemon.folder / "data" / "worker" / "restic"


class Server:
    """rclone's S3 server, behind the proxy that injects faults."""

    def __init__(self, cluster: Cluster) -> None:
        self._host, self._folder = cluster.client("s3"), cluster.folder
        self.bucket = self._folder / "s3" / "backups"
        self.bucket.mkdir(parents=True)
        self.url = f"s3:http://{self._host.address}:9000/backups"
        self.key = ""
        self._processes: list[subprocess.Popen[bytes]] = []

    def set_mode(self, mode: str) -> None:
        (self._folder / "mode").write_text(mode)

    def start(self, key: str = "first-key") -> None:
        self.set_mode("")
        if self._processes and key == self.key:
            return
        self.stop()
        self.key = key
        environment = {"PATH": os.environ["PATH"], "HOME": str(self._folder), "PYTHONPATH": str(REPOSITORY)}
        # The faults change the files behind the server. With no cache at all, rclone spins.
        flags = ("--addr", "127.0.0.1:9001", "--auth-key", f"ann,{key}", "--dir-cache-time", "200ms")
        proxy = (
            "-m",
            "testkit.servers.faulty_s3",
            self._host.address,
            "9000",
            "9001",
            str(self._folder / "mode"),
        )
        self._processes = [
            self._host.start(*command, log=self._folder / "s3.log", env=environment)
            for command in (
                (str(RCLONE), "serve", "s3", *flags, str(self.bucket.parent)),
                (sys.executable, *proxy),
            )
        ]
        wait_until(lambda: self._host.run("ss", "-Hltn").count(":900") == 2, what="the S3 server listens")

    def stop(self) -> None:
        while self._processes:
            terminate_process(self._processes.pop())


class Site:
    def __init__(self, cluster: Cluster, old: Daemon, new: Daemon) -> None:
        self.cluster, self.old, self.new, self.server = cluster, old, new, Server(cluster)
        self.credentials = cluster.folder / "s3.env"
        self.is_pristine = False
        """False if the cluster has backed up, or changed its settings, since the copy of the repository."""
        self._repositories = 0

    def reset(self) -> None:
        self.server.start()
        self.free_disks()
        if self.new.get("/info")["Swarm"]["LocalNodeState"] != "inactive":
            self.new.remove_services()
            self.new.docker("swarm", "leave", "--force")
            wait_until(lambda: self.new.engine("volume", "rm", "--force", *VOLUMES), what="the host is empty")
        if not self.is_pristine:
            self._back_up_twice()
        shutil.rmtree(self.repository)
        shutil.copytree(self._copy, self.repository)
        self.recovery_file.write_bytes(self._recovery)
        # A node's cache would hide damage to the repository's metadata.
        for daemon in (self.old, self.new):
            for path in get_cache_dir(daemon).glob("*"):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        self.current = self._write({name: {"current": os.urandom(50_000)} for name in VOLUMES})

    def create_repository(self) -> tuple[str, Path]:
        """Switch to an empty repository, and return its address and the path for its recovery file."""
        self._repositories += 1
        self.repository = self.server.bucket / f"shop{self._repositories}"
        self.master_key = make_repository(self.repository, PASSWORD)
        self.recovery_file = self.cluster.folder / f"shop{self._repositories}.recovery"
        self.write_credentials()
        return self.url, self.recovery_file

    @property
    def url(self) -> str:
        return f"{self.server.url}/{self.repository.name}"

    def write_credentials(self) -> None:
        keys = f"AWS_ACCESS_KEY_ID=ann\nAWS_SECRET_ACCESS_KEY={self.server.key}\n"
        self.credentials.write_text(f"RESTIC_PASSWORD={PASSWORD}\n{keys}")

    def _back_up_twice(self) -> None:
        kept = {"old/logo": os.urandom(200_000), "old/empty": b""}
        self.older = self._write({"db": {"rows": os.urandom(50_000)}, "media": kept})
        url, file = self.create_repository()
        enable = ("cluster", "backup", "enable", url, "--credentials", self.credentials)
        run(self.old, "volume", "backup", "--keep", "all", "media")
        run(self.old, *enable, "--recovery-file", file, status=0)
        added = {PHOTO: os.urandom(200_000), "new/video": os.urandom(200_000)}
        self.latest = self._write({"db": {"rows": os.urandom(50_000)}, "media": kept | added})
        run(self.old, "cluster", "backup", "run", status=0)
        wait_until(lambda: not any(self.repository.glob("locks/*")), what="retention has finished")
        snapshots = json.loads(run_restic(self.repository, PASSWORD, "--no-lock", "snapshots", "--json"))
        self.older_id, self.latest_id = (
            snapshot["id"]
            for snapshot in sorted(snapshots, key=lambda snapshot: snapshot["time"])
            if "volume=media" in snapshot["tags"]
        )
        self._copy, self._recovery = self.cluster.folder / self.repository.name, file.read_bytes()
        shutil.copytree(self.repository, self._copy, ignore=shutil.ignore_patterns("locks"))
        self.is_pristine = True

    def _write(self, contents: Contents) -> Contents:
        for name, files in contents.items():
            root = disk_of(self.old) / name / "_data"
            for path in root.iterdir():
                shutil.rmtree(path) if path.is_dir() else path.unlink()
            for relative, content in files.items():
                (root / relative).parent.mkdir(exist_ok=True)
                (root / relative).write_bytes(content)
        return contents

    def fill_disks(self) -> None:
        """Fill the disk that has each node's volumes and restic's cache."""
        for daemon in (self.old, self.new):
            # A restore would otherwise make room by deleting the files that earlier cells have replaced.
            for path in disk_of(daemon).glob("*/.*.shoal/former-*"):
                shutil.rmtree(path)
            with suppress(OSError), (disk_of(daemon) / "ballast").open("wb", buffering=0) as file:
                while True:
                    file.write(bytes(1 << 16))

    def free_disks(self) -> None:
        for daemon in (self.old, self.new):
            (disk_of(daemon) / "ballast").unlink(missing_ok=True)

    def list_containers(self) -> list[tuple[str, str, str]]:
        return list(self.old.task_containers())


@contextmanager
def start_site(folder: Path) -> Iterator[Site]:
    with Cluster(f"bf{os.getpid() % 1000}", folder) as cluster, ExitStack() as stack:
        old = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(folder), image=IMAGE)
        with engine_start_lock():
            new = cluster.add("new").start()
        for daemon in (old, new):
            _mount(stack, "-t", "tmpfs", "-o", "size=64m", "none", disk_of(daemon))
        (cache := disk_of(old) / ".cache").mkdir()
        get_cache_dir(old).mkdir(parents=True, exist_ok=True)
        _mount(stack, "--bind", cache, get_cache_dir(old))
        mounts = (
            f"--mount=source={name},target=/{name},volume-label=io.shoal.sticky=true" for name in VOLUMES
        )
        flags = ("--name=shop", "--image-from=nodes", "--stop-grace-period=0s", "--update-monitor=1s")
        old.shoal("service", "create", *flags, *mounts, IMAGE, "sleep", "inf")
        site = Site(cluster, old, new)
        stack.callback(site.server.stop)
        yield site


def _mount(stack: ExitStack, *arguments: str | Path) -> None:
    subprocess.run(("mount", *arguments), check=True)
    stack.callback(subprocess.run, ("umount", "--lazy", arguments[-1]), check=False)
