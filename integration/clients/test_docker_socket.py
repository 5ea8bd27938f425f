"""`shoald docker-socket`: programs that open the path that Docker's clients know find Shoal, also after
restarts in any order.
"""

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Daemon
from testkit.commands import run
from testkit.netlab import IMAGE, Engine, Lab
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


class Machine:
    """An engine that was there first, at the path that its clients know, and a shoald on it."""

    def __init__(self, engine: Engine, daemon: Daemon) -> None:
        self.engine, self.daemon, self.path = engine, daemon, engine.socket

    def start(self) -> None:
        self.daemon.start("--engine", f"unix://{self.path}")

    def shoald(self, word: str) -> subprocess.CompletedProcess[str]:
        folder = self.daemon.folder
        told = (
            f"-H {self.daemon.url} --data-root {folder}/data --exec-root {folder}/run --engine "
            f"unix://{self.path}"
        ).split()
        command = self.daemon.host.command(
            sys.executable, "-m", "node_agent.main", *told, "docker-socket", word, "--path", str(self.path)
        )
        return subprocess.run(command, capture_output=True, text=True, check=False, cwd=REPOSITORY)

    def docker(self, *arguments: str) -> str:
        """The stock CLI where it always looked."""
        return run(("docker", "-H", f"unix://{self.path}", *arguments))

    def finds_shoal(self) -> bool:
        return "Shoal" in self.docker("version", "--format", "{{range .Server.Components}}{{.Name}} {{end}}")

    def files(self) -> Mapping[str, tuple[int, int, int]]:
        """The sockets beside the path."""
        found = {path.name: path.lstat() for path in self.path.parent.glob("*.sock")}
        return {name: (is_.st_ino, is_.st_mode, is_.st_gid) for name, is_ in found.items()}


@pytest.fixture(scope="module")
def machine() -> Iterator[Machine]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-sock-"))
    with Lab("sock") as lab:
        host = lab.host("one", "10.97.1.1/24")
        engine = host.engine(folder / "engine")
        engine.import_image()
        made = Machine(engine, Daemon(host, "one", folder / "d"))
        made.start()
        yield made
        made.daemon.destroy()
    shutil.rmtree(folder)


def test_clients_find_shoal_and_then_the_engine_as_before(machine: Machine) -> None:
    before, bind = machine.files(), f"{machine.path}:/var/run/docker.sock"
    machine.docker("run", "-d", "--name", "old", "-v", bind, IMAGE, "sleep", "1000")
    taken = machine.shoald("take")
    assert (taken.returncode, machine.finds_shoal()) == (0, True)
    assert "-> docker restart old" in taken.stdout
    assert machine.docker("ps", "--format", "{{.Names}}").split() == ["old"]
    machine.docker("restart", "-t", "0", "old")
    assert "docker restart" not in machine.shoald("status").stdout
    back = machine.shoald("give-back")
    assert (back.returncode, machine.finds_shoal(), machine.files()) == (0, False, before)
    assert "-> docker" not in back.stdout
    machine.docker("rm", "-f", "old")


@pytest.mark.soak
def test_it_stays_so_whoever_starts_first_until_it_is_given_back_even_without_a_daemon(
    machine: Machine,
) -> None:
    """And shoald finds the engine that it was told, at the path that is its own now."""
    machine.shoald("take")
    machine.daemon.stop()
    machine.engine.restart()
    assert not machine.finds_shoal(), "while there is none, the engine is found"
    machine.start()
    wait_until(machine.finds_shoal, what="shoald took its place")
    machine.daemon.stop()
    machine.engine.stop()
    machine.start()
    machine.engine.start()
    wait_until(machine.finds_shoal, what="the engine came second")
    assert machine.docker("run", "--rm", IMAGE, "echo", "served") == "served"
    machine.daemon.stop()
    assert "is served by the engine" in machine.shoald("give-back").stdout
    assert (machine.finds_shoal(), set(machine.files())) == (False, {machine.path.name})
    refused = machine.shoald("take")
    assert (refused.returncode, mentions(refused.stderr, "Error", "shoald", machine.daemon.socket)) == (
        1,
        True,
    )
