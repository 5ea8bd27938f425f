"""A real engine in a network namespace of its own with the API's front before it, and both docker CLIs as
clients.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import pytest

from testkit.netlab import Engine, Lab, engine_skip_reason, terminate_process
from testkit.waits import is_listening, wait_until

ROOT = Path(__file__).resolve().parents[2]
CLIS = {"cli28": "/usr/local/bin/docker", "cli20": "/usr/bin/docker"}


def docker_at(
    socket: str, cli: str, *words: str, stdin: bytes = b"", seconds: float = 300.0, **env: str
) -> subprocess.CompletedProcess[bytes]:
    environment = {
        "PATH": os.environ["PATH"],
        "DOCKER_HOST": f"unix://{socket}",
        "HOME": str(Path(socket).parent),
        **env,
    }
    return subprocess.run(
        [cli, *words], input=stdin, capture_output=True, timeout=seconds, env=environment, check=False
    )


@dataclass
class Docker:
    """The docker CLI on our socket: called, it insists on success and returns what was printed."""

    cli: str
    socket: str
    env: dict[str, str] = field(default_factory=dict)

    @property
    def speaks_142(self) -> bool:
        """Whether this client is of the newer kind."""
        return self.cli == CLIS["cli28"]

    def run(self, *words: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return docker_at(self.socket, self.cli, *words, stdin=stdin, **self.env)

    def __call__(self, *words: str, stdin: bytes = b"") -> str:
        done = self.run(*words, stdin=stdin)
        assert done.returncode == 0, f"docker {' '.join(words)}: {done.stderr.decode()}{done.stdout.decode()}"
        return done.stdout.decode().strip()

    def raw(self, *words: str, stdin: bytes = b"") -> bytes:
        done = self.run(*words, stdin=stdin)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout

    @contextmanager
    def beside(
        self, *words: str, stdin: IO[bytes] | int | None = subprocess.PIPE
    ) -> Iterator[subprocess.Popen[bytes]]:
        """A client that runs beside the block, and not longer."""
        environment = {"PATH": os.environ["PATH"], "DOCKER_HOST": f"unix://{self.socket}", **self.env}
        with subprocess.Popen(
            [self.cli, *words], stdin=stdin, stdout=subprocess.PIPE, env=environment
        ) as client:
            try:
                yield client
            finally:
                client.kill()

    def refused(self, *words: str) -> str:
        done = self.run(*words)
        assert done.returncode != 0, f"docker {' '.join(words)} should have failed"
        return done.stderr.decode()

    def terminal(self, *words: str, size: str = "33x111") -> str:
        """What it prints on a terminal of rows x columns."""
        rows, columns = size.split("x")
        command = f"stty rows {rows} cols {columns}; exec {self.cli} {' '.join(words)}"
        environment = {
            "PATH": os.environ["PATH"],
            "DOCKER_HOST": f"unix://{self.socket}",
            "TERM": "xterm",
            **self.env,
        }
        done = subprocess.run(
            ["script", "-qec", command, "/dev/null"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=300,
            env=environment,
            check=False,
        )
        return done.stdout.decode().replace("\r", "").replace("\0", "")


@pytest.fixture(scope="session")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with Lab("px") as lab:
        found = lab.host("engine", "10.93.0.1/24").engine(tmp_path_factory.mktemp("px"))
        found.import_image("bb")
        yield found


@dataclass(frozen=True)
class Front:
    """The front, in a process of its own on uvloop."""

    socket: str
    pid: int
    idle: int = 0

    @property
    def connections(self) -> int:
        """How many sockets it has open beyond those of an idle front."""
        return self.sockets - self.idle

    @property
    def sockets(self) -> int:
        held = Path(f"/proc/{self.pid}/fd")
        return sum(os.readlink(fd).startswith("socket:") for fd in held.iterdir() if fd.is_symlink())

    @property
    def rss(self) -> int:
        """The most memory it ever had, in bytes."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(next(line.split()[1] for line in status.splitlines() if line.startswith("VmHWM"))) * 1024


@pytest.fixture(scope="session")
def front(engine: Engine) -> Iterator[Front]:
    path = str(engine.socket.with_name("shoal.sock"))
    with (engine.folder / "front.log").open("wb") as log:
        process = subprocess.Popen(
            [sys.executable, str(ROOT / "integration/proxy/front.py"), str(engine.socket), path],
            stderr=log,
            env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)},
        )
    try:
        wait_until(lambda: is_listening(path), what="the front listens")
        with socket.socket(socket.AF_UNIX) as first:
            first.connect(path)
            first.sendall(b"GET /_ping HTTP/1.1\r\nConnection: close\r\n\r\n")
            while first.recv(4096):
                pass
        wait_until(
            lambda: Path("/proc/net/unix").read_text().count(path) == 1,
            what="the front listens, and has let go of its first client",
        )
        yield Front(path, process.pid, Front(path, process.pid).sockets)
        assert process.poll() is None, "the front died"
    finally:
        terminate_process(process)
    complaints = (engine.folder / "front.log").read_text()
    assert "Traceback" not in complaints, complaints


@pytest.fixture(scope="session")
def docker(front: Front) -> Docker:
    """The newest CLI that is here."""
    return Docker(next(cli for cli in CLIS.values() if os.path.exists(cli)), front.socket)


@pytest.fixture(
    scope="session", params=[CLIS["cli28"], pytest.param(CLIS["cli20"], marks=pytest.mark.soak)], ids=CLIS
)
def each(request: pytest.FixtureRequest, front: Front) -> Docker:
    """One CLI after the other, for what the two ages do in ways of their own: streams, builds, prunes."""
    if not os.path.exists(request.param):
        pytest.skip(f"needs a docker CLI at {request.param}")
    return Docker(request.param, front.socket)


@pytest.fixture(scope="session")
def direct(engine: Engine) -> Docker:
    """The engine without us between."""
    return Docker(CLIS["cli20"], str(engine.socket))


@pytest.fixture
def container(docker: Docker, direct: Docker) -> Iterator[str]:
    """A container that sleeps."""
    name = docker("run", "-d", "bb", "sleep", "1000")
    yield name
    direct.run("rm", "-f", name)
