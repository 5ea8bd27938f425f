"""`project run` has exact standard streams and exit codes, on any node, and it is not a release."""

import os
import pty
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from testkit.cluster_rig import Daemon
from testkit.forked_cli import shoal

pytestmark = [pytest.mark.root, pytest.mark.engine]
PROJECT = """
name: prun
x-quick: &quick {image: shoal-lab, stop_grace_period: 0s, network_mode: none}
services:
  local: {<<: *quick, deploy: {placement: {constraints: [node.hostname == m1]}}}
  remote: {<<: *quick, deploy: {placement: {constraints: [node.hostname == w1]}}}
"""
SHOP = """
name: prelease
x-app: &app
  image: shoal-lab
  command: sleep 1000
  stop_grace_period: 0s
  deploy: {update_config: {monitor: 1ms}}
services:
  web:
    <<: *app
    environment: {RELEASE: %(web)s, PASSWORD: $PASSWORD}
    volumes: ["log:/log"]
    depends_on:
      cache: {condition: service_started}
      db: {condition: service_started}
      migrate: {condition: service_completed_successfully}
  cache: {<<: *app, environment: [PASSWORD]}
  db: {<<: *app, environment: {RELEASE: %(db)s}}
  migrate: {image: shoal-lab, command: "sh -c 'echo ran >> /log/runs'", volumes: ["log:/log"]}
volumes: {log: {}}
"""
DATA = random.Random(1).randbytes(3_000_000)
SHOAL = str(Path(sys.executable).with_name("shoal"))
Arguments = Callable[..., tuple[str, ...]]
on_any_node = pytest.mark.parametrize("service", ["local", "remote"])


@pytest.fixture
def run(manager: Daemon, tmp_path: Path) -> Iterator[Arguments]:
    """Return the arguments of a `project run`."""
    file = tmp_path / "compose.yaml"
    file.write_text(PROJECT)
    project = ("-H", manager.url, "project", "--file", str(file))
    yield lambda *words: (*project, "run", "--quiet", *words)
    assert not [one for one in manager.get("/services") if one["Spec"]["Name"].startswith("prun_")]
    shoal(*project, "down")


@pytest.mark.parametrize("service", [pytest.param("local", marks=pytest.mark.soak), "remote"])
def test_streams_and_exit_code_are_exact(run: Arguments, service: str) -> None:
    done = shoal(*run("-T", service, "sh", "-c", r"printf '\377' >&2; cat; exit 7"), stdin=DATA)
    assert (done.returncode, done.stderr) == (7, b"\xff")
    assert done.stdout == DATA


def test_run_deploys_no_waiting_value_and_a_rollback_passes_over_it(manager: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"

    def project(line: str, **releases: str) -> str:
        if releases:
            file.write_text(SHOP % releases)
        return manager.shoal("project", "--file", str(file), *line.split())

    try:
        project("env set PASSWORD=old", web="good", db="first")
        project("up -d")
        project("up -d", web="bad", db="first")
        cache = project("ps -q cache")
        project("env set PASSWORD=new")
        assert "PASSWORD=new" in project("run -q web env", web="debug", db="second")
        assert "RELEASE=second" in project("exec db env")
        assert "PASSWORD=old" in project("exec cache env")
        assert project("ps -q cache") == cache
        assert project("exec web cat /log/runs").split() == ["ran", "ran"]
        project("rollback")
        assert "RELEASE=good" in project("exec web env")
        assert "RELEASE=first" in project("exec db env")
    finally:
        project("down --volumes --yes")


@pytest.mark.soak
@on_any_node
def test_short_commands_lose_nothing(run: Arguments, service: str) -> None:
    for _ in range(3):
        done = shoal(*run(service, "printf", r"\377\000"))
        assert (done.returncode, done.stdout) == (0, b"\xff\x00")
    assert shoal(*run(service, "wc", "-c")).stdout.strip() == b"0"
    assert shoal(*run("--interactive=false", service, "wc", "-c"), stdin=b"ignored").stdout.strip() == b"0"
    missing = shoal(*run(service, "no-such-command"))
    assert missing.returncode == 127
    assert b"no-such-command" in missing.stderr


@pytest.mark.soak
@on_any_node
def test_unread_input_does_not_cut_the_output_short(run: Arguments, service: str) -> None:
    done = shoal(*run(service, "head", "-c", "2000000"), stdin=DATA * 10)
    assert (done.returncode, len(done.stdout)) == (0, 2_000_000)
    assert DATA.startswith(done.stdout)


@pytest.mark.soak
@on_any_node
def test_output_exceeds_any_log_limit(run: Arguments, service: str) -> None:
    size = 300_000_000
    command = (SHOAL, *run(service, "sh", "-c", f"yes $(seq 200) | head -c {size}"))
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        received = sum(map(len, iter(lambda: process.stdout.read(1 << 20), b"")))
    assert (process.returncode, received) == (0, size)


@pytest.mark.soak
@on_any_node
def test_a_slow_reader_gets_the_end_of_the_output(run: Arguments, service: str) -> None:
    size = 6_000_000
    command = (SHOAL, *run(service, "head", "-c", str(size), "/dev/zero"))
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        received = 0
        # Engines discard output that is still unread two seconds after the exit.
        while chunk := process.stdout.read(1_000_000):
            received += len(chunk)
            time.sleep(4)
    assert (process.returncode, received) == (0, size)


@pytest.mark.soak
@on_any_node
def test_a_closed_output_or_an_interrupt_ends_the_command(run: Arguments, service: str) -> None:
    command = (SHOAL, *run(service, "yes"))
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"y\n"
    assert process.returncode == 128 + signal.SIGPIPE

    script = "trap 'echo interrupted; exit 9' INT; echo ready; while :; do sleep 0.1; done"
    command = (SHOAL, *run(service, "sh", "-c", script))
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(signal.SIGINT)
        assert process.stdout.read() == b"interrupted\n"
    assert process.returncode == 9


@pytest.mark.soak
@on_any_node
def test_a_terminal_is_exact_from_the_first_byte(run: Arguments, service: str) -> None:
    ours, theirs = pty.openpty()
    command = (SHOAL, *run(service, "sh", "-c", r"printf '\377?'; read word; echo got $word; exit 3"))
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=subprocess.DEVNULL) as process:
        os.close(theirs)
        seen = b""
        while not seen.endswith(b"?"):
            seen += os.read(ours, 1024)
        os.write(ours, b"hello\r")
        with suppress(OSError):  # the client has closed the terminal
            while chunk := os.read(ours, 1024):
                seen += chunk
    os.close(ours)
    assert (process.returncode, seen) == (3, b"\xff?hello\r\ngot hello\r\n")
