"""Debian's PostgreSQL as a stateful test service, with clients that record acknowledged transactions."""

import io
import os
import subprocess
import tarfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count, cycle
from pathlib import Path
from typing import Protocol

from testkit.cluster_rig import Daemon
from testkit.images import busybox_archive, shared_libraries
from testkit.netlab import Host
from testkit.waits import wait_until

HOME = max(Path("/usr/lib/postgresql").glob("[1-9][0-9]"), default=Path("/usr/lib/postgresql"))
INSTALL = "apt-get install -y --no-install-recommends postgresql"
START = f"""#!/bin/sh
chown app /data
[ -f /data/PG_VERSION ] || su app -c "{HOME}/bin/initdb -D /data -U postgres -A trust --locale=C"
echo "host all all all trust" >> /data/pg_hba.conf
exec su app -c "exec {HOME}/bin/postgres -D /data -c listen_addresses=* -c unix_socket_directories=/tmp -c max_wal_size=256MB"
"""
CHECKPOINT = ("--volume-move-cmd", f"{HOME}/bin/psql -h /tmp -U postgres -c checkpoint")
PORT = 5432


def is_installed() -> bool:
    return (HOME / "bin" / "pgbench").exists()


def _is_needed(path: Path) -> bool:
    """The JIT compiler is optional, and with LLVM it would be most of the image."""
    return path.name not in ("llvmjit.so", "bitcode")


def postgres_archive(directory: Path) -> Path:
    """Build an image archive from busybox and the locally installed PostgreSQL. Run it with `sh /start`."""
    archive = busybox_archive(directory)
    binaries = [*(HOME / "bin").iterdir(), *filter(_is_needed, (HOME / "lib").glob("*.so"))]
    with tarfile.open(archive, "a") as tar:
        for path in (
            HOME,
            Path("/usr/share/postgresql") / HOME.name,
            Path("/usr/share/postgresql-common"),
            Path("/usr/share/zoneinfo"),
        ):
            tar.add(
                path,
                str(path).lstrip("/"),
                filter=lambda entry: entry if _is_needed(Path(entry.name)) else None,
            )
        for library in shared_libraries(binaries):
            tar.add(library.resolve(), str(library).lstrip("/"))
        start = tarfile.TarInfo("start")
        start.size, start.mode = len(START), 0o755
        tar.addfile(start, io.BytesIO(START.encode()))
    return archive


_TIMEOUTS = "tcp_user_timeout=5000 keepalives_idle=1 keepalives_interval=1"
"""Without keepalives, a client whose server is lost in the middle of a query waits for two hours."""


class Node(Protocol):
    """Where clients run, and the address that they connect to."""

    @property
    def host(self) -> Host: ...

    @property
    def address(self) -> str: ...


class PostgresClients:
    """Clients of the published port of a PostgreSQL service, which rotate through the nodes in `through`."""

    def __init__(self, manager: Node, through: Sequence[Node] = ()) -> None:
        self._host = manager.host
        self._addresses = cycle([daemon.address for daemon in through or [manager]])
        self._numbers = count()
        self.acknowledged = list[int]()
        self.times = list[float]()
        """Monotonic time of each acknowledgment."""
        wait_until(
            lambda: self.run("psql", "-c", "create table if not exists done (n int)") == 0,
            what="PostgreSQL answers",
            seconds=300,
        )

    def client(self, program: str, *arguments: str) -> subprocess.Popen[str]:
        command = self._host.command(
            str(HOME / "bin" / program), "-h", next(self._addresses), "-U", "postgres", *arguments
        )
        environment = {**os.environ, "PGCONNECT_TIMEOUT": "2"}
        quiet = subprocess.DEVNULL
        return subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=quiet, env=environment, text=True
        )

    def run(self, program: str, *arguments: str) -> int:
        """Run a client to completion and return its exit code."""
        with self.client(program, *arguments) as client:
            client.communicate()
        return client.returncode

    def lost(self) -> set[int]:
        """Return the acknowledged writes that are missing from the database.

        The query is retried, because the test may have taken down some of the nodes.
        """

        def query_rows() -> tuple[str] | None:
            with self.client("psql", "-Atc", "select n from done") as client:
                output = client.communicate()[0]
            return None if client.returncode else (output,)

        acknowledged = set(self.acknowledged)  # writers may add rows after the query
        (rows,) = wait_until(query_rows, what="the database answers")
        return acknowledged - set(map(int, rows.split()))

    @contextmanager
    def writers(self, number: int = 1) -> Iterator[None]:
        """Run clients that insert sequential numbers and reconnect after failures."""
        stop_event = threading.Event()
        threads = [threading.Thread(target=self._write, args=(stop_event,)) for _ in range(number)]
        for thread in threads:
            thread.start()
        try:
            wait_until(lambda: self.times, what="the clients have begun")
            yield
        finally:
            stop_event.set()
            for thread in threads:
                thread.join()

    def _write(self, stop_event: threading.Event) -> None:
        while not stop_event.is_set():
            with suppress(OSError), self.client("psql", "-qAt", _TIMEOUTS) as client:
                assert client.stdin is not None
                assert client.stdout is not None
                try:
                    for number in self._numbers:
                        client.stdin.write(f"insert into done values ({number}) returning n;\n")
                        client.stdin.flush()
                        if client.stdout.readline().strip() != str(number) or stop_event.is_set():
                            break
                        self.acknowledged.append(number)
                        self.times.append(time.monotonic())
                        time.sleep(0.01)
                finally:
                    client.kill()
            time.sleep(0.05)


class Postgres(PostgresClients):
    """A PostgreSQL service with a sticky volume of the same name."""

    def __init__(
        self, manager: Daemon, image: str, *flags: str, name: str = "postgres", through: Sequence[Daemon] = ()
    ) -> None:
        self.name = name
        mount = f"type=volume,source={self.name},target=/data,volume-label=io.shoal.sticky=true"
        stop = ("--stop-signal", "SIGINT", "--stop-grace-period", "30s")
        create_flags = (
            "--detach",
            "--no-resolve-image",
            "--publish",
            f"{PORT}:{PORT}",
            *stop,
            *CHECKPOINT,
            "--mount",
            mount,
            *flags,
        )
        manager.shoal("service", "create", "--name", self.name, *create_flags, image, "sh", "/start")
        super().__init__(manager, through)
