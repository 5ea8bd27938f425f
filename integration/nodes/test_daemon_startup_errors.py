"""What keeps a daemon from starting is one line that names thing, fault and cure, and exit status 1; what it
can live with, it says.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.forked_daemon import run_forked
from testkit.netlab import Engine, Host
from testkit.waits import WAIT_TIMEOUT, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = "shoal-lab"


class Machine:
    """A host with an engine that is not ours, and room for daemons."""

    def __init__(self, host: Host, folder: Path) -> None:
        self.host = host
        self.folder = folder
        self.engine: Engine = host.engine(folder / "engine")

    @property
    def engine_url(self) -> str:
        return f"unix://{self.engine.socket}"

    def daemon(self, name: str) -> Daemon:
        return Daemon(self.host, name, self.folder / name)


@pytest.fixture(scope="module")
def machine() -> Iterator[Machine]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-refusals-"))
    with Cluster(f"refusals{os.getpid()}", folder, network="10.96.0") as cluster:
        yield Machine(cluster.lab.host("one", "10.96.0.1/24"), folder)
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def lived_in(machine: Machine) -> Iterator[Daemon]:
    """A daemon that uses the machine's engine."""
    daemon = machine.daemon("first")
    try:
        yield daemon.start("--engine", machine.engine_url)
    finally:
        daemon.destroy()


def refused(command: tuple[str, ...], *, env: Mapping[str, str] | None = None) -> str:
    """What it said as it refused to start: one line."""
    done = subprocess.run(
        command,
        capture_output=True,
        timeout=WAIT_TIMEOUT,
        check=False,
        env={"PYTHONPATH": str(REPOSITORY), **(env or os.environ)},
    )
    return read_refusal(done)


def refused_on(machine: Machine, *flags: str) -> str:
    """Like `refused`, but on the machine and without the cost of a new interpreter."""
    return read_refusal(run_forked(flags, namespace=machine.host.namespace, timeout=WAIT_TIMEOUT))


def read_refusal(done: subprocess.CompletedProcess[bytes]) -> str:
    said = done.stderr.decode().strip().splitlines()
    assert done.returncode == 1, said
    refusal = said[-1]
    assert refusal.startswith("shoald: "), said
    assert not any("Traceback" in line for line in said), said
    return refusal.removeprefix("shoald: ")


def shoald(*flags: str) -> tuple[str, ...]:
    return (sys.executable, "-m", "node_agent.main", *flags)


def places(folder: Path) -> tuple[str, ...]:
    """Folders and a socket of its own."""
    return (
        *(
            "-H",
            f"unix://{folder}/shoal.sock",
            "--data-root",
            str(folder / "data"),
            "--exec-root",
            str(folder / "run"),
        ),
        *("--pidfile", str(folder / "pid")),
    )


# -- before anything is touched ------------------------------------------------------------------------------
def test_a_wrong_flag_and_a_wrong_file_are_named_in_one_line(tmp_path: Path) -> None:
    """What else is wrong with them is tried in tests/unit/node_agent/test_main.py."""
    assert mentions(refused(shoald(*places(tmp_path), "-H", "zig://x")), "zig://x", "unix:///", "tcp://")
    (tmp_path / "daemon.json").write_text("[]")
    said = refused(shoald(*places(tmp_path), "--config-file", str(tmp_path / "daemon.json")))
    assert mentions(said, tmp_path / "daemon.json", "JSON object")


@pytest.mark.parametrize(
    ("folder", "why"), [("/proc/zig", "No such file or directory"), ("/etc/hostname", "File exists")]
)
def test_a_folder_that_cannot_be_is_named(tmp_path: Path, folder: str, why: str) -> None:
    assert mentions(refused(shoald(*places(tmp_path), "--data-root", folder)), folder, why)


def test_without_root_it_says_how_to_start(tmp_path: Path) -> None:
    may_read = (
        "--inh-caps=+dac_read_search",
        "--ambient-caps=+dac_read_search",
    )  # this clone, wherever it lies
    nobody = ("setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups", *may_read)
    readable = Path(tempfile.mkdtemp(prefix="shoal-nobody-"))
    readable.chmod(0o755)
    try:
        said = refused(
            (*nobody, *shoald(*places(readable))),
            env={"PYTHONDONTWRITEBYTECODE": "1", "PATH": os.environ["PATH"]},
        )
    finally:
        shutil.rmtree(readable)
    assert mentions(said, "root", "sudo")


