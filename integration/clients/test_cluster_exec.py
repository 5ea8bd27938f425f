"""From any manager into the container of any task: exec, logs, inspect and top, by clients that know nothing
of it.
"""

import fcntl
import hashlib
import os
import pty
import re
import signal
import struct
import subprocess
import sys
import tarfile
import termios
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import docker
import pytest
from docker.errors import APIError

from testkit.assertions import fails_with
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed, run
from testkit.waits import wait_until

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.filterwarnings(
        "ignore::pytest.PytestUnraisableExceptionWarning"
    ),  # docker-py leaves sockets to the collector
]
IMAGE = "shoal-lab"
TALK = "echo hello from $HOSTNAME; echo oops >&2; exec sleep 1000"
MUCH = 48 << 20
"""Bytes; held on the way, they would show."""
SHOAL = (sys.executable, "-m", "shoal.cli.main")
CLIENTS = [name for name in ("/usr/local/bin/docker", "/usr/bin/docker") if os.path.exists(name)]


@pytest.fixture(scope="module")
def container(cluster: Cluster) -> Iterator[str]:
    """The id of a container on the worker w1."""
    manager = cluster.daemons["m1"]
    flags = (
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--constraint",
        "node.hostname==w1",
    )
    manager.docker("service", "create", "--name", "talk", *flags, IMAGE, "sh", "-c", TALK)
    (task,) = manager.wait_running("talk", 1)
    container = str(task["Status"]["ContainerStatus"]["ContainerID"])
    logs = ("sh", "-c", f"docker -H {manager.url} logs {container} 2>&1")
    wait_until(lambda: len(run(logs).splitlines()) == 2, what="it has said both")
    yield container
    manager.remove_services()


def test_each_manager_looks_into_a_container_by_id_prefix_or_name(cluster: Cluster, container: str) -> None:
    home = cluster.daemons["w1"]
    name = home.docker("inspect", container, "--format", "{{.Name}}").removeprefix("/")
    for number, reference in enumerate((container, container[:12], name), 1):
        manager = cluster.daemons[f"m{number}"]
        assert manager.docker("exec", reference, "hostname") == container[:12]
        assert manager.docker("inspect", reference, "--format", "{{.Id}}") == container
        assert manager.docker("logs", reference).splitlines()[0] == f"hello from {container[:12]}"
        assert "sleep 1000" in manager.docker("top", reference)
    wait_until(  # a command that has ended is shown for a moment longer
        lambda: manager.docker("inspect", container) == home.docker("inspect", container),
        what="a manager shows it as its node does",
    )