# -- engines -------------------------------------------------------------------------------------------------
def test_without_an_engine_it_says_what_to_install(machine: Machine, tmp_path: Path) -> None:
    command = machine.host.command(*shoald(*places(tmp_path), "--engine", "dockerd"))
    said = refused((shutil.which(command[0]) or command[0], *command[1:]), env={"PATH": str(tmp_path)})
    assert mentions(said, "DOCKER_HOST", "--engine")
    assert "apt-get install docker.io" in said


def test_an_engine_in_swarm_mode_is_refused_with_the_way_out(machine: Machine, tmp_path: Path) -> None:
    machine.engine.docker("swarm", "init", "--advertise-addr", "127.0.0.1")
    try:
        said = refused_on(machine, *places(tmp_path), "--engine", machine.engine_url)
    finally:
        machine.engine.docker("swarm", "leave", "--force")
    assert mentions(said, machine.engine_url, "swarm mode")
    assert "docker swarm leave" in said


def test_the_folder_the_engine_and_the_socket_belong_to_one_daemon(
    machine: Machine, lived_in: Daemon, tmp_path: Path
) -> None:
    folder = lived_in.folder
    said = refused_on(machine, *places(tmp_path), "--data-root", str(folder / "data"))
    assert mentions(said, "another shoald", folder / "data", "--data-root")
    said = refused_on(machine, *places(tmp_path), "--engine", machine.engine_url)
    assert mentions(said, lived_in.pid, folder / "data", "--engine")
    said = refused_on(machine, *places(tmp_path), "--engine", lived_in.url)
    assert mentions(said, lived_in.socket, "Unset DOCKER_HOST")
    engine = f"unix://{tmp_path}/none.sock"  # one that does not answer yet
    said = refused_on(machine, *places(tmp_path), "-H", lived_in.url, "--engine", engine)
    assert mentions(said, lived_in.socket, "another daemon", "-H")
    assert lived_in.docker("version", "--format", "{{.Server.Version}}") != "", "the first one is unharmed"


def test_the_daemon_lives_without_its_engine_and_goes_on_with_it(machine: Machine) -> None:
    """Down at the start, then there, then killed with a task on it, then back."""
    machine.engine.stop()
    daemon = machine.daemon("patient")
    try:
        daemon.start("--engine", machine.engine_url)
        with fails_with("engine", machine.engine_url):
            daemon.docker("ps")
        assert mentions("\n".join(daemon.get("/info")["Warnings"]), "WARNING", "engine", machine.engine_url)
        machine.engine.start()
        wait_until(lambda: daemon.docker("ps", "-q") == "", what="the engine is used as soon as it answers")
        machine.engine.import_image()
        daemon.enter("init", "--advertise-addr", daemon.address)
        wait_until(lambda: daemon.get("/nodes")[0]["Status"]["State"] == "ready", what="the node is ready")
        quick = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s", "--restart-delay", "100ms")
        daemon.docker("service", "create", *quick, "--name", "web", IMAGE, "sleep", "1000")
        (task,) = daemon.wait_running("web", 1)
        machine.engine.stop()
        with fails_with("engine", machine.engine_url):
            daemon.docker("ps")
        assert daemon.docker("service", "ls", "--format", "{{.Name}}") == "web", "the swarm needs no engine"
        daemon.docker("service", "update", "--detach", "--no-resolve-image", "--env-add", "A=b", "web")
        machine.engine.start()

        def replaced() -> bool:
            return [one["ID"] for one in daemon.tasks("web")] not in ([], [task["ID"]])

        wait_until(replaced, what="what was asked meanwhile is done")
        daemon.docker("service", "rm", "web")
        wait_until(lambda: daemon.get("/tasks") == [], what="all tasks are gone")
    finally:
        daemon.destroy()


def test_whatever_hangs_on_the_way_out_is_cut_off() -> None:
    hang = f"import time; from node_agent.process.system import set_exit_deadline; set_exit_deadline(1); time.sleep({2 * WAIT_TIMEOUT})"
    done = subprocess.run(
        (sys.executable, "-c", hang),
        capture_output=True,
        timeout=WAIT_TIMEOUT,
        check=False,
        env={"PYTHONPATH": str(REPOSITORY)},
    )
    [line] = done.stderr.decode().splitlines()
    assert (done.returncode, mentions(line, "shutdown", "1 s")) == (1, True), line