@pytest.mark.parametrize("client", CLIENTS)
def test_both_clients_give_output_errors_and_exit_codes(
    cluster: Cluster, container: str, client: str
) -> None:
    manager = cluster.daemons["m2"]
    script = "echo out; echo err >&2; cat; id -u; pwd; echo $COLOUR; exit 7"
    command = (
        client,
        "-H",
        manager.url,
        "exec",
        "-i",
        "-u",
        "3",
        "-w",
        "/tmp",
        "-e",
        "COLOUR=blue",
        container,
        "sh",
        "-c",
        script,
    )
    done = subprocess.run(command, input=b"in\n", capture_output=True, timeout=300, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (7, b"out\nin\n3\n/tmp\nblue\n", b"err\n")
    with pytest.raises(CommandFailed) as missing:
        run((client, "-H", manager.url, "exec", container, "nosuchprogram"))
    assert missing.value.status in (126, 127)
    run((client, "-H", manager.url, "exec", "-d", container, "touch", "/tmp/begun"))
    wait_until(lambda: manager.docker("exec", container, "ls", "/tmp/begun"), what="the detached command ran")


def test_logs_are_chosen_and_followed(cluster: Cluster, container: str) -> None:
    manager = cluster.daemons["m3"]
    done = subprocess.run(
        ("docker", "-H", manager.url, "logs", "-t", container), capture_output=True, timeout=300, check=True
    )
    assert re.match(rb"20\S+Z hello from \w+\n", done.stdout)
    assert re.fullmatch(rb"20\S+Z oops\n", done.stderr)
    assert manager.docker("logs", "--since", "2100-01-01T00:00:00Z", container) == ""
    with manager.docker_in_background("logs", "--follow", "--tail", "0", container) as said:
        wait_until(lambda: says_more(manager, container, said), what="what it says from now on is read")


def says_more(manager: Daemon, container: str, said: Callable[[], list[str]]) -> bool:
    """Again and again: what was said before the reader was there is not told."""
    manager.docker("exec", container, "sh", "-c", "echo more > /proc/1/fd/1")
    return said()[:1] == ["more"]


def test_its_output_can_be_attached_to(cluster: Cluster, container: str) -> None:
    manager = cluster.daemons["m2"]
    with manager.docker_in_background("attach", "--no-stdin", "--sig-proxy=false", container) as said:
        wait_until(lambda: says_more(manager, container, said), what="what it says is heard")


def test_what_is_not_let_through_says_where_the_container_is(cluster: Cluster, container: str) -> None:
    manager = cluster.daemons["m1"]
    for verb in ("stop", "restart", "rm"):
        with fails_with(f"No such container: {container}", "talk.1", "w1"):
            manager.docker(verb, container)
    for name in (container, "talk.1"):
        with fails_with("talk.1"):
            manager.shoal("rm", "--force", name)
    manager.shoal("rm", "--force", "talk", "talk.9")
    with pytest.raises(CommandFailed, match="No such container: w1"):
        manager.docker("exec", "w1", "true")
    with pytest.raises(CommandFailed, match=f"No such container: {container}$"):
        cluster.daemons["w2"].docker("exec", container, "true")
    assert manager.docker("exec", container, "echo", "lives") == "lives"


def test_it_can_be_paused_and_gets_signals(cluster: Cluster, container: str) -> None:
    manager = cluster.daemons["m2"]
    manager.docker("pause", container)
    assert manager.docker("inspect", "--format", "{{.State.Status}}", container) == "paused"
    manager.docker("unpause", container)
    # Its program ignores this signal.
    manager.docker("kill", "--signal", "WINCH", container)
    assert manager.docker("exec", container, "echo", "lives") == "lives"


def test_docker_py_runs_a_command_in_it(cluster: Cluster, container: str) -> None:
    client = docker.DockerClient(base_url=cluster.daemons["m2"].url)
    try:
        found = client.containers.get(container)
        code, (out, err) = found.exec_run(["sh", "-c", "echo out; echo err >&2; exit 3"], demux=True)
        assert (code, out, err) == (3, b"out\n", b"err\n")
        assert found.exec_run("echo over a terminal", tty=True).output == b"over a terminal\r\n"
        with pytest.raises(APIError) as refused:
            found.stop()
        assert refused.value.status_code == 404
    finally:
        client.close()


def test_a_terminal_has_its_size_and_can_be_left(cluster: Cluster, container: str) -> None:
    with Terminal("docker", "-H", cluster.daemons["m1"].url, "exec", "-it", container, "sh") as terminal:
        terminal.resize_and_check(30, 100)
        terminal.resize_and_check(44, 133)
        terminal.types("\x10\x11")  # the detach keys
        assert terminal.wait() == 0 or b"read escape sequence" in terminal.said
    with Terminal("docker", "-H", cluster.daemons["m1"].url, "exec", "-it", container, "sh") as terminal:
        terminal.types("exit 5\n")
        assert terminal.wait() == 5


class Terminal:
    """A program that believes that a person sits at its terminal."""

    def __init__(self, *command: str) -> None:
        self.ours, theirs = pty.openpty()
        self.said = b""
        self.process = subprocess.Popen(
            command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True
        )
        os.close(theirs)
        os.set_blocking(self.ours, False)

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self.ours)

    def resize_and_check(self, rows: int, columns: int) -> None:
        """Resize the terminal, and wait until the shell reports the new size."""
        fcntl.ioctl(self.ours, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

        def ask() -> None:
            # Docker's CLI drops a SIGWINCH that arrives before its first resize is answered.
            self.process.send_signal(signal.SIGWINCH)
            self.types("stty size\n")

        self.until(ask, f"{rows} {columns}".encode())

    def types(self, text: str) -> None:
        os.write(self.ours, text.encode())

    def read(self) -> bytes:
        with suppress(OSError):  # nothing there now, or nothing any more
            while part := os.read(self.ours, 65536):
                self.said += part
        return self.said

    def until(self, again: Callable[[], None], wanted: bytes) -> None:
        def seen() -> bool:
            again()
            return wanted in self.read()

        wait_until(seen, what=f"the terminal says {wanted!r}", every=0.3)

    def wait(self) -> int:
        """Its exit code, with all that it said read."""

        def ended() -> bool:
            self.read()  # or it waits for a reader
            return self.process.poll() is not None

        wait_until(ended, what="the program in the terminal ends")
        self.read()
        return int(self.process.returncode)


def test_much_goes_through_both_ways_and_little_is_held(
    cluster: Cluster, container: str, tmp_path: Path
) -> None:
    manager, home = cluster.daemons["m3"], cluster.daemons["w1"]
    much = tmp_path / "much"
    with much.open("wb") as file:
        for _ in range(MUCH >> 20):
            file.write(os.urandom(1 << 20))
    before = {daemon.name: _peak(daemon, forget=True) for daemon in (manager, home)}
    back = hashlib.sha256()
    command = ("docker", "-H", manager.url, "exec", "-i", container, "cat")
    with much.open("rb") as file, subprocess.Popen(command, stdin=file, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        while part := process.stdout.read(1 << 20):
            back.update(part)
    assert process.returncode == 0
    assert back.hexdigest() == hashlib.sha256(much.read_bytes()).hexdigest()
    for daemon in (manager, home):
        assert _peak(daemon) - before[daemon.name] < 24 << 20, f"{daemon.name} holds at most a few windows"


def _peak(daemon: Daemon, *, forget: bool = False) -> int:
    """The most memory that a daemon had, bytes; since it was last forgotten."""
    if forget:
        Path(f"/proc/{daemon.pid}/clear_refs").write_text("5")
    status = Path(f"/proc/{daemon.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) * 1024  # type: ignore[index]


def test_a_client_that_leaves_hangs_up_in_the_container(cluster: Cluster, container: str) -> None:
    manager = cluster.daemons["m2"]
    command = (
        "docker",
        "-H",
        manager.url,
        "exec",
        "-i",
        container,
        "sh",
        "-c",
        "cat > /dev/null; touch /tmp/hung-up",
    )
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        wait_until(lambda: "cat" in manager.docker("top", container), what="the command runs")
        process.kill()
    wait_until(lambda: manager.docker("exec", container, "ls", "/tmp/hung-up"), what="its input ended")


# -- our own client ------------------------------------------------------------------------------------------
def test_shoal_exec_takes_a_service_a_slot_a_task_or_a_container(cluster: Cluster, container: str) -> None:
    manager = cluster.daemons["m2"]
    (task,) = manager.tasks("talk")
    for word in ("talk", "talk.1", task["ID"], container, container[:12], f"talk.1.{task['ID']}"):
        assert manager.shoal("exec", word, "hostname") == container[:12]
    flags = ("--slot", "1", "-u", "3", "-w", "/tmp", "-e", "A=b")
    assert manager.shoal("exec", *flags, "talk", "sh", "-c", "id -u; pwd; echo $A") == "3\n/tmp\nb"
    assert cluster.daemons["w1"].shoal("exec", container, "hostname") == container[:12], (
        "a worker reaches its own"
    )
    command = (*SHOAL, "-H", manager.url, "exec", "-i", "talk", "sh", "-c", "cat; echo err >&2; exit 7")
    done = subprocess.run(command, input=b"in" * 100_000, capture_output=True, timeout=300, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (7, b"in" * 100_000, b"err\n")
    manager.shoal("exec", "-d", "talk", "touch", "/tmp/begun")
    wait_until(lambda: manager.shoal("exec", "talk", "ls", "/tmp/begun"), what="the detached command ran")
    for words, fault in (
        (("nosuch", "true"), "No such container: nosuch"),
        (("talk.7", "true"), r"talk\.7.*talk\.1.*\bw1\b"),
        (("-it", "talk", "true"), "the input device is not a TTY"),
        (("talk",), "requires at least 2 arguments"),
    ):
        with pytest.raises(CommandFailed, match=fault):
            manager.shoal("exec", *words)


def test_one_manager_shows_what_all_nodes_have(cluster: Cluster, container: str, tmp_path: Path) -> None:
    manager = cluster.daemons["m2"]
    cluster.daemons["m1"].docker("volume", "create", "on-m1")
    lines = manager.shoal("ps", "--all-nodes", "--format", "{{.Node}} {{.ID}}").splitlines()
    assert f"w1 {container[:12]}" in lines
    assert (
        manager.shoal("volume", "ls", "--all-nodes", "--format", "{{.Node}}", "--filter", "name=on-m1")
        == "m1"
    )
    images = manager.shoal(
        "images", "--all-nodes", "--format", "{{.Repository}} {{.Nodes}} {{.Missing}}"
    ).splitlines()
    assert any(line.startswith(f"{IMAGE} ") for line in images)
    assert manager.shoal("logs", "talk.1").startswith("hello from")
    assert container[:12] in manager.shoal("stats", "--no-stream", "talk")
    for words in (("inspect",), ("container", "inspect")):
        assert manager.shoal(*words, "talk.1", "--format", "{{.Id}}") == container
    manager.shoal("cp", "talk.1:/etc/hostname", str(tmp_path / "name"))
    assert (tmp_path / "name").read_text().strip() == container[:12]
    manager.shoal("cp", str(tmp_path / "name"), "talk.1:/tmp/")
    assert manager.docker("exec", container, "cat", "/tmp/name").strip() == container[:12]
    assert "A /tmp/name" in manager.shoal("diff", "talk.1")
    manager.shoal("export", "--output", str(tmp_path / "files"), "talk.1")
    with tarfile.open(tmp_path / "files") as files:
        assert "tmp/name" in files.getnames()
    cluster.daemons["m1"].docker("volume", "rm", "on-m1")


def test_shoal_exec_has_a_terminal(cluster: Cluster, container: str) -> None:
    with Terminal(*SHOAL, "-H", cluster.daemons["m3"].url, "exec", "-it", container, "sh") as terminal:
        terminal.resize_and_check(44, 133)
        terminal.types("exit 5\n")
        assert terminal.wait() == 5
